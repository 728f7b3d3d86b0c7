"""logins.sh with real PgBouncers and PostgreSQL."""

from contextlib import contextmanager
from dataclasses import dataclass

import pytest
from tests.fakes.small_cluster import context
from tests.golden.containers import PATRONI_IMAGE, container, docker, log, wait_for

from kbpg.common.wait import Poll
from kbpg.engine.transport.trust import TlsState
from kbpg.inventory.pooler_processes import pooler_processes
from kbpg.services.templates import render, sql_identifier, userlist
from kbpg.steps import s04_pgbouncer
from kbpg.steps.images import PGBOUNCER_IMAGE
from kbpg.steps.resources.userlist import CURRENT_FILE, RESTORE_LINK, UNMATCHABLE_VERIFIER

pytestmark = pytest.mark.docker

ODD = 'o\'dd "na\\me" $(x) %s é'
ROLES = ["kb_app", "locked", "expired", "changed", "dropped", "hidden", ODD]
HIDDEN = "roles: [{name: hidden, access: {networks: [192.0.2.0/24]}}]\n"
REFUSED = "SASL authentication failed"
"""PgBouncer's own message. PostgreSQL's are different."""
RELOADED = "has changed: reloading PgBouncer"
START = """
set -e
cd /tmp
echo admin > password
initdb -D data -U kb_admin --pwfile password --auth-host scram-sha-256 --auth-local trust -E UTF8 -N
pg_ctl -D data -w -l server.log -o '-p 5440 -k /tmp -c fsync=off' start
"""
HAPROXY = "socat TCP-LISTEN:{port},bind=127.0.0.1,reuseaddr,fork TCP:127.0.0.1:5440"
"""A forwarder in place of one of HAProxy's ports."""


@dataclass(frozen=True)
class Proxy:
    server: str
    pooler: str

    def log_in(self, role, password="old"):  # noqa: S107 (a test's)
        login = ("-h", "127.0.0.1", "-p", "6432", "-U", role, "-d", "postgres")
        done = docker("exec", "-e", f"PGPASSWORD={password}", self.server, "psql", *login, "-Atc", "select 1")
        return REFUSED if REFUSED in done.stderr.decode() else (done.stdout + done.stderr).decode().strip()

    def shell(self, script, stdin=""):
        done = docker("exec", "-i", self.pooler, "sh", "-ec", script, stdin=stdin.encode())
        assert done.returncode == 0, done.stderr.decode()
        return done.stdout.decode()

    def await_lookups(self, count):
        """Wait until that many further lookups have started."""
        for _ in range(count):
            self.shell("find /run/pgbouncer -name installed -exec touch -d @0 {} +")
            started = "find /run/pgbouncer -name installed -newermt @1"
            assert any(self.shell(started) for _ in Poll(40, 0.3))


def sql(server, text):
    psql = ("psql", "-h", "/tmp", "-p", "5440", "-U", "kb_admin", "-At", "-v", "ON_ERROR_STOP=1", "postgres")
    done = docker("exec", "-i", server, *psql, stdin=text.encode())
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout.decode().strip()


def current_userlist(server, own="lookup"):
    verifiers = sql(server, "select rolname, rolpassword from pg_authid where rolcanlogin")
    found = dict(line.split("|") for line in verifiers.splitlines())
    entries = {"pgbouncer_auth": own} | {role: found.get(role, UNMATCHABLE_VERIFIER) for role in ROLES}
    return "".join(f"{userlist(role)} {userlist(entry)}\n" for role, entry in entries.items())


@contextmanager
def proxy(processes=1, ports=(5432, 5433)):
    """Yield a proxy whose HAProxy serves these ports, and whose logins.sh checks every second."""
    settings = f"tls: off\npgbouncer: {{processes: {processes}}}\n"
    inventory = context(settings, "name: kb, proxy_listen: any").inventory
    values = {"inventory": inventory, "host": inventory.proxies[0]}
    files = {script.name: script.content.decode() for script in s04_pgbouncer._scripts(inventory)}
    files["logins.sh"] = files["logins.sh"].replace("interval=20", "interval=1")
    files["pgbouncer.ini"] = render("pgbouncer/pgbouncer.ini.j2", tls=TlsState("off"), **values)
    files |= {"fallback.ini": ";\n", "haproxy.port": "5440\n"}
    for each in pooler_processes(processes) if processes > 1 else ():
        files[f"{each.name}.ini"] = render("pgbouncer/process.ini.j2", process=each, **values)
    command = s04_pgbouncer._container_command(**values)
    with container(PATRONI_IMAGE, ("sleep", "infinity"), {}, "--init") as server:
        docker("start", server)
        assert docker("exec", server, "sh", "-c", START).returncode == 0
        sql(server, "create role pgbouncer_auth login password 'lookup'")
        sql(server, "".join(f"create role {sql_identifier(role)} login password 'old';" for role in ROLES))
        sql(server, render("sql/pgbouncer_auth.sql.j2", inventory=context(HIDDEN).inventory))
        files["userlist.txt"] = current_userlist(server)
        files = {f"/etc/pgbouncer/{name}": text for name, text in files.items()}
        with container(PGBOUNCER_IMAGE, command, files, network=f"container:{server}") as pooler:
            docker("start", pooler)
            for port in ports:
                docker("exec", "-d", pooler, *HAPROXY.format(port=port).split())
            assert any(log(pooler).count("process up") == processes for _ in Poll(30, 0.1)), log(pooler)
            yield Proxy(server, pooler)


def await_refusal(found, role):
    assert any(found.log_in(role) == REFUSED for _ in Poll(40, 0.3)), log(found.pooler)


@pytest.mark.parametrize("processes", [1, 2])
def test_changes_made_with_sql_reach_pgbouncer(processes):
    with proxy(processes) as found:
        found.await_lookups(2)
        assert RELOADED not in log(found.pooler)
        assert [found.log_in(role) for role in ("kb_app", "hidden")] == ["1", "1"]
        sql(
            found.server,
            "begin; alter role locked nologin; alter role expired valid until '2001-01-01'; drop role dropped;"
            " alter role changed password 'new'; alter role hidden password 'new'; commit",
        )
        wait_for(RELOADED, found.pooler)
        found.await_lookups(2)
        assert log(found.pooler).count(RELOADED) == 1
        assert log(found.pooler).count("got SIGHUP") == processes
        assert [found.log_in(role) for role in ROLES[1:-1]] == [REFUSED] * 5
        assert [found.log_in("changed", "new"), found.log_in("hidden", "new")] == ["1", "1"]
        assert found.log_in(ODD) == "1"
        assert found.shell(f"cat {CURRENT_FILE}").count(UNMATCHABLE_VERIFIER) == 3
        assert "SCRAM-SHA-256$" not in log(found.pooler)


def test_a_replica_is_asked_if_there_is_no_primary():
    with proxy(ports=[5433]) as found:
        sql(found.server, "alter role locked nologin")
        wait_for(RELOADED, found.pooler)
        assert found.log_in("locked") == REFUSED


def test_the_verifiers_are_kept_without_an_answer():
    with proxy() as found:
        sql(found.server, "alter role locked nologin")
        await_refusal(found, "locked")
        before = found.shell(f"cat {CURRENT_FILE}")
        sql(found.server, "drop schema pgbouncer cascade")
        found.await_lookups(2)
        assert found.shell(f"cat {CURRENT_FILE}") == before
        assert found.log_in("kb_app") == "1"


def test_the_file_that_kbpg_writes_replaces_the_corrected_copy():
    with proxy() as found:
        sql(found.server, "alter role changed password 'new'")
        await_refusal(found, "changed")
        rotated = current_userlist(found.server, own="rotated")
        found.shell("cd /etc/pgbouncer; cat > next; mv next userlist.txt", rotated)
        assert docker("exec", found.pooler, *RESTORE_LINK).returncode == 0
        assert found.shell(f"cat {CURRENT_FILE}") == rotated
        sql(found.server, "alter role pgbouncer_auth password 'rotated'; alter role locked nologin")
        await_refusal(found, "locked")
        assert found.log_in("pgbouncer_auth", "rotated") == "1"
