"""The queries for incidents, against a real PostgreSQL."""

from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from tests.contract.postgresql import servers  # noqa: F401 (a fixture)

from kbpg.common.wait import Poll
from kbpg.health import incident_queries as queries
from kbpg.services.sessions import SESSIONS_QUERY, Backend


def connect(running):
    return psycopg.connect(host=str(running.living), user="admin", dbname="postgres", autocommit=True)


@pytest.fixture
def session(servers):  # noqa: F811
    with connect(servers) as connection:
        connection.execute("drop schema public cascade; create schema public; set statement_timeout = '60s'")
        yield connection


MAX, COLUMN = 2**31 - 1, [["public.t", "id"]]
OWN = "create sequence t_id_seq"
BIG = "create table t (id bigserial primary key, k int unique, unique (k, id))"
REFERENCE = [["public.r", "t"]]


@pytest.mark.parametrize(
    ("schema", "value", "expected"),
    [
        ("create table t (id serial)", 2 * 10**9, (COLUMN, MAX)),
        ("create table t (id serial)", 10**9, None),
        ("create table t (id bigserial)", 2 * 10**9, None),
        ("create table t (id smallint generated always as identity)", 30000, (COLUMN, 32767)),
        ("create table t (id serial); alter table t alter id type bigint", 2 * 10**9, ([], MAX)),
        (
            f"{OWN}; create domain d int; create table t (id d default nextval('t_id_seq'))",
            MAX,
            (COLUMN, MAX),
        ),
        (
            f"{OWN} increment -1; create table t (id int default nextval('t_id_seq'))",
            -MAX,
            (COLUMN, -MAX - 1),
        ),
        (f"{OWN} maxvalue 100 cycle", 99, None),
        (f"{BIG}; create table r (t int references t)", 2 * 10**9, (REFERENCE, MAX)),
        (f"{BIG}; create table r (t int references t)", 5 * 10**9, (REFERENCE, MAX)),
        (f"{BIG}; create table r (t int references t)", 10**9, None),
        (f"{BIG}; create table r (t bigint references t, k int references t (k))", MAX, None),
        (f"{BIG}; create table r (t bigint, k int, foreign key (k, t) references t (k, id))", MAX, None),
        (
            f"{BIG}; create table r (t int, k int, foreign key (k, t) references t (k, id))",
            MAX,
            (REFERENCE, MAX),
        ),
        (f"{BIG}; alter table t add parent int references t", MAX, ([["public.t", "parent"]], MAX)),
        (
            f"{BIG}; create table m (id bigint primary key references t); create table r (t int references m);"
            " alter table t add foreign key (id) references m",
            MAX,
            (REFERENCE, MAX),
        ),
        (
            f"{BIG}; create table r (t int references t) partition by list (t);"
            " create table p partition of r default",
            MAX,
            (REFERENCE, MAX),
        ),
        (
            "create table t (id serial primary key); create table r (t smallint references t)",
            30000,
            (REFERENCE, 32767),
        ),
        (
            "create table t (id serial, k int) partition by list (k); create table p partition of t default",
            MAX,
            (COLUMN, MAX),
        ),
    ],
)
def test_sequences_near_their_limit(session, schema, value, expected):
    session.execute(f"{schema}; select setval('t_id_seq', {value})")
    found = [queries.UsedSequence(*row) for row in session.execute(queries.SEQUENCES_QUERY)]
    limits = [([column[:2] for column in each.columns], each.limit) for each in found]
    assert limits == ([expected] if expected else [])


def test_a_locked_sequence_does_not_block_the_diagnosis(servers, session):  # noqa: F811
    session.execute(f"create table t (id serial); select setval('t_id_seq', {MAX})")
    with connect(servers) as other:
        other.execute("begin; drop table t")
        assert session.execute(queries.SEQUENCES_QUERY).fetchall() == []


def test_a_waiting_session_without_a_query_start_has_waited_no_time(servers, session):  # noqa: F811
    """A new session also has none, if it begins to wait while pg_stat_activity is being read."""

    def waiting():
        return [each for row in session.execute(SESSIONS_QUERY) if (each := Backend(*row)).blocked_by]

    session.execute("create table t ()")
    with connect(servers) as holder, connect(servers) as untracked, ThreadPoolExecutor() as pool:
        untracked.execute("set track_activities = off")
        with holder.transaction():
            holder.execute("lock table t")
            pool.submit(untracked.execute, "table t")
            assert [each.waited for each in Poll(30, 0.05).until(waiting)] == [0]


def test_a_table_is_measured_against_its_own_maximum_age(servers, session):  # noqa: F811
    session.execute('create table "T" with (autovacuum_multixact_freeze_max_age = 10000) as select 1')
    assert session.execute(queries.OLD_TABLES_QUERY).fetchall() == []
    with connect(servers) as other:
        other.execute('begin; table "T" for share')
        session.execute(
            'do $$ begin for n in 1..21000 loop perform from "T" for share; rollback; end loop; end $$'
        )
        (table,) = (queries.OldTable(*row) for row in session.execute(queries.OLD_TABLES_QUERY))
        oldest = max(
            (Backend(*row) for row in session.execute(SESSIONS_QUERY)),
            key=lambda s: s.xid_age,
        )
        assert (table.name, table.maximum, oldest.pid) == ('public."T"', 10000, other.info.backend_pid)
