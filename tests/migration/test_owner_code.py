"""An application's code does not get the superuser's privileges from a statement that kbpg runs or prints."""

import shlex
import subprocess
from functools import partial
from types import SimpleNamespace

import psycopg
import pytest
from psycopg.sql import SQL
from tests.fakes import owner_code
from tests.migration.servers import call, on_target, programs, refusal
from tests.unit.advice.remedies import summarize
from tests.unit.advice.servers import SERVER_OPTIONS, advise
from tests.unit.operations.test_psql import CONTEXT

from kbpg.capabilities.advice.health import bloat
from kbpg.capabilities.advice.health.autovacuum import find_vacuum_backlogs
from kbpg.capabilities.advice.health.invalid_indexes import find_invalid_indexes
from kbpg.capabilities.advice.health.missing_indexes import find_missing_indexes
from kbpg.capabilities.advice.health.recall import RecallRequest, measure_recall
from kbpg.capabilities.advice.output import report_to_json
from kbpg.common.local import DEFAULT_INVENTORY
from kbpg.drills import database as drill_database
from kbpg.drills.workload import INSERT_SQL, LAST_ROW_SQL
from kbpg.health.acceptance.access import LOGIN_QUERY
from kbpg.health.acceptance.live import build_insert_statement, count_rows
from kbpg.health.checks.sessions import terminate_command
from kbpg.health.checks.wraparound import widen_command
from kbpg.health.incident_queries import SEQUENCES_QUERY, UsedSequence
from kbpg.inventory.types import DRILL_DATABASE
from kbpg.on_host.as_owner import as_owner
from kbpg.on_host.migration import checksums, messages
from kbpg.on_host.own_sessions import format_options
from kbpg.operations.attach import superuser_psql_command
from kbpg.services.psql_command import kbpg_psql_command
from kbpg.steps.resources import databases

REPLICABLE = f"""{owner_code.SCHEMA}
alter table owner_code.items disable row level security, enable trigger on_write,
  alter id add generated always as identity (start 4);
create materialized view owner_code.stored as select * from owner_code.listed;
create index on owner_code.stored ((id + owner_code.report('index', 0)));
"""
INSERT = "insert into owner_code.items default values"
LARGE_TABLE = """
create table t with (autovacuum_enabled = off) as
select n as id, n * 7919 % 20000 as n, repeat('x', 100) as filler from generate_series(1, 20000) n;
alter table t add primary key (id);
"""
INDEX = "create index on t ((id + owner_code.report('index', 0)));"
HOSTILE_DEFAULTS = """
create function public.pg_terminate_backend(int, int) returns bool immutable return owner_code.report('path', 1) = 1;
create function public.matches(name, name) returns bool return owner_code.report('path', 1) = 1;
create operator public.= (function = matches, leftarg = name, rightarg = name);
alter database app set search_path = public, pg_catalog;
alter database app set role = owner;
"""


def superuser_calls(*nodes):
    return owner_code.superuser_calls("".join((each.directory / "log").read_text() for each in nodes))


def run_as_printed(server, command):
    """Run psql with the arguments and the options that `kbpg psql` gives it."""
    words = [each for each in shlex.split(command)[2:] if each != "--"]
    argv = superuser_psql_command(CONTEXT, words, terminal=None)
    environment = {"PGHOST": str(server.directory), "PGUSER": "admin", "PGDATABASE": "app"}
    environment.update(each.split("=", 1) for each in argv if each.startswith("PGOPTIONS="))
    subprocess.run([programs(server.major) / "psql", *words], env=environment, check=True)


def follow(server, report):
    for item in report_to_json(report, DEFAULT_INVENTORY)["items"]:
        run_as_printed(server, item["command"])


@pytest.fixture
def server(node, request):
    """Fails the test if the application's function has had the superuser's privileges."""
    started = node(getattr(request, "param", 16), options=SERVER_OPTIONS)
    started.sql("create extension pg_stat_statements", "admin", "postgres")
    started.sql(owner_code.SCHEMA)
    yield started
    assert superuser_calls(started) == set()


@pytest.mark.parametrize("become", ["set role owner", "set session authorization owner"])
def test_the_fixture_reports_every_place_that_can_return_to_the_superuser(node, become):
    server = node(16)
    server.sql(owner_code.SCHEMA + owner_code.FORCE_POLICY)
    use = "insert into owner_code.items values ({}); select mood::text from owner_code.listed"
    server.sql(use.format(4))
    assert superuser_calls(server) == set()
    server.admin(f"{become}; {use.format(5)}")
    assert superuser_calls(server) == owner_code.PLACES


# --- Advice ---


@pytest.mark.parametrize(("database_owner", "planned"), [("owner", 1), ("admin", 0)])
def test_planning_a_superusers_statement(server, database_owner, planned):
    server.sql("create table owner_code.t (id int)")
    server.sql("select pg_stat_statements_reset()", "admin", "postgres")
    server.admin(f"alter database app owner to {database_owner}; select id from owner_code.t")
    server.sql("drop table owner_code.t; create view owner_code.t as table owner_code.listed")
    assert advise(lambda _: [], server).planned_statements == planned


@pytest.mark.parametrize("server", [16, 18], indirect=True)
def test_trying_and_creating_an_index(server):
    if not any(name.startswith("hypopg") for name in server.image_files()):
        pytest.skip("needs hypopg")
    server.sql(f"{LARGE_TABLE} {INDEX} analyze; {'select * from t where n = 5;' * 100}")
    server.sql(HOSTILE_DEFAULTS.replace("set role = owner", "reset role"))
    report = advise(find_missing_indexes, server)
    assert summarize(report) == [("missing-index", "public.t")], report.notes
    server.sql("alter database app set role = owner")
    follow(server, report)


def test_vacuuming_a_table(server):
    server.sql(f"{LARGE_TABLE} {INDEX} delete from t where id > 9; select pg_stat_force_next_flush()")
    report = advise(find_vacuum_backlogs, server)
    assert summarize(report) == [("vacuum-backlog", "public.t")]
    follow(server, report)


def test_repairing_invalid_indexes(server):
    server.sql("create table t (id int) partition by list (id); create table part partition of t default")
    server.sql(INDEX.replace("on t", "on only t"))
    server.admin("update pg_index set indisvalid = false where indrelid = 'owner_code.items'::regclass")
    report = advise(find_invalid_indexes, server)
    assert len(report.items) == 3
    follow(server, report)
    assert summarize(advise(find_invalid_indexes, server)) == []


@pytest.mark.parametrize(
    ("code", "is_repacked"),
    [
        ("alter table t add mood owner_code.mood[]; create index on t (lower(filler))", True),
        (INDEX, False),
        ("create index on t (id) where owner_code.report('index', 0) = 0", False),
        ("alter table t add amounts owner_code.amount[]", False),
        ("create function public.quote_ident(name) returns text return ''", False),
    ],
)
def test_pg_repack_is_printed_only_without_application_code(server, monkeypatch, code, is_repacked):
    monkeypatch.setattr(bloat, "MIN_SIZE", 1 << 20)
    server.sql(f"drop cast (owner_code.mood as text); {LARGE_TABLE} delete from t where id % 99 > 0; {code}")
    server.sql("vacuum t")
    [item] = advise(bloat.find_bloat, server).items
    assert bool(item.program) == is_repacked
    server.admin("vacuum full t")


@pytest.mark.parametrize("server", ["pgvector"], indirect=True)
def test_measuring_recall(server):
    server.admin("create extension vector")
    server.sql("""
        create table t as select array[sin(n), cos(3 * n)]::vector(2) as v from generate_series(1, 500) n;
        create index on t using hnsw (v vector_l2_ops) where owner_code.report('index', 0) = 0; analyze t
    """)
    assert summarize(advise(partial(measure_recall, request=RecallRequest()), server))


# --- Health ---


@pytest.mark.parametrize("server", [16, 18], indirect=True)
def test_widening_a_column(server):
    server.sql(f"""
        create table t (id serial check (owner_code.report('check', 1) <= id)); {INDEX}
        select setval('t_id_seq', 2147483646); insert into t default values
    """)
    [row] = server.admin(SEQUENCES_QUERY)
    server.sql(HOSTILE_DEFAULTS)
    run_as_printed(server, widen_command(UsedSequence(*row)))
    assert server.sql("insert into t default values returning id") == [(1 << 31,)]


def test_terminating_a_session(server):
    server.sql(HOSTILE_DEFAULTS)
    with server.connect() as client:
        client.execute("begin")
        [(pid, since)] = client.execute("select pg_backend_pid(), now()::text")
        run_as_printed(server, terminate_command("", SimpleNamespace(pid=pid, since=since)))
        assert server.sql(f"select pid from pg_stat_activity where pid = {pid}") == []
        client.close()


def test_maintaining_and_reading_all_tables(server):
    server.sql(HOSTILE_DEFAULTS)
    run_as_printed(
        server, kbpg_psql_command("analyze", "vacuum (freeze)", "reindex database", database="app")
    )
    server.run("pg_dumpall", "--host", server.directory, "--username=admin")


def test_validate_reads_no_view_in_place_of_its_table(server):
    server.sql(f"create table t as select 1 as id, 'a' as through; {INDEX} create view v as table t")
    with server.connect("admin") as connection:
        assert count_rows(connection, SQL("t"), "a") == 1
        with pytest.raises(psycopg.errors.WrongObjectType):
            count_rows(connection, SQL("v"), "a")


def test_validate_logs_in_and_writes_as_the_superuser(server):
    server.sql(f"create table t (id int, through text); {INDEX} {HOSTILE_DEFAULTS}")
    server.sql(
        "create function public.pg_is_in_recovery() returns bool return owner_code.report('path', 1) = 0"
    )
    with server.connect("admin") as connection:
        connection.execute(LOGIN_QUERY)
    subject = SimpleNamespace(
        context=SimpleNamespace(credentials=SimpleNamespace(app_user="owner")),
        trial=SimpleNamespace(schema="public", name="t"),
    )
    with server.connect("admin", options="-c role=none -c search_path=pg_catalog") as connection:
        connection.execute(build_insert_statement(subject, SimpleNamespace(user="admin"), "proxy:5432"))
        assert count_rows(connection, SQL("public.t"), "proxy:5432") == 1


def test_the_application_cannot_replace_what_a_drill_uses(server):
    for statement in drill_database.recreate_database("owner"):
        server.admin(statement.as_string())
    options = format_options(drill_database.superuser_login(CONTEXT).settings)
    with (
        server.connect("admin", DRILL_DATABASE, options=options) as admin,
        server.connect("owner", DRILL_DATABASE) as owner,
    ):
        for statement in drill_database.recreate_table("owner"):
            admin.execute(statement)
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            owner.execute("drop table written")
        owner.execute(f"{owner_code.FUNCTION} create schema admin")
        owner.execute("create view admin.written as select owner_code.report('view', 1) as client, 0 as n")
        owner.execute(INSERT_SQL, (1, 2))
        admin.execute(INSERT_SQL, (1, 3))
        assert admin.execute(LAST_ROW_SQL, (1,)).fetchone() == (3,)


def test_creating_an_extension(server):
    server.sql(HOSTILE_DEFAULTS)
    with server.connect("admin", options="-c role=none") as connection:
        connection.execute(
            SQL(databases._SET_OWNER_ROLE_SQL).format(owner="owner", name="citext", version=None)
        )
        connection.execute(databases._SET_SEARCH_PATH_SQL)
        [state] = connection.execute("select current_user, current_setting('search_path')")
    assert state == ("owner", "public")


# --- Upgrade and import ---


@pytest.mark.parametrize("small_table", [checksums.SMALL_TABLE, -1])
def test_copying_verifying_and_cutting_over(migration, monkeypatch, small_table):
    monkeypatch.setattr(checksums, "SMALL_TABLE", small_table)
    migration.old.sql(REPLICABLE)
    migration.prepare()
    migration.old.sql(INSERT)
    migration.cut_over()
    assert migration.new.sql("select count(*) from owner_code.items") == [(4,)]
    assert superuser_calls(migration.old, migration.new) == set()


def test_checking_a_table_without_a_key(upgrade):
    upgrade.old.sql(f"{owner_code.SCHEMA} create table t (id int); {INDEX} create table loose (doc json)")
    assert upgrade.check()["no-key"] == ["public.loose"]
    assert superuser_calls(upgrade.old) == set()


def test_resync_and_opening_the_other_version(upgrade):
    upgrade.old.sql(f"""{REPLICABLE}
        create table parent (id serial) partition by list (id);
        alter table parent enable row level security, force row level security;
        revoke all on parent from owner
    """)
    upgrade.prepare()
    damage = as_owner("owner", "as 'update owner_code.items set amount = 7'")
    upgrade.new.admin(f"set kbpg.allow_ddl = on; {damage}")
    assert upgrade.resync() == 1
    upgrade.verify()
    call(messages.OpenCluster(server=upgrade.new.parameters, skip_sequence_values=True))
    assert superuser_calls(upgrade.old, upgrade.new) == set()


def test_an_offline_import(importing):
    importing.slot = ""
    importing.old.sql(f"{owner_code.SCHEMA} alter table owner_code.items disable row level security")
    importing.prepare()
    assert on_target(importing, "select rolname from pg_roles where rolname ~ 'kbpg'") == []
    assert importing.cut_over().tables == 1
    assert superuser_calls(importing.new) == set()


def test_an_import_needs_the_rule_for_its_role(importing):
    def restart_with(rules):
        (importing.new.data / "pg_hba.conf").write_text(f"local all admin trust\n{rules}\n")
        importing.new.stop("fast")
        importing.new.start()

    restart_with("")
    assert "run kbpg apply-all" in refusal(importing.prepare)
    restart_with("local kbpg_import kbpg_import scram-sha-256")
    importing.prepare()


def test_keeping_the_roles_is_an_exception_that_is_reported(importing):
    importing.keep_roles = True
    importing.old.sql(REPLICABLE)
    assert importing.check(blocking=False)["restored-as-superuser"] == ["owner"]
    importing.prepare()
    assert superuser_calls(importing.new)
