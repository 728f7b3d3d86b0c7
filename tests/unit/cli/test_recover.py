"""Lost files, through the real command line: the hosts have a real record, and files from the real templates."""

import base64
import io
import json
import lzma
import os
import shlex
import shutil
import subprocess
from pathlib import Path

import pyrage
import pytest
import yaml
from tests.fakes.fake_host import FakeDirectory, FakeFile, FakeHost
from tests.fakes.steps import use_steps
from tests.unit.cli.conftest import CREDENTIALS, PASSWORD
from tests.unit.cli.test_outdated_files import RECORD, STATE, read_file, stored_text

from kbpg.__main__ import run_command_line
from kbpg.capabilities.backup.services.pgbackrest import SecretsFact, render_backup_files
from kbpg.capabilities.monitoring.alertmanager import render_alertmanager_config
from kbpg.capabilities.monitoring.heartbeat import read_url
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli import session
from kbpg.common.errors import Unreachable
from kbpg.common.secret import Secret
from kbpg.credentials import scram
from kbpg.credentials.certificate_store import StoredCertificates, write
from kbpg.credentials.certificates.loading import pki_for_inventory
from kbpg.engine.model import Step
from kbpg.engine.options import Options
from kbpg.engine.transport.host import Output
from kbpg.inventory.load import load
from kbpg.services.files import FileFact
from kbpg.services.running_config import PatroniInUseFact, PoolerInUseFact
from kbpg.services.templates import render
from kbpg.steps import all_steps
from kbpg.steps.node import render_patroni_config, render_patroni_secrets

pytestmark = pytest.mark.slow

BASE = "/opt/keybuzz"
SHARED = f"""\
cluster: {{name: test}}
credentials: secrets/postgres.env
roles: [{{name: shop}}]
backup:
  repositories:
    - {{type: sftp, address: 192.0.2.50, path: /r, user: u, key: sftp, fingerprint: "SHA256:{"A" * 43}"}}
"""
SITE = """\
site: {{name: {name}, peer: ../{peer}.d/inventory.yaml, shared: ../common.yaml}}
ssh: {{key: /nowhere/id}}
monitoring: {{server: {name}-proxy, receivers: ../receivers.yaml, heartbeat: {heartbeat}}}
db: [{{name: {name}-db, address: 192.0.2.{number}}}]
proxies: [{{name: {name}-proxy, address: 192.0.2.1{number}}}]
"""
MORE_SECRETS = {"POSTGRES_ROLE_SHOP_PASS": "h", "POSTGRES_ROLE_KBPG_METRICS_PASS": "i", "BACKUP_KEY": "j"}
OWN = "-i b/inventory.yaml"


def context_of(path):
    return session.read_context(Options(chosen=Path(path), capabilities=CAPABILITIES))[0]


def configuration(context):
    """Return the files of site b's hosts."""
    inventory, secrets = context.inventory, context.credentials
    db, proxy = inventory.db[0], inventory.proxies[0]
    on_db = {
        "patroni/patroni.yml": render_patroni_config(context, db),
        "patroni/secrets.yml": render_patroni_secrets(context, db),
        "monitoring/postgresql-metrics/password": secrets.roles["kbpg_metrics"].reveal(),
        **{f"backup/{name}": text for name, text in render_backup_files(context, db).items()},
    }
    on_proxy = {
        "haproxy/haproxy.cfg": render(
            "haproxy/haproxy.cfg.j2", inventory=inventory, host=proxy, tls=context.tls
        ),
        "pgbouncer/userlist.txt": f'"pgbouncer_auth" "{secrets.pgbouncer_password.reveal()}"\n',
        "monitoring/alertmanager/etc/alertmanager.yml": render_alertmanager_config(context),
        "monitoring/alertmanager/etc/heartbeat.url": read_url(
            inventory.resolve_path(inventory.monitoring.heartbeat)
        ),
    }
    for files, host, service in ((on_db, db, "patroni"), (on_proxy, proxy, "pgbouncer")):
        leaf = context.pki.hosts[host.name]
        tls = {"ca.crt": context.pki.ca, "server.crt": leaf.certificate, "server.key": leaf.key.reveal()}
        files |= {f"{service}/tls/{name}": text for name, text in tls.items()}
    return {db.name: on_db, proxy.name: on_proxy}


class Disaster:
    """Site b's hosts are up. Its files are in `old`, and the current directory is empty."""

    def __init__(self, directory, capsys):
        self.old, self._capsys = directory / "old", capsys
        self.verifiers = {"kb_app": f"{PASSWORD}-b", "shop": f"{PASSWORD}-h", "kb_admin": f"{PASSWORD}-a"}
        answers = {
            FileFact: read_file,
            PatroniInUseFact: self._cat("patroni/secrets.yml", "file\n"),
            PoolerInUseFact: self._cat("pgbouncer/userlist.txt"),
            SecretsFact: self._cat("backup/pgbackrest.conf"),
            object: lambda host, fact: Output(0, ""),
        }
        self.hosts = {name: FakeHost(name, answers=answers) for name in ("b-db", "b-proxy")}
        for host in self.hosts.values():
            host.directories[STATE], host.programs["docker"], host.close = (
                FakeDirectory(),
                self._psql,
                lambda: None,
            )

    @staticmethod
    def _cat(path, prefix=""):
        return lambda host, fact: Output(0, prefix + host.files[f"{BASE}/{path}"].content.decode())

    def _psql(self, host, argv, stdin):
        rows = (f"{role} {scram.make_verifier(Secret(text))}\n" for role, text in self.verifiers.items())
        return Output(0, "".join(rows))

    def connect(self, inventory, *args, **more):
        names = [host.name for host in inventory.hosts]
        down = {name: Unreachable(name, "is down") for name in names if name not in self.hosts}
        return {name: self.hosts[name] for name in names if name not in down}, down

    def install(self):
        (self.old / "secrets").mkdir(parents=True)
        more = "".join(f"{name}='{PASSWORD}-{suffix}'\n" for name, suffix in MORE_SECRETS.items())
        files = {"common.yaml": SHARED, "sftp": "a key\n", "receivers.yaml": "receivers: [{name: pager}]\n"}
        for name, text in {**files, "secrets/postgres.env": CREDENTIALS + more}.items():
            (self.old / name).write_text(text)
        for number, (name, peer) in enumerate(("ab", "ba"), 1):
            (self.old / f"{name}.d").mkdir()
            (self.old / f"{name}.d/url").write_text(f"https://{name}/{PASSWORD}")
            (self.old / f"{name}.d/inventory.yaml").write_text(
                SITE.format(name=name, peer=peer, number=number, heartbeat="url" if name == "b" else "null")
            )
        inventory = load(self.old / "b.d/inventory.yaml")
        write(pki_for_inventory(inventory), StoredCertificates(inventory.pki_path))
        self.installed = configuration(context_of(inventory.path))
        for name, files in self.installed.items():
            for path, text in files.items():
                self.hosts[name].files[f"{BASE}/{path}"] = FakeFile(
                    text if isinstance(text, bytes) else text.encode()
                )
        self.kbpg(f"-i {inventory.path} apply-all")

    def kbpg(self, command, code=0):
        self._capsys.readouterr()
        result = run_command_line(shlex.split(command))
        output = "".join(self._capsys.readouterr())
        assert result == code, output
        assert PASSWORD not in output
        return output

    def recover(self, options="", code=0):
        return self.kbpg(f"recover admin@192.0.2.2 {options}", code)

    def edit_revisions(self, change, *names):
        for host in map(self.hosts.get, names or self.hosts):
            record = json.loads(host.files[RECORD].content)
            record["serial"] += 1
            revisions = [
                change(each) for each in json.loads(lzma.decompress(base64.b64decode(record["revisions"])))
            ]
            record["revisions"] = base64.b64encode(lzma.compress(json.dumps(revisions).encode())).decode()
            host.files[RECORD] = FakeFile(json.dumps(record).encode())


@pytest.fixture
def disaster(scenario, tmp_path, monkeypatch, capsys):
    found = Disaster(tmp_path, capsys)
    monkeypatch.setattr("kbpg.cli.session_setup.open_session", session.open_session)
    monkeypatch.setattr("kbpg.cli.session.opening.connect_all", found.connect)
    monkeypatch.setattr("kbpg.cli.recovering.recover.connect_all", found.connect)
    monkeypatch.setattr(
        "kbpg.engine.transport.ssh.connect", lambda *args, **more: next(iter(found.hosts.values()))
    )
    monkeypatch.setattr("kbpg.capabilities.sites.session_hooks.check_command", lambda *args: None)
    use_steps(monkeypatch, (all_steps(CAPABILITIES)[0], Step(5, "roles", "", lambda context: [])))
    found.install()
    (tmp_path / "empty").mkdir()
    monkeypatch.chdir(tmp_path / "empty")
    return found


def all_files():
    return {
        path: path.read_bytes() for path in Path().rglob("*") if path.is_file() and ".kbpg" not in path.parts
    }


# --- kbpg recover ---


@pytest.mark.parametrize("peer_is_recorded", [True, False])
def test_the_recovered_files_describe_the_hosts_as_they_are(disaster, peer_is_recorded):
    if not peer_is_recorded:
        disaster.edit_revisions(lambda each: {key: value for key, value in each.items() if key != "peer"})
    shutil.rmtree(disaster.old)
    output = disaster.recover()
    assert ("run kbpg -i peer/inventory.yaml inventory pull" in output) != peer_is_recorded
    assert "not recovered: the passwords of kb_app, shop" in output
    assert "not recovered: the CA's key" in output
    context = context_of("b/inventory.yaml")
    assert (context.inventory.pair_error, context.inventory.ssh.user, context.inventory.ssh.key) == (
        None,
        "admin",
        None,
    )
    assert configuration(context) == disaster.installed
    assert not context.credentials.generated
    assert {path.stat().st_mode & 0o077 for path in Path("credentials").rglob("*")} == {0}
    assert "warning" not in disaster.kbpg(f"{OWN} apply-all")


def test_a_reconstructed_inventory_is_not_applied_to_its_own_site(disaster):
    disaster.edit_revisions(lambda each: each | {"peer": None})
    disaster.recover()
    for name in ("a-db", "a-proxy"):
        disaster.hosts[name] = FakeHost(name, answers=disaster.hosts["b-db"].answers)
        disaster.hosts[name].directories[STATE] = FakeDirectory()
    disaster.kbpg(f"-i {disaster.old}/a.d/inventory.yaml apply-all")
    refusal = disaster.kbpg("-i peer/inventory.yaml apply-all", 1)
    assert "was reconstructed" in refusal
    disaster.kbpg(refusal.strip().rpartition("kbpg ")[2])
    inventory = load("peer/inventory.yaml")
    assert (inventory.site.name, inventory.pair_error) == ("a", None)
    assert inventory.credentials_path.exists()


def test_an_unknown_password_is_never_shown_changed_or_recorded(disaster):
    disaster.recover()
    unknown = context_of("b/inventory.yaml").credentials.app_password
    assert scram.make_verifier(unknown) == unknown.reveal()
    assert scram.verifier_matches(scram.make_verifier(Secret("rotated by a colleague")), unknown)
    assert "has only its verifier" in disaster.kbpg(f"{OWN} uri --show-password", 2)
    disaster.kbpg(f"{OWN} apply-all")
    assert "superseded" not in disaster.kbpg(f"-i {disaster.old}/b.d/inventory.yaml plan")


def test_the_application_password_is_verified(disaster, monkeypatch):
    monkeypatch.setattr("sys.stdin", io.StringIO(f"a wrong guess\n{PASSWORD}-b\n"))
    assert "wrong password for kb_app" in disaster.recover("--ask-app-password", 1)
    assert "the passwords of shop:" in disaster.recover("--ask-app-password")
    assert context_of("b/inventory.yaml").credentials.app_password.reveal() == f"{PASSWORD}-b"


def test_what_is_missing_is_named_and_a_second_run_replaces_nothing(disaster):
    proxy, disaster.verifiers = disaster.hosts.pop("b-proxy"), {}
    gaps = json.JSONDecoder().raw_decode(disaster.recover("--json", 3))[0]["not_recovered"]
    missing = {gap["what"] for gap in gaps if not gap["expected"]}
    passwords = {"POSTGRES_APP_PASS", "POSTGRES_ROLE_SHOP_PASS", "PGBOUNCER_AUTH_PASS"}
    assert missing == {
        *passwords,
        "credentials/b-receivers.yaml",
        "credentials/b-heartbeat.url",
        "the trusted and the revoked client certificates",
    }
    assert not any(name in Path("credentials/postgres.env").read_text() for name in passwords)
    Path("shared.yaml").write_text(Path("shared.yaml").read_text() + "# mine\n")
    before, disaster.hosts["b-proxy"] = all_files(), proxy
    output = disaster.recover()
    assert "kept shared.yaml" in output
    assert "kept credentials/postgres.env" in output
    assert "wrote credentials/b-receivers.yaml" in output
    assert before.items() <= all_files().items()


def test_a_newer_record_on_one_host_must_be_chosen(disaster):
    outdated = disaster.hosts["b-db"].files[RECORD]
    (disaster.old / "common.yaml").write_text(f"{SHARED}ssh: {{port: 2222}}\n")
    disaster.kbpg(f"-i {disaster.old}/b.d/inventory.yaml apply-all")
    disaster.hosts["b-db"].files[RECORD] = outdated
    assert "recorded only by b-proxy" in disaster.recover("--yes", 1)
    assert not all_files()
    assert "the hosts disagree" in disaster.recover("--from-host b-proxy")
    assert load("b/inventory.yaml").ssh.port == 2222


def test_refusals(disaster):
    assert "--base-dir" in disaster.recover("--base-dir /srv/other", 1)
    assert "expected" in disaster.kbpg("recover 'a b@c'", 2)
    Path("shared.yaml").write_text(SHARED.replace("name: test", "name: other"))
    assert "is for cluster other" in disaster.recover(code=1)
    assert list(all_files()) == [Path("shared.yaml")]


# --- Without the other site's inventory ---


@pytest.mark.parametrize("peer_is_recorded", [True, False])
def test_only_rendering_needs_the_peer_and_the_remedy_restores_it(disaster, peer_is_recorded):
    if not peer_is_recorded:
        disaster.edit_revisions(lambda each: each | {"peer": None})
    os.chdir(disaster.old / "b.d")
    shutil.rmtree("../a.d")
    assert "192.0.2.12" in disaster.kbpg("uri")
    assert "a.d/inventory.yaml: no such file" in disaster.kbpg("inventory diff")
    for command in ("plan", "inventory check", "apply-all"):
        remedy = disaster.kbpg(command, 2).strip().rpartition("kbpg ")[2]
    disaster.kbpg(remedy)
    assert configuration(context_of("inventory.yaml")) == disaster.installed
    disaster.kbpg("apply-all")


def test_a_restored_peer_does_not_get_this_sites_heartbeat(disaster):
    os.chdir(disaster.old)
    peer = Path("a.d/inventory.yaml")
    peer.write_text(peer.read_text().replace("heartbeat: null", "heartbeat: url"))
    disaster.kbpg("-i b.d/inventory.yaml apply-all")
    shutil.rmtree("a.d")
    disaster.kbpg("-i b.d/inventory.yaml inventory pull")
    assert load(peer).monitoring.heartbeat == "url"


def test_differences_are_reported_before_they_matter(disaster):
    os.chdir(disaster.old / "b.d")
    Path("inventory.yaml").write_text(
        Path("inventory.yaml").read_text() + "postgresql: {parameters: {jit: off}}"
    )
    for command in ("inventory check", "plan"):
        assert 'postgresql.parameters.jit: "off" at site b, not set at site a' in disaster.kbpg(command)


# --- The shared file in the record ---


def git(command):
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    subprocess.run(["git", *identity, *shlex.split(command)], check=True)


@pytest.mark.external
def test_an_outdated_shared_file_is_refused_and_pulled_and_git_may_revert_it(disaster):
    os.chdir(disaster.old)
    protected, apply = (
        SHARED.replace("name: test", "name: test, protect: true"),
        "-i b.d/inventory.yaml apply-all",
    )
    git("init -q")
    for text in (protected, f"{protected}failover: tolerant\n"):
        Path("common.yaml").write_text(text)
        git("add common.yaml a.d/inventory.yaml b.d/inventory.yaml")
        git("commit -qm change")
        disaster.kbpg(apply)
    assert "+failover: tolerant" in disaster.kbpg("-i b.d/inventory.yaml inventory history")
    os.chdir(shutil.copytree(disaster.old, "../clone", ignore=shutil.ignore_patterns(".kbpg")))
    git("checkout -q HEAD~")
    assert "failover: tolerant → unset" in disaster.kbpg(apply, 1)
    disaster.kbpg("-i b.d/inventory.yaml inventory pull")
    assert "failover: tolerant" in Path("common.yaml").read_text()
    git("checkout -qf -")
    git("revert --no-edit HEAD")
    shutil.rmtree("b.d/.kbpg")
    disaster.kbpg(apply)


def test_a_pull_keeps_the_paths_of_a_recovered_directory(disaster):
    disaster.recover()
    (disaster.old / "common.yaml").write_text(f"{SHARED}failover: tolerant\n")
    disaster.kbpg(f"-i {disaster.old}/b.d/inventory.yaml apply-all")
    disaster.kbpg(f"{OWN} inventory pull --yes")
    assert load("b/inventory.yaml").failover == "tolerant"
    disaster.kbpg(f"{OWN} apply-all")


def test_recover_and_pull_with_absolute_paths_and_encrypted_credentials(disaster, monkeypatch):
    """The former directory still exists, so the recorded paths name files outside the new one."""
    bundle = disaster.old / "secrets/pki/ca.crt"
    for path in disaster.old.glob("*.d/inventory.yaml"):
        text = path.read_text().replace("../common", f"{disaster.old}/common")
        path.write_text(f"{text}failover: balanced\nbuild: {{ca_bundle: {bundle}}}\n")
    original = disaster.old / "b.d/inventory.yaml"
    disaster.kbpg(f"-i {original} apply-all")
    disaster.recover(f"--key {disaster.old}/sftp")
    identity = pyrage.x25519.Identity.generate()
    monkeypatch.setenv("KBPG_AGE_IDENTITY", str(identity))
    disaster.kbpg(f"{OWN} credentials encrypt {identity.to_public()}")
    for path in list(Path("credentials").rglob("*.age")):
        path.unlink()
    disaster.recover(f"--key {disaster.old}/sftp")

    original.write_text(original.read_text().replace("balanced", "tolerant"))
    disaster.kbpg(f"-i {original} apply-all")
    shutil.rmtree("a")
    assert "+failover: tolerant" in disaster.kbpg(f"{OWN} inventory pull")
    for site in load("b/inventory.yaml").sites:
        assert (site.build.ca_bundle, site.shared_path) == (None, Path("shared.yaml").resolve())
    disaster.kbpg(f"{OWN} inventory diff")
    disaster.kbpg(f"{OWN} apply-all")
    assert not any(PASSWORD.encode() in content for content in all_files().values())


# --- Build arguments ---


def test_build_arguments_are_redacted_also_in_earlier_revisions(disaster):
    build = (
        "build: {args: {GITHUB_PAT: hunter2, https_proxy: 'http://proxy.example:3128'}}\n# OLD_PAT: hunter1\n"
    )
    recorded = {"build.args.GITHUB_PAT": "hunter2", "build.args.https_proxy": "http://proxy.example:3128"}
    disaster.edit_revisions(
        lambda each: each | {"text": each["text"] + build, "settings": each["settings"] | recorded}
    )
    path = disaster.old / "b.d/inventory.yaml"
    path.write_text(path.read_text() + build)
    assert "the settings are the same" in disaster.kbpg(f"-i {path} inventory diff")
    path.write_text(path.read_text().replace("hunter2", "hunter3"))
    disaster.kbpg(f"-i {path} apply-all")
    for host in disaster.hosts.values():
        assert "hunter" not in stored_text(host)
    assert "not recovered: build.args.GITHUB_PAT in b/inventory.yaml" in disaster.recover()
    assert yaml.safe_load(Path("b/inventory.yaml").read_text())["build"]["args"]["https_proxy"].endswith(
        ":3128"
    )
