"""The obstacles, the fence and the cutover of an upgrade or an import, on two local PostgreSQL servers."""

from contextlib import ExitStack, closing

import psycopg
import pytest

from kbpg.migration.agent import UPGRADE, AgentError, cutover, fence, obstacles, roles
from kbpg.migration.agent.replication import Link
from kbpg.migration.agent.server import Server

EXTENSIONS = {"plpgsql": ["1.0"]}


@pytest.fixture
def server(app, monkeypatch):
    """Return a function that makes a `Server`. The agent leaves its connections open, so they are closed here."""
    app.both("alter role owner login; alter database app owner to owner")
    connect = Server.connect
    with ExitStack() as stack:
        monkeypatch.setattr(Server, "connect", lambda *a, **k: stack.enter_context(closing(connect(*a, **k))))
        yield lambda where, user="admin", dbname="postgres": Server(
            {"host": str(where), "user": user, "dbname": dbname}
        )
    app.both("set default_transaction_read_only = off; alter database postgres reset all", "postgres")


def blocking(found):
    return {each.id: list(each.objects) for each in found if each.blocking}


def test_obstacles_to_an_upgrade(app, server):
    app.ask(
        app.living,
        """create table no_key (doc json); create table procedures (id int primary key, p regproc[]);
        create unlogged table cache (id int primary key); select lo_create(4242); create extension citext;
        create table secret (id int primary key); create table comparable (n int);
        alter table secret enable row level security, force row level security""",
    )
    in_place, live = (
        blocking(obstacles.upgrade_obstacles(server(app.living), mode, 18, 7, EXTENSIONS))
        for mode in (obstacles.IN_PLACE, obstacles.LIVE)
    )
    assert in_place == {"reg-columns": ["public.procedures.p"], "extension-missing": ["citext"]}
    assert live == in_place | {
        "wal-level": ["max_wal_senders=11"],
        "no-key": ["public.no_key"],
        "unlogged-tables": ["public.cache"],
        "large-objects": ["1 large objects"],
        "forced-row-security": ["public.secret"],
    }


def test_obstacles_to_an_import(app, server):
    app.ask(app.copy, "create unlogged table theirs (id int primary key)")
    app.ask(app.living, "create table ours ()")
    source, target = server(app.copy, "owner", "app"), server(app.living)
    offline, following = (
        blocking(obstacles.import_obstacles(source, target, "app", mode, EXTENSIONS)).keys()
        for mode in (obstacles.OFFLINE, obstacles.IMPORT)
    )
    assert offline == {"not-empty", "not-readable"}
    assert following == offline | {"no-replication", "not-owner", "unlogged-tables"}


def connect_as_application(where):
    return psycopg.connect(host=str(where), user="owner", dbname="app", autocommit=True)


def test_ddl_is_blocked_except_on_temporary_tables(app, server):
    with connect_as_application(app.living) as connection:
        connection.execute("create table orders (n int); create materialized view totals as table orders")
        fence.block_ddl(server(app.living).database("app"))
        for statement in (
            "create table t ()",
            "drop table orders cascade",
            "create index concurrently i on orders (n)",
        ):
            with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState):
                connection.execute(statement)
        connection.execute("create temp table t (id serial); drop table t; refresh materialized view totals")
        assert connection.execute("select to_regclass('i')").fetchone() == (None,)


@pytest.fixture
def link(app, server, monkeypatch):
    """From the live server to the copy, without the parts that need PostgreSQL 16 or a subscription."""
    monkeypatch.setattr(roles, "copy_roles", lambda *_: None)
    monkeypatch.setattr(Link, "catch_up", lambda _: True)
    return Link(UPGRADE, server(app.living), server(app.copy), {"app": "app"})


def admits_application(where):
    try:
        connect_as_application(where).close()
    except psycopg.OperationalError:
        return False
    return True


def test_a_cutover_closes_the_source_and_disconnects_its_clients(app, link):
    with connect_as_application(app.living) as connection:
        assert cutover.cut_over(link, lambda: True)
        with pytest.raises(psycopg.OperationalError):
            connection.execute("select")
    assert (admits_application(app.living), admits_application(app.copy)) == (False, True)


def test_the_source_is_reopened_if_the_target_is_lost_during_the_cutover(app, link):
    def lose_target():
        link.target.main.connection.close()
        return True

    with pytest.raises(psycopg.OperationalError):
        cutover.cut_over(link, lose_target)
    assert (admits_application(app.living), admits_application(app.copy)) == (True, False)


def test_a_database_created_just_before_the_cutover_stops_it(app, link):
    def create_database():
        app.ask(app.living, "create database late")
        return True

    with pytest.raises(AgentError, match="cannot be replicated"):
        cutover.cut_over(link, create_database)
    assert (admits_application(app.living), admits_application(app.copy)) == (True, False)
