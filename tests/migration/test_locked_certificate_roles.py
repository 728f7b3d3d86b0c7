"""logins.sh with a real PgBouncer. That has no TLS here, so `trust` replaces `cert`: neither uses a verifier."""

import os
import signal
import socket
import subprocess
import tempfile
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

import psycopg
import pytest
from tests.fakes.small_cluster import context
from tests.fakes.waiting import HANG_TIMEOUT
from tests.migration.servers import AS_OWNER, Node, give_to_server
from tests.migration.test_pause_logins import find_pgbouncer

from kbpg.common.wait import Poll
from kbpg.services.scripts import PGBOUNCER_LOGINS
from kbpg.services.templates import render

ROLES = ("locked", "expired", "passwordless")
INVENTORY = "roles:\n" + "".join(f"  - {{name: {name}, access: cert}}\n" for name in (*ROLES, "new"))
CONFIGURATION = """
[databases]
postgres = host={directory}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = hba
auth_hba_file = {directory}/trust.conf
auth_file = {directory}/run/userlist.txt
pool_mode = transaction
"""


@dataclass(frozen=True)
class Proxy:
    server: Node
    port: int

    def sql(self, statements):
        return self.server.sql(statements, "admin", "postgres")

    def rejected_roles(self):
        rejected = set()
        for role in ROLES:
            try:
                with closing(psycopg.connect(host="127.0.0.1", port=self.port, user=role, dbname="postgres")):
                    pass
            except psycopg.OperationalError as error:
                if "login rejected" not in str(error):
                    raise
                rejected.add(role)
        return rejected

    def await_rejected(self, *roles):
        assert any(self.rejected_roles() == set(roles) for _ in Poll(HANG_TIMEOUT, 0.1))


def install(server, port):
    """Create the roles except `new`, and PgBouncer's files."""
    directory = server.directory
    inventory = context(INVENTORY).inventory
    creations = "".join(f"create role {name} login password 'a';" for name in (*ROLES, "pgbouncer_auth"))
    server.sql(f"create role kb_admin superuser; {creations}", "admin", "postgres")
    server.sql(render("sql/pgbouncer_auth.sql.j2", inventory=inventory), "admin", "postgres")
    verifiers = dict(server.admin("select rolname, rolpassword from pg_authid"))
    hba = render("pgbouncer/hba.conf.j2", inventory=inventory).replace("/run/pgbouncer", f"{directory}/run")
    files = {
        "userlist.txt": "".join(f'"{name}" "{verifiers[name]}"\n' for name in ("pgbouncer_auth", *ROLES)),
        "hba.conf": hba,
        "trust.conf": hba.replace(" cert\n", " trust\n"),
        "pgbouncer.ini": CONFIGURATION.format(directory=directory, port=port),
    }
    for name, text in files.items():
        (directory / name).write_text(text)
    server.run("sh", "-ec", "mkdir run; touch run/locked_roles; ln -s ../userlist.txt run")


def local_script(directory, pooler_pid):
    script = PGBOUNCER_LOGINS.content.decode()
    for old, new in {
        "/etc/pgbouncer": str(directory),
        "/run/pgbouncer": f"{directory}/run",
        "kill -HUP 1 ": f"kill -HUP {pooler_pid} ",
        "interval=20": "interval=0",
    }.items():
        assert old in script
        script = script.replace(old, new)
    return script


@pytest.fixture
def proxy():
    program = Path(find_pgbouncer())
    with tempfile.TemporaryDirectory(prefix="kbpg-") as name, ExitStack() as stack:
        give_to_server(name)
        server = Node(Path(name, "server"), 18)
        stack.callback(server.stop)
        server.initialize()
        server.start()
        with socket.create_server(("127.0.0.1", 0)) as unused:
            port = unused.getsockname()[1]
        install(server, port)
        ini = server.directory / "pgbouncer.ini"
        pooler = stack.enter_context(subprocess.Popen([*AS_OWNER, program, ini]))
        stack.callback(pooler.kill)
        found = Proxy(server, port)
        Poll(HANG_TIMEOUT, 0.05).until(lambda: not found.rejected_roles(), psycopg.OperationalError)
        argv = [*AS_OWNER, "bash", "-c", local_script(server.directory, pooler.pid), "logins.sh", ini]
        environment = {"PATH": f"{program.parent}:{os.defpath}"}
        script = stack.enter_context(subprocess.Popen(argv, env=environment, process_group=0))
        stack.callback(os.killpg, script.pid, signal.SIGKILL)
        yield found


def test_a_certificate_role_is_rejected_while_it_may_not_log_in(proxy):
    proxy.sql(
        "alter role locked nologin; alter role expired valid until '2001-01-01';"
        " alter role passwordless password null"
    )
    proxy.await_rejected("locked", "expired")
    assert (proxy.server.directory / "run/locked_roles").read_text() == "expired,locked"

    proxy.sql("alter role locked login; alter role expired valid until 'infinity'")
    proxy.await_rejected()
