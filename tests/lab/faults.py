"""Faults injected on lab hosts, and how each is undone: manually, or by `kbpg diagnose --repair --yes`.

Each fault is a function that takes the lab, causes the damage and returns the place that the finding should name.
"""

from __future__ import annotations

import json
import shlex
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import psycopg
from tests.lab.harness import DB, Lab

from kbpg.credentials import certificates
from kbpg.credentials.certificate_store import SubjectAltNames
from kbpg.credentials.certificates import HOST_USAGES, CertificateRequirements

PGDATA = "/opt/keybuzz/postgres/data/pgdata"
HAPROXY_CFG = "/opt/keybuzz/haproxy/haproxy.cfg"
PGBOUNCER_INI = "/opt/keybuzz/pgbouncer/pgbouncer.ini"
TLS = "/opt/keybuzz/pgbouncer/tls"
CLUSTER, CONTROLLER = "cluster", "controller"

Make = Callable[[Lab], str]
Undo = Callable[[Lab, str], object]


@dataclass(frozen=True)
class Fault:
    """`make` injects the fault that `how` describes, and returns the host that finding `id` should name.

    `undo` is None if kbpg repairs the fault; `after` cleans up after a repair. `explains` is a finding that must be
    listed as a consequence.
    """

    id: str
    severity: str
    how: str
    make: Make
    undo: Undo | None = None
    after: Undo | None = None
    explains: str = ""

    @property
    def code(self) -> int:
        return {"critical": 1, "warning": 3}[self.severity]

    def __str__(self) -> str:
        return f"{self.id} {self.make.__name__}".removesuffix(" <lambda>").strip()


# --- helpers for the lab hosts -----------------------------------------------------------------------------


def replica(lab: Lab) -> str:
    return next(host for host in reversed(DB) if host != lab.leader())


def primary_and_replicas(lab: Lab) -> tuple[str, ...]:
    primary = lab.leader()
    return primary, *(host for host in lab.db if host != primary)


def role(lab: Lab, host: str) -> str:
    try:
        return str(lab.rest(host)["role"])
    except (OSError, ValueError):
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


def passwords(lab: Lab) -> dict[str, str]:
    """Return all variables of the credentials file."""
    lines = (lab.directory / "credentials" / "postgres.env").read_text().splitlines()
    found = dict(line.split("=", 1) for line in lines if "=" in line and not line.startswith("#"))
    return {name: shlex.split(value)[0] for name, value in found.items() if name.endswith("_PASS")}


def write_row(lab: Lab) -> None:
    with lab.connect("haproxy-01", 6432) as connection:
        connection.execute("drop table if exists kept; create table kept (n int primary key)")
        connection.execute("insert into kept values (42)")


def assert_kept(lab: Lab) -> None:
    """Assert that every node has the row of `write_row`."""
    lab.await_streaming(60)
    query = "select distinct n from public.kept"
    lab.until(lambda: all(psql(lab, host, query, "keybuzz") == "42" for host in DB), 10, "the row everywhere")


def on(host: str, script: str) -> Make:
    """Return a fault that runs a script on one host."""

    def make(lab: Lab) -> str:
        lab.sh(host, script)
        return host

    make.__name__ = ""
    return make


def back(script: str, where: str = "") -> Undo:
    """Return an undo function that runs a script on the finding's host, or on `where`."""
    return lambda lab, host: lab.sh(where or host, script)


def psql(lab: Lab, host: str, query: str, database: str = "postgres") -> str:
    """Query a node's PostgreSQL over its Unix socket, as the container's user."""
    command = "docker exec -i -u 999 patroni psql -v ON_ERROR_STOP=1 -h /var/run/postgresql -U kb_admin"
    return lab.sh(host, f"{command} -d {database} -Atq <<'SQL'\n{query}\nSQL").strip()


def on_primary(query: str, database: str = "postgres") -> Make:
    """Return a cluster-wide fault that runs a query on the primary."""

    def make(lab: Lab) -> str:
        psql(lab, lab.leader(), query, database)
        return CLUSTER

    make.__name__ = ""
    return make


def undo_on_primary(query: str, database: str = "postgres") -> Undo:
    return lambda lab, _: psql(lab, lab.leader(), query, database)


def pooler(lab: Lab, proxy: str, command: str) -> None:
    """Run a command on PgBouncer's admin console."""
    script = 'sed -n \'s/^"pgbouncer_auth" "\\(.*\\)"$/\\1/p\' /opt/keybuzz/pgbouncer/userlist.txt'
    with psycopg.connect(
        host=lab.addresses[proxy],
        port=6432,
        dbname="pgbouncer",
        user="pgbouncer_auth",
        password=lab.sh(proxy, script).strip(),
        autocommit=True,
        prepare_threshold=None,
        connect_timeout=5,
    ) as console:
        console.execute(command.encode())


def cut(*rules: str) -> str:
    """Return a script that drops packets. Like a cut cable, it causes timeouts rather than refused connections."""
    return "; ".join(f"iptables -I {rule} -j DROP" for rule in rules)


NO_QUORUM = cut("INPUT ! -i lo -p tcp -m multiport --ports 7000,2379,2380")
MENDED_CABLE = "iptables -F INPUT; iptables -F OUTPUT"
RAFT = tuple(f"{chain} -i eth0 -p tcp --{side}port 7000" for chain in ("INPUT",) for side in ("s", "d"))


# --- hosts -------------------------------------------------------------------------------------------------

SLOW_CLOCK = (
    'printf \'#!/bin/sh\\nexec /usr/bin/date -d "5 seconds ago" "$@"\\n\' > /usr/local/bin/date;'
    " chmod 755 /usr/local/bin/date"
)
FULL_DISK = (
    "mkdir -p /mnt/small && mount -t tmpfs -o size=16m tmpfs /mnt/small && cp -a /opt/keybuzz/. /mnt/small/"
    " && mount --bind /mnt/small /opt/keybuzz && fallocate -l 15m /mnt/small/core"
)
TAKEN_PORT = (
    "docker stop -t 1 haproxy && /usr/sbin/sshd -p 5432 -o PidFile=/run/taken.pid && docker start haproxy;"
    " sleep 1"
)


# --- containers --------------------------------------------------------------------------------------------


@contextmanager
def undone(lab: Lab, host: str, script: str, back: str) -> Iterator[None]:
    """Run `script` on a host, and `back` when the block exits."""
    lab.sh(host, script)
    try:
        yield
    finally:
        lab.sh(host, back)


def by_hand(lab: Lab) -> str:
    """Start HAProxy manually, with the same image and directory."""
    lab.sh(
        "haproxy-02",
        "i=$(docker inspect -f '{{.Image}}' haproxy) && docker rm -f haproxy && docker run -d --name haproxy"
        " --network host -v /opt/keybuzz/haproxy:/etc/haproxy:ro --restart unless-stopped $i",
    )
    return "haproxy-02"


def permissions(lab: Lab) -> str:
    host = replica(lab)
    lab.sh(host, f"chmod 0777 {PGDATA}; docker restart -t 10 patroni")
    return host


# --- Raft --------------------------------------------------------------------------------------------------


def isolated(lab: Lab) -> str:
    host = replica(lab)
    lab.sh(host, cut(*RAFT))
    return host


RAFT_LOG = "/opt/keybuzz/postgres/raft/*.journal"
EMPTY = f"truncate -s 0 {RAFT_LOG}"
ZEROS = f"for each in {RAFT_LOG}; do dd if=/dev/zero of=$each bs=1 seek=40 count=4056 conv=notrunc; done"
"""Zeroes one page from the first record on. The 40-byte header stays intact (pysyncobj/journal.py)."""


def raft_log(damage: str, host: str = "") -> Make:
    """Return a fault that corrupts a host's Raft log while Patroni is down. The default host is a replica."""

    def make(lab: Lab) -> str:
        where = host or replica(lab)
        lab.sh(where, f"docker stop -t 30 patroni; {damage}; docker start patroni")
        return where

    make.__name__ = "raft_log"
    return make


def without_quorum(lab: Lab) -> str:
    for host in DB[:2]:
        lab.sh(host, cut(*RAFT))
    return CLUSTER


def everywhere(script: str, hosts: tuple[str, ...] = DB) -> Undo:
    return lambda lab, _: lab.everywhere(script, hosts)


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


def syncobj(lab: Lab, host: str, command: str) -> str:
    script = (
        "p=$(sed -n '/^raft:/,/^postgresql:/s/^ *password: \"\\(.*\\)\"$/\\1/p' /opt/keybuzz/patroni/secrets.yml);"
        f' timeout 10 docker exec patroni syncobj_admin -conn {lab.addresses[host]}:7000 -pass "$p" {command}'
    )
    return lab.sh(host, script)


def ghost(lab: Lab) -> str:
    """Add a Raft member at an address where nothing listens."""
    syncobj(lab, lab.leader(), f"-add {lab.addresses['haproxy-01']}:7000")
    return CLUSTER


def partition_followers(lab: Lab) -> str:
    """Partition the two Raft followers from each other; both still reach the Raft leader.

    The one with the higher address opens the connection and so notices the fault. The finding names the other.
    """
    said = syncobj(lab, DB[0], "-status")
    leader = next(line.split()[-1] for line in said.splitlines() if line.startswith("leader:"))
    first, second = (host for host in DB if not leader.startswith(lab.addresses[host]))
    for host, other in ((first, second), (second, first)):
        lab.sh(host, cut(*(f"{rule} -s {lab.addresses[other]}" for rule in RAFT)))
    return first


# --- PostgreSQL objects ------------------------------------------------------------------------------------


def older_on_disk(lab: Lab) -> str:
    """Remove the desired pgvector version's script from a replica's container."""
    host = replica(lab)
    lab.sh(
        host,
        bypass_read_only_root(
            "cd /usr/lib/postgresql/16/share/*/extension 2>/dev/null ||"
            " cd $(dirname $(find / -xdev -name vector.control 2>/dev/null | head -1)); pwd > /var/tmp/where;"
            f" mkdir -p /var/tmp/away && mv vector--{lab.pgvector}.sql vector--*--{lab.pgvector}.sql /var/tmp/away/"
        ),
    )
    return host


def bypass_read_only_root(script: str) -> str:
    """Return a command that lets the host's root change files in Patroni's read-only container.

    It runs in the host's namespaces, because no process in the container may mount anything.
    """
    change = f"mount -o remount,bind,rw / && {{ {script}; }} && mount -o remount,bind,ro /"
    pid = "$(docker inspect -f '{{.State.Pid}}' patroni)"
    return f"nsenter --target {pid} --mount --pid sh -c {shlex.quote(change)}"


PUT_BACK = bypass_read_only_root("mv /var/tmp/away/* $(cat /var/tmp/where)/")


# --- proxies -----------------------------------------------------------------------------------------------


def edited(path: str, change: str, reload: str) -> str:
    return f"sed -i '{change}' {path} && {reload}"


WRITERS_TO_REPLICAS = "s,GET /primary,GET /replica,;s,(primary|master),replica,"
"""A sed script that makes haproxy.cfg route writes to replicas."""
RELOAD_HAPROXY = "docker exec haproxy sh -c 'kill -USR2 1'"  # `docker kill` would count as a manual stop
RELOAD_PGBOUNCER = "docker exec pgbouncer sh -c 'kill -HUP 1'"


def paused(lab: Lab) -> str:
    pooler(lab, "haproxy-01", "PAUSE")
    return "haproxy-01"


def bypass_haproxy(lab: Lab) -> str:
    """Point PgBouncer directly at a node, which may or may not be the primary."""
    change = f"s/host=.127.0.0.1,[0-9.]*./host={lab.addresses['db-slave-01']}/"
    return on("haproxy-01", edited(PGBOUNCER_INI, change, RELOAD_PGBOUNCER))(lab)


class Crowd:
    """More clients than the superuser's pool has connections (10), each running a long query."""

    def __init__(self) -> None:
        self.clients: list[psycopg.Connection[Any]] = []

    def make(self, lab: Lab) -> str:
        for number in range(13):
            client = lab.connect("haproxy-01", 6432, admin=True, dbname="postgres")
            self.clients.append(client)
            if number < 12:
                client.pgconn.send_query(b"select pg_sleep(30)")
        return "haproxy-01"

    def undo(self, lab: Lab, _: str) -> None:
        psql(
            lab,
            lab.leader(),
            "select pg_terminate_backend(pid) from pg_stat_activity where query like '%pg_sleep(30)%'"
            " and pid <> pg_backend_pid()",
        )
        for client in self.clients:
            client.close()
        self.clients.clear()


def credentials_open(lab: Lab) -> str:
    Path(lab.directory / "credentials" / "postgres.env").chmod(0o644)
    return CONTROLLER


def expiring_certificate(lab: Lab) -> str:
    """Replace a proxy's certificate with one that expires in ten days."""
    host, now = "haproxy-02", datetime.now(UTC)
    key = certificates.new_key()
    made = certificates.issue_leaf_certificate(
        key,
        host,
        CertificateRequirements(SubjectAltNames.from_strings([host]), HOST_USAGES),
        certificates.create_ca_certificate(key, "a fault", now),
        key,
        now + timedelta(days=10, hours=12) + certificates.BACKDATED - certificates.LEAF_LIFETIME,
    )
    pem = certificates.certificate_pem(made).decode()
    lab.sh(
        host,
        f"mkdir -p {TLS}; [ ! -e {TLS}/server.crt ] || mv {TLS}/server.crt {TLS}/server.away;"
        f" printf %s '{pem}' > {TLS}/server.crt; chmod 0600 {TLS}/server.crt; chown 999:999 {TLS}/server.crt",
    )
    return host


CERTIFICATE_BACK = (
    f"rm {TLS}/server.crt; [ ! -e {TLS}/server.away ] || mv {TLS}/server.away {TLS}/server.crt;"
    f" rmdir {TLS} || true"
)

crowd = Crowd()
