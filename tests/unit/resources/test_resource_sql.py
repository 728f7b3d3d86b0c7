"""Roles, databases, schemas and extensions: drift on the primary, and the statements that fix it."""

from collections.abc import Mapping, Sequence
from typing import Any

import pytest
from psycopg.sql import SQL, Composed
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import DATABASES, context, knowing, runtime

from kbpg.common.errors import HostError, NotConverged
from kbpg.common.secret import Secret
from kbpg.credentials import scram
from kbpg.engine.compare import Comparison, compare
from kbpg.engine.facts import Fact, NotKnown
from kbpg.engine.model import ABSENT, CLUSTER, Placed, Resource
from kbpg.engine.transport.host import Reader
from kbpg.engine.transport.sql import Login
from kbpg.services.patroni import NodeFact
from kbpg.services.sql_facts import RolesFact, RowsFact
from kbpg.services.templates import render
from kbpg.steps import s02_patroni
from kbpg.steps.resources.databases import Database, Extension, PrimaryResource, Role, Schema
from kbpg.steps.resources.early_repair import EarlyRepair
from kbpg.steps.resources.roles import AuthQuery, NoPasswordsInStatStatements
from kbpg.steps.resources.versions import RecordedVersions, VersionsRecordedBeforeUpdate

CONTEXT = context()
NODE = NodeFact(CONTEXT.inventory.ports.patroni)
PASSWORD = Secret("a'b\"c$d\\e%f@g:h/i ü")
LEADER = "db-2"
KEYBUZZ = CONTEXT.inventory.application_database


def nodes(leader: str | None = LEADER) -> dict[str, dict[str, object]]:
    return {
        name: {
            NODE.key: NODE.parse(
                200, {"state": "running", "role": "primary" if name == leader else "replica"}
            )
        }
        for name in DATABASES
    }


def known(resource: Resource, answer: object, leader: str | None = LEADER) -> dict[str, dict[str, object]]:
    """Return facts with these results from the primary, and garbage from the replicas."""
    answers = nodes(leader)
    for name in DATABASES:
        answers[name][resource.facts[0].key] = answer if name == leader else ()
    return answers


def compared(resource: Resource, answer: object, leader: str | None = LEADER) -> Comparison:
    return compare(Placed(CLUSTER, resource), knowing(known(resource, answer, leader), CLUSTER))


class Statements:
    """Replaces `sql.execute`, and records the host, the user and the statements."""

    def __init__(self) -> None:
        self.seen: list[str] = []
        self.where: set[tuple[str, str, str]] = set()

    def execute(self, reader: Reader, login: Login, *statements: SQL | Composed, **_: object) -> None:
        self.where.add((reader.name, login.user, login.database))
        self.seen += [statement.as_string(None) for statement in statements]


@pytest.fixture
def statements(monkeypatch: pytest.MonkeyPatch) -> Statements:
    found = Statements()
    monkeypatch.setattr("kbpg.engine.transport.sql.execute", found.execute)
    return found


def fix(resource: Resource, answer: object) -> None:
    change = compared(resource, answer).change
    assert change is not None
    scenario = {name: FakeHost(name) for name in DATABASES}
    resource.fix(runtime(CLUSTER, scenario, known(resource, answer)), change)


# --- on the primary ----------------------------------------------------------------------------------


RESOURCES: list[PrimaryResource] = [
    Role(CONTEXT, "kb_app", PASSWORD),
    Database(CONTEXT, KEYBUZZ),
    Schema(CONTEXT, "keybuzz", "kb_app", "kb_app"),
    Extension(CONTEXT, KEYBUZZ, "vector", "0.8.1"),
    AuthQuery(CONTEXT),
]


@pytest.mark.parametrize("resource", RESOURCES, ids=lambda resource: resource.id)
def test_resource_is_read_on_every_db_host_and_unknown_without_a_primary(resource: PrimaryResource) -> None:
    asked = list(resource.required_facts(CLUSTER, CONTEXT))
    assert {place for place, _ in asked} == set(DATABASES)
    assert {fact.key for _, fact in asked} == {NODE.key, resource.facts[0].key}
    found = compared(resource, {}, leader=None)
    assert found.is_unknown
    assert found.lines == ("not known yet: there is no primary",)
    assert not found.is_fixable


# --- roles -------------------------------------------------------------------------------------------


def role(**changes: object) -> dict[str, dict[str, object]]:
    right = {
        "login": True,
        "superuser": False,
        "replication": False,
        "verifier": scram.make_verifier(PASSWORD),
        "valid": True,
    }
    return {"kb_app": {**right, **changes}}


@pytest.mark.parametrize(
    ("change", "line"),
    [
        ({}, None),
        ({"login": False}, "login: False → True"),
        ({"superuser": True}, "superuser: True → False"),
        ({"replication": True}, "replication: True → False"),
        ({"valid": False}, "valid: False → True"),
        ({"verifier": None}, "password: differs → matches"),
        ({"verifier": "md5" + "0" * 32}, "password: differs → matches"),
        ({"verifier": scram.make_verifier(Secret("other"))}, "password: differs → matches"),
    ],
)
def test_role_drift(change: dict[str, object], line: str | None) -> None:
    found = compared(Role(CONTEXT, "kb_app", PASSWORD), role(**change))
    assert found.lines == ((line,) if line else ())


def test_missing_role_is_created() -> None:
    assert compared(Role(CONTEXT, "kb_app", PASSWORD), {}).lines == ("create",)


def test_roles_fact_parses_a_row() -> None:
    fact = RolesFact(CONTEXT.superuser_login())
    assert fact.parse([("a", True, False, True, "SCRAM", False)]) == {
        "a": {"login": True, "superuser": False, "replication": True, "verifier": "SCRAM", "valid": False}
    }


@pytest.mark.parametrize(
    ("there", "begins"),
    [
        (None, 'CREATE ROLE "kb_app" WITH LOGIN NOSUPERUSER REPLICATION PASSWORD '),
        (role(verifier=None), 'ALTER ROLE "kb_app" WITH LOGIN NOSUPERUSER REPLICATION PASSWORD '),
        (
            role(valid=False, verifier=None),
            "ALTER ROLE \"kb_app\" WITH LOGIN NOSUPERUSER REPLICATION VALID UNTIL 'infinity' PASSWORD ",
        ),
    ],
    ids=["create", "alter", "expired"],
)
def test_role_is_created_or_altered_with_a_verifier_and_no_password(
    there: Mapping[str, Any] | None, begins: str, statements: Statements
) -> None:
    fix(Role(CONTEXT, "kb_app", PASSWORD, replication=True), there or {})
    (statement,) = statements.seen
    assert statement.startswith(begins)
    verifier = statement.removeprefix(begins).strip().strip("'")
    assert scram.verifier_matches(verifier, PASSWORD)
    assert PASSWORD.reveal() not in statement
    assert statements.where == {(LEADER, "kb_admin", "postgres")}


def test_a_password_that_matches_keeps_its_verifier(statements: Statements) -> None:
    """PgBouncer logs in with SCRAM keys derived from the old one."""
    fix(Role(CONTEXT, "kb_app", PASSWORD, replication=True), role())
    assert statements.seen == ['ALTER ROLE "kb_app" WITH LOGIN NOSUPERUSER REPLICATION']


def test_the_repair_of_the_replication_role_waits_for_no_replica(statements: Statements) -> None:
    """They cannot log in until it has committed."""
    replicator = Role(CONTEXT, "kb_app", PASSWORD, replication=True)
    change = compared(replicator, role()).change
    assert change is not None
    hosts = {name: FakeHost(name) for name in DATABASES}
    EarlyRepair(replicator).fix(runtime(CLUSTER, hosts, known(replicator, role())), change)
    assert statements.seen == [
        "SET synchronous_commit = local",
        'ALTER ROLE "kb_app" WITH LOGIN NOSUPERUSER REPLICATION',
    ]


# --- databases ---------------------------------------------------------------------------------------


def database(
    encoding: str = "UTF8",
    allowed: bool = True,
    connect: Sequence[str] = ("kb_app",),
    owner: str = "kb_app",
    locale: str = "C.utf8",
) -> object:
    return (
        ("postgres", "UTF8", True, ["public"], "kb_admin", "C.UTF-8"),
        ("keybuzz", encoding, allowed, list(connect), owner, locale),
    )


@pytest.mark.parametrize(
    ("answer", "line"),
    [
        (database(), None),
        (database(connect=["reporting", "kb_app"]), None),
        ((), "create"),
        (database(allowed=False), "allows connections: False → True"),
        (database(connect=["kb_app", "public"]), "PUBLIC may connect: True → False"),
        (database(connect=[]), "kb_app may connect: False → True"),
        (database("LATIN1"), "encoding: LATIN1 → UTF8"),
        (database(owner="kb_admin"), "owner: kb_admin → kb_app"),
    ],
)
def test_database_drift(answer: object, line: str | None) -> None:
    assert compared(Database(CONTEXT, KEYBUZZ), answer).lines == ((line,) if line else ())


def test_new_database_admits_only_its_owner(statements: Statements) -> None:
    fix(Database(CONTEXT, KEYBUZZ), ())
    assert statements.seen == [
        "SET icu_validation_level = error",
        'CREATE DATABASE "keybuzz" OWNER "kb_app" ENCODING \'UTF8\''
        " LOCALE_PROVIDER libc LOCALE 'C.UTF-8' TEMPLATE template0",
        'ALTER DATABASE "keybuzz" ALLOW_CONNECTIONS true',
        'REVOKE CONNECT, TEMPORARY ON DATABASE "keybuzz" FROM PUBLIC',
        'GRANT CONNECT, TEMPORARY ON DATABASE "keybuzz" TO "kb_app"',
    ]


@pytest.mark.parametrize(
    ("text", "own", "there", "created"),
    [
        ("", "", "en_US.UTF-8", "LOCALE_PROVIDER libc LOCALE 'C.UTF-8'"),
        ("postgresql: {locale: de_DE.UTF-8}", "", "de_DE.utf8", "LOCALE_PROVIDER libc LOCALE 'de_DE.UTF-8'"),
        ("", ", locale: icu:de_AT", "icu:de-AT", "LOCALE_PROVIDER icu ICU_LOCALE 'de_AT' LOCALE 'C.UTF-8'"),
    ],
)
def test_database_is_created_with_its_locale_and_keeps_an_existing_one(
    text: str, own: str, there: str, created: str, statements: Statements
) -> None:
    wanted = context(f"{text}\ndatabases: [{{name: keybuzz{own}}}]\n")
    resource = Database(wanted, wanted.inventory.application_database)
    fix(resource, ())
    assert f" {created} " in statements.seen[1]
    assert compared(resource, database(locale=there)).lines == ()
    found = compared(resource, database(locale="fr_FR.UTF-8"))
    assert found.change is None
    assert ["keeps its locale fr_FR.UTF-8, although" in line for line in found.lines] == [True] * bool(
        text or own
    )


def test_database_grants_to_other_roles_are_kept(statements: Statements) -> None:
    resource = Database(CONTEXT, KEYBUZZ)
    fix(resource, database(connect=["reporting", "kb_app", "public"]))
    assert statements.seen == [
        'ALTER DATABASE "keybuzz" ALLOW_CONNECTIONS true',
        'REVOKE CONNECT, TEMPORARY ON DATABASE "keybuzz" FROM PUBLIC',
        'GRANT CONNECT, TEMPORARY ON DATABASE "keybuzz" TO "kb_app"',
    ]


def test_wrong_encoding_is_an_error(statements: Statements) -> None:
    with pytest.raises(NotConverged, match="the wrong encoding: encoding: LATIN1 → UTF8"):
        fix(Database(CONTEXT, KEYBUZZ), database("LATIN1"))
    assert statements.seen == []


# --- schemas, extensions, the auth query -------------------------------------------------------------


@pytest.mark.parametrize(
    ("answer", "statement"),
    [
        ((("kb_app", "kb_app"),), None),
        ((("public", "kb_app"),), 'CREATE SCHEMA "kb_app" AUTHORIZATION "kb_app"'),
        ((("kb_app", "kb_admin"),), 'ALTER SCHEMA "kb_app" OWNER TO "kb_app"'),
    ],
)
def test_a_schema(answer: object, statement: str | None, statements: Statements) -> None:
    resource = Schema(CONTEXT, "keybuzz", "kb_app", "kb_app")
    if statement is None:
        assert compared(resource, answer).change is None
        return
    fix(resource, answer)
    assert statements.seen == [statement]
    assert statements.where == {(LEADER, "kb_admin", "keybuzz")}


@pytest.mark.parametrize(
    ("version", "there", "line", "statement"),
    [
        ("0.8.1", (), "create", """CREATE EXTENSION "vector" VERSION '0.8.1'"""),
        (
            "0.8.1",
            (("vector", "0.8.0"),),
            "version: 0.8.0 → 0.8.1",
            """ALTER EXTENSION "vector" UPDATE TO '0.8.1'""",
        ),
        ("0.8.1", (("plpgsql", "1.0"), ("vector", "0.8.1")), None, None),
        (None, (), "create", 'CREATE EXTENSION "vector"'),
        (None, (("vector", "7"),), None, None),
    ],
)
def test_an_extension(
    version: str | None, there: object, line: str | None, statement: str | None, statements: Statements
) -> None:
    resource = Extension(CONTEXT, KEYBUZZ, "vector", version)
    assert compared(resource, there).lines == ((line,) if line else ())
    if statement:
        fix(resource, there)
        assert statements.seen[-1] == statement
        assert statements.where == {(LEADER, "kb_admin", "keybuzz")}


def auth_query(statements: Statements) -> list[object]:
    """Return the catalog row of a correct function."""
    body = render("sql/pgbouncer_user_lookup.body.sql.j2", inventory=CONTEXT.inventory)
    return [body, True, "search_path=pg_catalog, pg_temp", "kb_admin", "pgbouncer_auth", "pgbouncer_auth"]


@pytest.mark.parametrize(
    ("column", "value", "name"),
    [
        (0, "select 1", "definition"),
        (1, False, "security definer"),
        (2, "", "settings"),
        (3, "kb_app", "owner"),
        (4, "pgbouncer_auth, public", "EXECUTE granted to"),
        (5, "public", "schema USAGE granted to"),
    ],
)
def test_auth_query_drift(column: int, value: object, name: str, statements: Statements) -> None:
    row = auth_query(statements)
    assert compared(AuthQuery(CONTEXT), (tuple(row),)).change is None
    row[column] = value
    (line,) = compared(AuthQuery(CONTEXT), (tuple(row),)).lines
    assert line.startswith(f"{name}: ")


@pytest.mark.parametrize("rows", [0, 2])
def test_missing_or_duplicate_auth_function_is_recreated(rows: int, statements: Statements) -> None:
    answer = (tuple(auth_query(statements)),) * rows
    change = compared(AuthQuery(CONTEXT), answer).change
    assert change is not None
    assert change.have is ABSENT
    fix(AuthQuery(CONTEXT), answer)
    (statement,) = statements.seen
    assert statement.startswith("BEGIN; ")
    assert statement.endswith("; COMMIT")
    assert statement.count("SECURITY DEFINER") == 1


# --- versions ----------------------------------------------------------------------------------------


def ran(postgresql: str, noted: str | None) -> tuple[tuple[object, ...]]:
    return ((postgresql, "0.8.7", "900", "77", noted),)


def test_versions_are_recorded_with_their_first_transaction_id(statements: Statements) -> None:
    resource = RecordedVersions(CONTEXT)
    assert compared(resource, ran("16.11", "77 16.11/0.8.7@700")).change is None
    assert compared(resource, ran("19rc1", "77 19rc1/0.8.7@700")).change is None
    assert compared(resource, ran("16.11", None)).lines == ("create",)
    assert compared(resource, ran("16.16", "77 16.11/0.8.7@700")).lines == ("postgresql: 16.11 → 16.16",)
    fix(resource, ran("16.16", "77 16.11/0.8.7@700"))
    assert statements.seen == [
        "SET synchronous_commit = local",
        """ALTER DATABASE postgres SET "kbpg"."versions" = '77 16.11/0.8.7@700 16.16/0.8.7@900'""",
    ]


def test_failure_to_record_previous_versions_does_not_block_the_update(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """With an immediate update, the previous versions are known only until the nodes are replaced."""
    titles = [stage.title for stage in s02_patroni.stages(CONTEXT)]
    assert titles.index("previous versions") < titles.index("nodes") < titles.index("versions")
    assert compared(VersionsRecordedBeforeUpdate(CONTEXT), (), leader=None).change is None

    def full(*_: object, **options: object) -> None:
        raise HostError(LEADER, "no space left on device")

    monkeypatch.setattr("kbpg.engine.transport.sql.execute", full)
    resource = VersionsRecordedBeforeUpdate(CONTEXT)
    fix(resource, ran("16.11", None))
    assert compared(resource, ran("16.11", None)).change is None


# --- what pg_stat_statements has recorded --------------------------------------------------------------


def test_statements_with_a_password_are_reset_in_pg_stat_statements(statements: Statements) -> None:
    """Each node has its own statistics, so a former primary still shows what was run on it."""
    resource = NoPasswordsInStatStatements(CONTEXT)
    in_postgres, in_keybuzz = resource.facts

    def told(postgres: object, keybuzz: object) -> dict[str, dict[str, object]]:
        return {"db-3": {in_postgres.key: postgres, in_keybuzz.key: keybuzz}}

    for nothing in (told((), ()), told((), NotKnown("no such database")), told((("public", 0),), ())):
        assert compare(Placed("db-3", resource), knowing(nothing, "db-3")).change is None
    assert compare(Placed("db-3", resource), knowing(told(NotKnown("silent"), ()), "db-3")).is_unknown
    there = told((), (("monitor", 3),))
    found = compare(Placed("db-3", resource), knowing(there, "db-3"))
    assert found.lines == ("statements with a password: 3 → 0",)
    assert found.change
    resource.fix(runtime("db-3", {name: FakeHost(name) for name in DATABASES}, there), found.change)
    (statement,) = statements.seen
    assert statement.startswith(
        'SELECT "monitor".pg_stat_statements_reset(userid, dbid, queryid) FROM "monitor".'
    )
    assert statements.where == {("db-3", "kb_admin", "keybuzz")}


# --- questions ---------------------------------------------------------------------------------------


def test_facts_of_different_logins_have_different_keys() -> None:
    logins = [
        Login("a", PASSWORD, "one", 5432),
        Login("b", PASSWORD, "one", 5432),
        Login("a", PASSWORD, "two", 5432),
        Login("a", PASSWORD, "one", 6432),
    ]
    facts: list[Fact[Any]] = [RowsFact(login, "name", "select 1") for login in logins]
    assert len({fact.key for fact in facts}) == len(logins)
    assert not any(PASSWORD.reveal() in fact.key + repr(fact) for fact in facts)
