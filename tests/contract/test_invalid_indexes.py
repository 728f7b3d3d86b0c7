"""Invalid indexes and their repair, against a real PostgreSQL."""

from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from tests.contract.test_incident_queries import connect, session  # noqa: F401 (a fixture)

from kbpg.common.wait import Poll
from kbpg.services.invalid_indexes import BUILD_SETTINGS, INVALID_INDEXES_QUERY, parse_invalid_indexes

TABLE = '"a USING b"'
COUNT_INVALID = "select count(*) from pg_index where not indisvalid"


@pytest.fixture
def admin(session):  # noqa: F811
    session.execute(f"create table {TABLE} as select 1 as id, 'text' as body")
    return session


def find(admin):
    return parse_invalid_indexes(admin.execute(INVALID_INDEXES_QUERY))


def repair(admin):
    for index in find(admin):
        for statement in (*BUILD_SETTINGS, *index.repair_statements):
            admin.execute(statement)


def time_out(servers, statement):
    with connect(servers) as writer, connect(servers) as builder, writer.transaction():
        writer.execute(f"lock table {TABLE} in row exclusive mode")
        builder.execute("set lock_timeout = 50")
        with pytest.raises(psycopg.errors.LockNotAvailable):
            builder.execute(statement)


def index_names(admin):
    return [name for (name,) in admin.execute("select indexname from pg_indexes where schemaname = 'public'")]


def test_a_failed_build_is_rebuilt(servers, admin):
    time_out(servers, f'create index concurrently "I" on {TABLE} (id)')
    assert [(each.name, each.definition) for each in find(admin)] == [('public."I"', "btree (id)")]
    repair(admin)
    assert index_names(admin) == ["I"]
    assert admin.execute(COUNT_INVALID).fetchone() == (0,)


@pytest.mark.parametrize(
    "statement",
    [f"reindex table concurrently {TABLE}", f"create index concurrently on {TABLE} (lower(body))"],
)
def test_copies_of_a_valid_index_are_dropped(servers, admin, statement):
    admin.execute(f"create index kept on {TABLE} (lower(body))")
    time_out(servers, statement)
    repair(admin)
    assert index_names(admin) == ["kept"]
    assert admin.execute(COUNT_INVALID).fetchone() == (0,)


def test_a_unique_index_is_not_a_copy_of_a_plain_one(servers, admin):
    admin.execute(f"create index on {TABLE} (id)")
    time_out(servers, f"create unique index concurrently on {TABLE} (id)")
    assert [(each.is_unique, each.is_leftover) for each in find(admin)] == [(True, False)]


@pytest.mark.parametrize(
    "statement",
    [
        f"create index concurrently on {TABLE} (id)",
        f"reindex table concurrently {TABLE}",
        "drop index concurrently i",
    ],
)
def test_a_running_command_is_not_reported(servers, admin, statement):
    admin.execute(f"create index i on {TABLE} (body)")
    with (
        connect(servers) as writer,
        connect(servers) as builder,
        ThreadPoolExecutor() as pool,
        writer.transaction(),
    ):
        writer.execute(f"lock table {TABLE} in row exclusive mode")
        pool.submit(builder.execute, statement)
        assert Poll(30, 0.05).until(lambda: admin.execute(COUNT_INVALID).fetchone()[0])
        assert find(admin) == []


def test_a_partitioned_index_is_completed_level_by_level(admin):
    admin.execute("""
        create table p (k int) partition by list (k);
        create table indexed partition of p for values in (1);
        create table "Plain" partition of p for values in (2);
        create table nested partition of p for values in (3) partition by list (k);
        create table leaf partition of nested default;
        create unique index on indexed (k);
        create unique index on only p (k)""")
    repair(admin)
    repair(admin)
    assert admin.execute(COUNT_INVALID).fetchone() == (0,)
    assert len(index_names(admin)) == 5
