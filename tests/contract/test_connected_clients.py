"""The sessions that prevent `kbpg destroy`, against a real PostgreSQL."""

import psycopg
from tests.contract.test_incident_queries import connect

from kbpg.inventory.types import POOLER_ROLE
from kbpg.operations.uninstall import _SESSIONS


def test_a_lookup_of_passwords_is_no_client(servers):
    """logins.sh has a PgBouncer of its own, whose connections no console lists."""

    def log_in(role):
        return psycopg.connect(host=str(servers.living), dbname="postgres", user=role)

    with connect(servers) as session:
        session.execute(f"create role {POOLER_ROLE} login; create role client login")
        with log_in(POOLER_ROLE), log_in("client") as client:
            assert [pid for _, _, pid in session.execute(_SESSIONS)] == [client.info.backend_pid]
