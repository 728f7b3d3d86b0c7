"""The commands of docs/hetzner.md on a cluster with every feature that fits, and then its support bundle.

Not enabled: Raft and an external etcd, a load balancer, your own CA (each excludes what is), a second site, further
replicas and repository types, apt sources, LDAP, and an upgrade or import in progress.
"""

import base64
import json
import re
import secrets
import shlex
import subprocess
import zipfile
from pathlib import Path
from urllib.parse import quote

from tests.lab.commands import ask, container_logs, credentials_file, run
from tests.lab.faults import psql
from tests.lab.harness import ENVIRONMENT, PROXIES
from tests.lab.rsyslog import configure_shipping, start_rsyslog
from tests.lab.s3 import S3Server

PAGE = Path(__file__).parents[3] / "docs/hetzner.md"
MARK = "planted"
"""Part of every statement, row value and secret that the test chooses."""
STATEMENTS = (
    "create table marks (v text primary key default 'planted_ddl')",
    "insert into marks values ('planted_row'), ('planted_row')",
    "select 'planted_cast'::int",
    "do $$ begin raise 'planted_raise'; end $$",
    "do $$ begin execute 'select planted_query'; end $$",
    "copy (select 'planted_program') to program 'cat >&2'",
    "load 'auto_explain'; set auto_explain.log_min_duration = 0; set log_min_duration_statement = 0",
    "select count(*) from marks\nwhere v = 'planted_slow'",
)


def enable_everything(lab, directory):
    url = f"http://127.0.0.1:9/{MARK}-{secrets.token_hex(4)}"
    receivers = {"receivers": [{"name": "all", "webhook_configs": [{"url": f"{url}-receiver"}]}]}
    for name, content in {"receivers": json.dumps(receivers), "heartbeat": f"{url}-heartbeat"}.items():
        (directory / name).touch(0o600)
        (directory / name).write_text(content)
        lab.set("monitoring", server=PROXIES[0], **{name: str(directory / name)})
    lab.edit(
        backup={"repositories": [{"type": "host"}], "stream_wal": True, "from_replica": True},
        query_history={},
        maintenance={"days": ["sun"], "start": "04:00"},
        databases=[{"name": "shop", "extensions": ["pg_trgm"], "slots": [{"name": "events"}]}],
        roles=[
            {"name": "reader", "settings": {"app.api_key": f"{MARK}_setting"}},
            {"name": "service", "access": {"method": "cert"}},
        ],
    )
    lab.set("postgresql", parameters={"app.jwt": f"{MARK}_parameter"})
    lab.set("prepare", firewall="managed")
    lab.set("monitoring", scrape_from=[f"{lab.addresses[PROXIES[0]].rpartition('.')[0]}.1"])  # for `lab.rest`
    lab.set("pgbouncer", processes=2)
    lab.use_virtual_ip()
    configure_shipping(lab, directory)


def add_controller_secrets(lab):
    """These are not applied, which would only rebuild the images."""
    arguments = {"TOKEN": f"{MARK}_argument", "PIP_INDEX_URL": f"https://u:{MARK}%2Furl@127.0.0.1/simple"}
    lab.set("build", args=arguments)
    lab.edit(drills={name: ["true", f"{MARK}_power", "{host}"] for name in ("power_off", "power_on")})
    with lab.inventory.open("a") as file:
        file.write(f"# {MARK}_comment\n")


def read_secrets(lab):
    """From the files and the catalog, without kbpg's code."""
    values = re.findall(r"^\w+(?:PASS|KEY|SECRET)=(.+)", credentials_file(lab).read_text(), re.MULTILINE)
    found = {shlex.split(value)[0] for value in values}
    verifiers = psql(lab, lab.leader(), "select rolpassword from pg_authid")
    script = (
        "cd /opt/keybuzz; find postgres/etcd -maxdepth 1 -name '*password*' -exec awk 1 {} + 2>/dev/null;"
        "grep -rlI --exclude-dir=data 'PRIVATE KEY' . | xargs sed -n '/BEGIN.*PRIVATE KEY/,/END/p'"
    )
    keys = [path.read_text() for path in (*lab.ca.parent.glob("*.key"), lab.directory / "id_ed25519")]
    texts = [verifiers, *keys, *lab.everywhere(script).values()]
    return found | set(re.findall(r"[\w+/=]{20,}", "\n".join(texts)))


def leaks(text, values):
    def forms(value):
        return value, quote(value, safe=""), base64.b64encode(value.encode()).decode().rstrip("=")

    return {value for value in values if any(form in text for form in forms(value))}


def take_bundle(lab, path):
    run(lab, "support-bundle", str(path))
    assert path.stat().st_mode & 0o777 == 0o600
    with zipfile.ZipFile(path) as archive:
        return {name: archive.read(name).decode() for name in archive.namelist()}


def plant_statements(lab):
    """Return what the log then contains."""
    former = lab.credentials["POSTGRES_APP_PASS"]
    with lab.connect(PROXIES[0], 5432, admin=True) as connection:
        for statement in (*STATEMENTS, f"select '{former}'::int"):
            ask(connection, statement)
    run(lab, "psql", "-c", f"select '{MARK}_journal'")
    run(lab, "credentials", "rotate", "app", "--yes")
    return {former, *re.findall(rf"{MARK}_\w+", " ".join(STATEMENTS))}


def test_first_hour_and_support_bundle(bare, tmp_path, monkeypatch):
    bare.set("prepare", minimum_disk="900TB")
    run(bare, "apply-all", "--yes", code=1)
    failed = take_bundle(bare, tmp_path / "failed.zip")
    bare.set("prepare", minimum_disk="1GB")

    bare.sh(PROXIES[1], "mkdir -p /opt/keybuzz")
    start_rsyslog(bare, tmp_path)
    enable_everything(bare, tmp_path)
    S3Server(bare).add_to_inventory()
    run(bare, "apply-all", "--yes")
    bundles_have_no_secrets(bare, tmp_path, monkeypatch)

    assert "  error: " in failed["journal.txt"]
    assert "Debian" in failed["versions.json"]
    assert "No such container" in failed["missing.txt"]


def bundles_have_no_secrets(lab, directory, monkeypatch):
    hidden = read_secrets(lab)
    planted = plant_statements(lab)
    hidden |= {MARK, *planted, *read_secrets(lab)}
    print(f"searching for {len(hidden)} values")
    assert leaks(container_logs(lab), hidden) >= planted, "the search must find them in the complete logs"
    files = take_bundle(lab, directory / "complete.zip")
    assert not leaks("".join(files.values()), hidden)
    assert not files["missing.txt"]

    failures = []
    section = PAGE.read_text().partition("\n## Test failover and a restore\n")[2].partition("\n## ")[0]
    commands = re.findall(r"^kbpg (.*)", section, re.MULTILINE)
    assert commands
    for command in commands:
        ran = lab.kbpg(*shlex.split(command), "--yes", timeout=600)
        print(f"kbpg {command}: exit {ran.code} after {ran.seconds:.0f} s\n{ran.output}")
        failures += [command] if ran.code else []

    add_controller_secrets(lab)
    monkeypatch.setitem(ENVIRONMENT, "KBPG_AGE_IDENTITY", str(lab.directory / "id_ed25519"))
    run(lab, "credentials", "encrypt", str(lab.directory / "id_ed25519.pub"), "--yes")
    lost = min(set(lab.db) - {lab.leader()})
    subprocess.run(["docker", "kill", f"kbpg-{lost}"], check=True)
    try:
        files = take_bundle(lab, directory / "degraded.zip")
    finally:
        subprocess.run(["docker", "start", f"kbpg-{lost}"], check=True)
    assert not leaks("".join(files.values()), hidden)
    assert lost in files["missing.txt"]
    assert "host-unreachable" in files["findings.json"]
    for event in ("promoted self to leader", "selected new timeline ID", "is DOWN", "PAUSE command issued"):
        assert event in files["logs.txt"]
    assert not failures
