"""The operator's files are lost. Every kbpg command after that is one from docs/disaster-recovery.md."""

import base64
import json
import lzma
import shlex
import shutil
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest
import yaml
from tests.lab.backups import PROXY, until
from tests.lab.harness import DB, ENVIRONMENT, KBPG
from tests.lab.layouts import power
from tests.lab.sites import describe_second_site, install_first_site, open_sites

RUNBOOK = (Path(__file__).parents[3] / "docs/disaster-recovery.md").read_text()
RECORD = "/opt/keybuzz/kbpg/applied.json"
SOURCE_HOSTS = (DB[0], DB[2])
SHOP = {"name": "shop", "grants": [{"on": "keybuzz", "access": "connect"}]}


class Operator:
    """Has an empty directory, an SSH key and the hosts' keys."""

    def __init__(self, lab, directory):
        self.directory, self._lab = directory, lab
        self.age_key = directory.with_suffix(".key")
        directory.mkdir()

    def run(self, words, codes=(0,)):
        started = time.monotonic()
        ran = subprocess.run(
            [*KBPG, *words],
            cwd=self.directory,
            env=ENVIRONMENT | {"KBPG_AGE_IDENTITY": str(self.age_key)},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=400,
            check=False,
        )
        print(f"$ kbpg {shlex.join(words)} ({time.monotonic() - started:.1f} s)\n{ran.stdout}{ran.stderr}")
        assert ran.returncode in codes
        return ran

    def follow(self, command, codes=(0,)):
        assert f"kbpg {command}" in RUNBOOK
        words = shlex.split(command.replace("helsinki", "second").replace("frankfurt", "first"))
        return self.run(["--yes", *words], codes)

    def recover(self, host):
        assert "kbpg recover root@ADDRESS" in RUNBOOK
        key, known_hosts = (str(self._lab.directory / name) for name in ("id_ed25519", "known_hosts"))
        return self.run(
            ["recover", f"root@{self._lab.addresses[host]}", "--key", key, "--known-hosts", known_hosts]
        )


@contextmanager
def files_lost(lab, *names):
    """The lab's next test needs its inventory."""
    inventory = lab.inventory.read_bytes()
    for name in ("inventory.yaml", "credentials", ".kbpg", *names):
        subprocess.run(["rm", "-rf", lab.directory / name], check=True)
    try:
        yield
    finally:
        lab.inventory.write_bytes(inventory)


def query(uri, password, statement, **more):
    with psycopg.connect(uri.strip(), password=password, autocommit=True, **more) as connection:
        return connection.execute(statement).fetchone()[0]


def secrets_of(lab):
    lines = (lab.directory / "credentials/postgres.env").read_text().splitlines()
    return dict(shlex.split(line)[0].split("=", 1) for line in lines if line and not line.startswith("#"))


def certificates_in(directory):
    return {path.name: path.read_bytes() for path in (directory / "credentials/pki").iterdir()}


def share_settings(sites, *keys):
    shared = sites[0].directory / "shared.yaml"
    shared.write_text(yaml.safe_dump({key: sites[0].settings[key] for key in keys}))
    for site in sites:
        site.set("site", shared=str(shared))
        for key in keys:
            site.unset(key)


def forget_the_peer(site):
    """Make the record look like one from before it had the other site's inventory."""
    for host in site.hosts:
        record = json.loads(site.sh(host, f"cat {RECORD}"))
        revisions = json.loads(lzma.decompress(base64.b64decode(record["revisions"])))
        older = json.dumps([{**each, "peer": None} for each in revisions]).encode()
        record["revisions"] = base64.b64encode(lzma.compress(older)).decode()
        site.sh(host, f"cp {RECORD} {RECORD}.new; echo {shlex.quote(json.dumps(record))} > {RECORD}")


@pytest.fixture
def sites(bare):
    bare.edit(roles=[SHOP])
    install_first_site(bare, DB[:1], DB[2])
    describe_second_site(bare, DB[1:2], PROXY)
    first, second = open_sites(bare.directory)
    share_settings((first, second), "roles", "postgresql")
    for site in (first, second):
        site.apply()
    yield first, second
    for host in SOURCE_HOSTS:
        power("start", host)
    shutil.rmtree(second.inventory.parent, ignore_errors=True)


def test_recover_and_pull_with_two_sites_and_encrypted_credentials(sites, tmp_path):
    first, second = sites
    operator = Operator(second, tmp_path / "empty")
    credentials = operator.directory / "credentials"
    operator.recover(DB[1])
    subprocess.run(["ssh-keygen", "-qt", "ed25519", "-N", "", "-C", "me", "-f", operator.age_key], check=True)
    operator.run(["-i", "second/inventory.yaml", "credentials", "encrypt", f"{operator.age_key}.pub"])
    encrypted = set(credentials.rglob("*.age"))
    assert credentials / "postgres.env.age" in encrypted
    for path in encrypted:
        path.unlink()
    assert "disagree" not in operator.recover(PROXY).stderr
    assert set(credentials.rglob("*.age")) == encrypted

    second.set("haproxy", drain_timeout="11m")
    second.apply()
    shutil.rmtree(operator.directory / "first")
    assert (
        "+haproxy.drain_timeout: 11m" in operator.follow("-i helsinki/inventory.yaml inventory pull").stderr
    )
    operator.follow("-i helsinki/inventory.yaml plan")
    operator.run(["-i", "first/inventory.yaml", "inventory", "diff"])
    contents = b"".join(path.read_bytes() for path in operator.directory.rglob("*") if path.is_file())
    assert b"PRIVATE KEY" not in contents
    assert secrets_of(first)["POSTGRES_SUPERPASS"].encode() not in contents


def test_the_source_and_all_files_are_lost(sites, tmp_path):
    first, second = sites
    secrets = secrets_of(first)
    with first.connect(first.proxy, 6432) as connection:
        connection.execute("create table orders as select 1 as n")
    password, old_ca = secrets["POSTGRES_APP_PASS"], first.ca.read_bytes()
    second.await_rows_on(DB[1], "orders", [1])

    forget_the_peer(second)
    operator = Operator(second, tmp_path / "from-an-older-record")
    assert "only its hosts and ports were reconstructed" in operator.recover(DB[1]).stdout
    operator.follow("-i helsinki/inventory.yaml plan")
    second.everywhere(f"mv {RECORD}.new {RECORD}", second.hosts)

    for host in SOURCE_HOSTS:
        power("kill", host)
    with files_lost(first, "shared.yaml", second.inventory.parent.name):
        operator = Operator(second, tmp_path / "empty")
        operator.recover(PROXY)
        operator.follow("-i helsinki/inventory.yaml site promote --force")
        uri = operator.follow("-i helsinki/inventory.yaml uri").stdout
        assert query(uri, password, "insert into orders values (2) returning 2") == 2
        operator.follow("-i helsinki/inventory.yaml backup")
        operator.follow("-i helsinki/inventory.yaml apply-all")

        operator.follow("-i helsinki/inventory.yaml credentials replace-ca")
        assert query(uri, password, "select count(*) from orders") == 2
        finished = operator.follow("-i helsinki/inventory.yaml credentials replace-ca finish", (1,))
        assert "pending" in finished.stdout + finished.stderr
        assert old_ca not in (operator.directory / "credentials/pki/ca.crt").read_bytes()
        assert query(uri, password, "select count(*) from orders") == 2
        assert query(uri, secrets["POSTGRES_ROLE_SHOP_PASS"], "select current_user", user="shop") == "shop"
        operator.follow("-i helsinki/inventory.yaml plan")

        shutil.rmtree(operator.directory / "first")
        assert "is the source" in operator.follow("-i helsinki/inventory.yaml status").stdout
        operator.follow("-i helsinki/inventory.yaml plan", (2,))
        operator.follow("-i helsinki/inventory.yaml inventory pull")
        operator.follow("-i helsinki/inventory.yaml plan")

        for host in SOURCE_HOSTS:
            power("start", host)
        until(
            lambda: all(first.sh(host, "docker ps -q", check=False) for host in SOURCE_HOSTS),
            60,
            "the old site",
        )
        operator.follow("-i helsinki/inventory.yaml credentials replace-ca finish")
        operator.follow("-i frankfurt/inventory.yaml site rejoin")
        operator.follow("-i frankfurt/inventory.yaml apply-all")
        forwarded = operator.run(["-i", "first/inventory.yaml", "uri"]).stdout
        assert query(forwarded, password, "select count(*) from orders") == 2
        assert_standby_works_without_the_source_inventory(operator)


def assert_standby_works_without_the_source_inventory(operator):
    def report(command):
        return json.loads(operator.run(["-i", "first/inventory.yaml", "--json", command], (0, 3)).stdout)

    until(lambda: report("status")["status"] == "healthy", 60, "a healthy standby")
    before = {each["id"] for each in report("diagnose")["findings"]}
    shutil.rmtree(operator.directory / "second")
    assert report("status")["status"] == "healthy"
    assert {each["id"] for each in report("diagnose")["findings"]} - before == {"site-inventories-differ"}
    operator.run(["-i", "first/inventory.yaml", "--yes", "site", "promote", "--force"], (1,))


def test_the_files_of_a_single_site_are_lost(bare, tmp_path):
    (bare.directory / "receivers.yaml").write_text("receivers: [{name: pager}]\n")
    certified = {"name": "robot", "access": {"method": "cert"}}
    bare.edit(roles=[SHOP, certified], monitoring={"server": PROXY, "receivers": "receivers.yaml"})
    install_first_site(bare)
    bare.json("access", "issue", "robot", str(tmp_path / "robot"))
    secrets = secrets_of(bare)
    certificates = certificates_in(bare.directory)
    with files_lost(bare, "receivers.yaml"):
        started = bare.started()
        operator = Operator(bare, tmp_path / "empty")
        operator.recover(DB[1])
        recovered = certificates_in(operator.directory)
        assert recovered == {
            n: each for n, each in certificates.items() if n not in ("ca.key", "kbpg.crt", "kbpg.key")
        }
        for command in ("status", "plan", "apply-all", "backup"):
            operator.follow(command)
        assert bare.started() == started
        operator.follow("switchover")
        uri = operator.follow("uri").stdout
        assert query(uri, secrets["POSTGRES_APP_PASS"], "select 1") == 1
        assert query(uri, secrets["POSTGRES_ROLE_SHOP_PASS"], "select current_user", user="shop") == "shop"
        operator.follow("diagnose", (0, 3))
