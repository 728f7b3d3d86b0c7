"""Inject faults on lab hosts, and observe their effects."""

import json
import shlex
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import psycopg
from tests.lab.harness import DB, Lab

PGDATA = "/opt/keybuzz/postgres/data/pgdata"


def replica(lab: Lab) -> str:
    return next(host for host in reversed(DB) if host != lab.leader())


def primary_and_replicas(lab: Lab) -> tuple[str, ...]:
    primary = lab.leader()
    return primary, *(host for host in lab.db if host != primary)


def role(lab: Lab, host: str) -> str:
    try:
        return str(lab.rest(host)["role"])
    except OSError, ValueError:
        return "unresponsive"


def await_promotion(lab: Lab, candidates: Sequence[str]) -> None:
    lab.until(lambda: any(role(lab, host) == "primary" for host in candidates), 90, "a failover")


def await_log(lab: Lab, host: str, message: str) -> None:
    """Wait for a message among the last lines of Patroni's log."""
    script = "docker logs --tail 200 patroni 2>&1"
    lab.until(lambda: message in lab.sh(host, script, check=False), 60, f"{host} logs: {message}")


def await_findings(lab: Lab, expected: set[tuple[str, str]]) -> dict[tuple[str, str], dict[str, Any]]:
    """Wait until `diagnose` reports these (host, id) pairs, and return all its findings by such pairs."""
    deadline = time.monotonic() + 40
    while True:
        ran = lab.kbpg("diagnose", "--json")
        assert ran.out, ran.err
        assert not [name for name, secret in passwords(lab).items() if secret in ran.output]
        document = json.loads(ran.out)
        assert ran.code == {"critical": 1, "warning": 3}.get(document["worst"], 0)
        found = {(each["host"], each["id"]): each for each in document["findings"]}
        if expected <= found.keys():
            return found
        assert time.monotonic() < deadline, f"missing: {expected - found.keys()}\n{ran.out}"


def await_repair(lab: Lab, host: str, finding_id: str, action: str) -> dict[str, Any]:
    """Return the finding once it has this repair. A node that is still starting has logged no cause yet."""
    deadline = time.monotonic() + 60
    while True:
        finding = await_findings(lab, {(host, finding_id)})[host, finding_id]
        if (finding["repair"] or {}).get("action") == action:
            return finding
        assert time.monotonic() < deadline, finding


def passwords(lab: Lab) -> dict[str, str]:
    """Return the passwords in the credentials file."""
    lines = (lab.directory / "credentials" / "postgres.env").read_text().splitlines()
    found = dict(line.split("=", 1) for line in lines if "=" in line and not line.startswith("#"))
    return {name: shlex.split(value)[0] for name, value in found.items() if name.endswith("_PASS")}


def repair(lab: Lab) -> set[tuple[str, str]]:
    """Run one `diagnose repair`, which must leave a healthy cluster. Return the (host, id) pairs that it fixed."""
    document = lab.json("diagnose", "repair")
    assert document["healthy"]
    return {(each["host"], each["finding"]) for each in document["repairs"] if each["verdict"] == "mended"}


def write_row(lab: Lab) -> None:
    with lab.connect("haproxy-01", 6432) as connection:
        connection.execute("drop table if exists kept; create table kept (n int primary key)")
        connection.execute("insert into kept values (42)")


def assert_kept(lab: Lab) -> None:
    """Assert that every node has the row of `write_row`."""
    lab.await_streaming(60)
    query = "select distinct n from public.kept"
    lab.until(lambda: all(psql(lab, host, query, "keybuzz") == "42" for host in DB), 10, "the row everywhere")


def psql(lab: Lab, host: str, query: str, database: str = "postgres") -> str:
    """Query a node's PostgreSQL over its Unix socket, as the container's user."""
    command = "docker exec -i -u 999 patroni psql -v ON_ERROR_STOP=1 -h /var/run/postgresql -U kb_admin"
    port = lab.settings.get("ports", {}).get("postgresql", 5432)
    return lab.sh(host, f"{command} -p {port} -d {database} -Atq <<'SQL'\n{query}\nSQL").strip()


def pooler_console(lab: Lab, proxy: str) -> psycopg.Connection[Any]:
    script = 'sed -n \'s/^"pgbouncer_auth" "\\(.*\\)"$/\\1/p\' /opt/keybuzz/pgbouncer/userlist.txt'
    return psycopg.connect(
        host=lab.addresses[proxy],
        port=6432,
        dbname="pgbouncer",
        user="pgbouncer_auth",
        password=lab.sh(proxy, script).strip(),
        autocommit=True,
        prepare_threshold=None,
        connect_timeout=5,
    )


def pooler(lab: Lab, proxy: str, command: str) -> None:
    """Run a command on PgBouncer's admin console."""
    with pooler_console(lab, proxy) as console:
        console.execute(command.encode())


def cut(*rules: str) -> str:
    """Return a script that drops packets. Like a cut cable, it causes timeouts rather than refused connections."""
    return "; ".join(f"iptables -I {rule} -j DROP" for rule in rules)


NO_QUORUM = cut("INPUT ! -i lo -p tcp -m multiport --ports 7000,2379,2380")


@contextmanager
def undone(lab: Lab, host: str, script: str, back: str) -> Iterator[None]:
    """Run `script` on a host, and `back` when the block exits."""
    lab.sh(host, script)
    try:
        yield
    finally:
        lab.sh(host, back)


RAFT_ADMIN = (
    "docker exec -i -u 999 patroni python3 - <<'END'\n"
    "import yaml\n"
    "from pysyncobj.utility import TcpUtility\n"
    "password = yaml.safe_load(open('/etc/patroni/secrets.yml'))['raft']['password']\n"
    "address = yaml.safe_load(open('/etc/patroni/patroni.yml'))['raft']['self_addr']\n"
    "try:\n"
    "    print(TcpUtility(password, 3).executeCommand(address, {command!r}))\n"
    "except Exception as error:\n"
    "    print('no answer:', error)\n"
    "END"
)
"""pysyncobj's admin tool. It runs inside the container, so that the password is not in any argument."""


def add_stale_raft_member(lab: Lab, through: str, port: int) -> None:
    """Add a member at a proxy's port, where nothing listens."""
    lab.sh(through, RAFT_ADMIN.format(command=["add", f"{lab.addresses['haproxy-01']}:{port}"]))
