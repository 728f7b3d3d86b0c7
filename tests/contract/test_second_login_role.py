"""The manual's second login role acts as the owner: directly, and after PgBouncer's session reset."""

import re
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.contract.primary import running_primary
from tests.fakes.waiting import HANG_TIMEOUT
from tests.migration.servers import AS_OWNER
from tests.migration.test_pause_logins import find_pgbouncer

from kbpg.common.wait import Poll
from kbpg.inventory.harmful_settings import find_harmful_settings
from kbpg.services.templates import _jinja_environment, pgbouncer_ini

pytestmark = pytest.mark.external

MANUAL = (Path(__file__).parents[2] / "docs/credentials.md").read_text()
SECOND_ROLE = re.search(r"- \{name: shop_b.*", MANUAL)[0]
INVENTORY = f"""
databases: [{{name: shop, owner: shop}}]
roles:
  - {{name: shop, statement_timeout: 7s, settings: {{work_mem: 9MB}}}}
  - {{name: reader, grants: [{{on: shop.public, access: read}}]}}
  {SECOND_ROLE}
"""
CONFIGURATION = """
[databases]
shop = host={directory} port={port} pool_size=1 connect_query={connect}
[pgbouncer]
unix_socket_dir = {directory}
auth_type = trust
auth_file = {directory}/users
pool_mode = transaction
server_reset_query = {reset}
server_reset_query_always = 1
"""
SESSION = """
select session_user::text, current_user::text, current_setting('statement_timeout'), current_setting('work_mem')
"""


@contextmanager
def pgbouncer(server):
    inventory = server.context(INVENTORY).inventory
    template = _jinja_environment().get_template("pgbouncer/session_reset.j2")
    reset = template.make_module({"inventory": inventory, "tracks_search_path": server.major >= 18})
    connect = pgbouncer_ini(";".join(reset.connect_statements) or "select")
    (server.directory / "users").write_text('"shop_b" ""\n')
    ini = server.directory / "pgbouncer.ini"
    ini.write_text(
        CONFIGURATION.format(
            directory=server.directory, port=server.port, connect=connect, reset=reset.reset_query
        )
    )
    with subprocess.Popen([*AS_OWNER, find_pgbouncer(), ini]) as pooler:
        try:
            assert Poll(HANG_TIMEOUT, 0.05).until((server.directory / ".s.PGSQL.6432").exists)
            yield 6432
        finally:
            pooler.kill()


@pytest.mark.parametrize("major", [16, 17, 18])
def test_the_owner_owns_what_the_second_role_creates(monkeypatch, major):
    with running_primary(monkeypatch, major) as server, pgbouncer(server) as pooled_port:
        server.apply(INVENTORY)
        assert find_harmful_settings(server.context(INVENTORY).inventory) == []
        for name, port in (("direct", server.port), ("pooled", pooled_port)):
            with server.connect("shop_b", "shop", port=port, prepare_threshold=None) as client:
                pid = client.execute("select pg_backend_pid()").fetchone()
                if name == "pooled":
                    client.execute("set role none")
                assert client.execute(SESSION).fetchone() == ("shop_b", "shop", "7s", "9MB")
                client.execute(f"create table {name} (id serial)")
                assert client.execute("select pg_backend_pid()").fetchone() == pid
            server.sql(f"alter table {name} add n int", "shop", "shop")
            server.sql(f"table {name}; table {name}_id_seq", "reader", "shop")
