"""Temporary files and ALTER SYSTEM, against a real PostgreSQL."""

from tests.contract.test_incident_queries import connect

from kbpg.common.wait import Poll
from kbpg.services.alter_system import OVERRIDES_QUERY, parse_overrides
from kbpg.services.temp_files import TempFilesFact


def temp_files(session):
    fact = TempFilesFact(None)
    return fact.parse(session.execute(fact.query).fetchall())


def test_the_files_of_parallel_workers_count_for_their_session(servers):
    with connect(servers) as session, connect(servers) as sorter:
        session.execute(
            "create table t with (parallel_workers = 2) as select generate_series(1, 200000) as n"
        )
        assert temp_files(session) == ()
        sorter.execute("""analyze t; set work_mem = 64; set parallel_setup_cost = 0; set parallel_tuple_cost = 0;
                          set parallel_leader_participation = off; set enable_mergejoin = off""")
        # Its result is not read, so the query keeps its files
        sorter.pgconn.send_query(b"select n from t a join t b using (n) order by n")

        def counts_every_file():
            waits = "select from pg_stat_activity where wait_event = 'ClientWrite'"
            if not session.execute(waits).rowcount:
                return False
            files = [each for each in (servers.living / "base/pgsql_tmp").rglob("*") if each.is_file()]
            expected = (sorter.info.backend_pid, sum(each.stat().st_size for each in files), None)
            return [(each.pid, each.size, each.limit) for each in temp_files(session)] == [expected]

        assert Poll(60, 0.1).until(counts_every_file)
        sorter.close()


def test_overrides_are_found_without_a_reload_and_can_be_reset(servers):
    with connect(servers) as session:
        session.execute("set app.key = ''")
        for setting in ("timezone = 'UTC'", "app.key = 'hunter'", "restore_command = 'cp'", "port = 5432"):
            session.execute(f"alter system set {setting}")
    with connect(servers) as session:
        found = parse_overrides("db-1", session.execute(OVERRIDES_QUERY))
    assert [(each.name, each.shown_value) for each in found] == [("app.key", "***"), ("timezone", "UTC")]
    with connect(servers) as session:
        for statement in (statement for each in found for statement in each.reset_statements):
            session.execute(statement)
        assert parse_overrides("db-1", session.execute(OVERRIDES_QUERY)) == []
