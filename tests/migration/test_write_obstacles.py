"""The catalog query agrees with a real login and write, and each statement that it suggests works."""

import psycopg
import pytest

from kbpg.cluster.assessment.write_promise import OBSTACLES, READ_ONLY, Application, WriteObstaclesFact

CAUSES = {
    "closed": "alter database app allow_connections false",
    "database limit": "alter database app connection limit 0",
    "role limit": "alter role owner connection limit 0",
    "no login": "alter role owner nologin",
    "no privilege": "revoke connect on database app from public, owner",
    "both": f"alter role owner in database app set {READ_ONLY} = yes",
    "role": f"alter role owner set {READ_ONLY} = 1",
    "database": f"alter database app set {READ_ONLY} = on",
    "all": f"alter role all set {READ_ONLY} = true",
}
FACT = WriteObstaclesFact(None, (Application("app", "owner"),))
WRITE = "create temporary table written ()"


def obstacles_after(server, statement):
    server.sql(statement, "admin", "postgres")
    return FACT.parse(server.sql(FACT.query, "admin", "postgres"))


def test_each_obstacle_is_found_and_removed(node):
    server = node(16)
    for obstacle, cause in CAUSES.items():
        assert obstacles_after(server, cause) == {"app": obstacle}
        with pytest.raises(psycopg.Error):
            server.sql(WRITE)
        assert obstacles_after(server, OBSTACLES[obstacle][1].format(database="app", role="owner")) == {}
        server.sql(WRITE)


def test_a_roles_setting_overrides_its_databases(node):
    server = node(16)
    assert obstacles_after(server, f"{CAUSES['database']}; alter role owner set {READ_ONLY} = off") == {}
    server.sql(WRITE)
