"""The inventory's roles, databases and grants: drift on the primary, and the statements that fix it."""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

import pytest
from psycopg.sql import SQL, Composed
from tests.fakes.certificates import placeholders
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import DATABASES, HOSTS, knowing, runtime
from tests.fakes.steps import ALL_STEPS

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli import output
from kbpg.cli.output import plan_to_json
from kbpg.common.errors import NotConverged, Refused
from kbpg.credentials import scram
from kbpg.credentials.model import ExtraSecrets, generate
from kbpg.engine.compare import Comparison, Report, ResourceOutcome, compare
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, FactStore, SqlFact
from kbpg.engine.model import ABSENT, CLUSTER, Placed, Resource, Status
from kbpg.engine.transport.host import Reader
from kbpg.engine.transport.sql import Login
from kbpg.inventory.load import parse
from kbpg.inventory.majors import MAJOR_VERSIONS
from kbpg.services.data_directory import DataFact, DataState
from kbpg.services.files import FileFact
from kbpg.services.patroni import NodeFact
from kbpg.steps import s05_pgvector
from kbpg.steps.resources.databases import Database, UnmanagedObjects
from kbpg.steps.resources.grants import (
    DatabaseGrant,
    OwnerAccess,
    SchemaGrant,
    privileges_in_version,
    table_creator_roles,
)
from kbpg.steps.resources.identity import initialization_facts
from kbpg.steps.resources.roles import ManagedRole, Membership, PasswordKnown

TEXT = """
cluster: {name: kb}
databases:
  - {name: shop, owner: shop_owner, schemas: [sales], extensions: [vector, pg_trgm]}
roles:
  - {name: shop_owner, connection_limit: 40}
  - {name: readers, login: false, grants: [{on: shop.sales, access: read}, {on: keybuzz, access: none}]}
  - {name: reporting, member_of: [readers, pg_monitor]}
"""
NODE = NodeFact(8008)
LEADER = "db-1"
Rows = Sequence[tuple[Any, ...]]


def context(text: str = TEXT, *, written: bool = True) -> Context:
    inventory = parse(text + HOSTS, "i.yaml")
    credentials = generate("kb_admin", "kb_app", ExtraSecrets.from_inventory(inventory))
    if written:
        credentials = dataclasses.replace(credentials, generated=frozenset())
    return Context(inventory, credentials, pki=placeholders(inventory), capabilities=CAPABILITIES)


CONTEXT = context()
ROLES = {role.name: role for role in CONTEXT.inventory.roles}


def known(resource: Resource, answers: Mapping[str, object]) -> dict[str, dict[str, object]]:
    """Return facts: `answers` by query name on the primary, and garbage on the other hosts.

    Queries that only a fix runs return no rows unless they are in `answers`.
    """
    found: dict[str, dict[str, object]] = {}
    for name in DATABASES:
        role = "primary" if name == LEADER else "replica"
        found[name] = {NODE.key: NODE.parse(200, {"state": "running", "role": role})}
        for fact in resource.facts:
            assert isinstance(fact, SqlFact)
            what = getattr(fact, "name", "roles")
            found[name][fact.key] = answers.get(what, ()) if name == LEADER else ()
        for more in [getattr(resource, each) for each in ("held", "made") if hasattr(resource, each)]:
            found[name][more.key] = answers.get(more.name, ()) if name == LEADER else ()
    return found


def compared(resource: Resource, **answers: object) -> Comparison:
    by_name = {name.replace("_", " "): answer for name, answer in answers.items()}
    return compare(Placed(CLUSTER, resource), knowing(known(resource, by_name), CLUSTER))


@pytest.fixture
def statements(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    seen: list[str] = []

    def execute(reader: Reader, login: Login, *given: SQL | Composed, **_: object) -> None:
        assert (reader.name, login.user) == (LEADER, "kb_admin")
        seen.extend(f"{login.database}: {statement.as_string(None)}" for statement in given)

    monkeypatch.setattr("kbpg.engine.transport.sql.execute", execute)
    return seen


def fix(resource: Resource, **answers: object) -> None:
    change = compared(resource, **answers).change
    assert change is not None
    scenario = {name: FakeHost(name) for name in DATABASES}
    by_name = {name.replace("_", " "): answer for name, answer in answers.items()}
    resource.fix(runtime(CLUSTER, scenario, known(resource, by_name)), change)


# --- roles -------------------------------------------------------------------------------------------


def has(name: str, **changes: object) -> dict[str, dict[str, object]]:
    right = {"login": True, "superuser": False, "replication": False, "valid": True}
    password = CONTEXT.credentials.roles.get(name)
    return {name: {**right, "verifier": scram.make_verifier(password) if password else None, **changes}}


def rows(
    name: str, limit: int = -1, rights: Sequence[bool] = (False,) * 3, groups: Sequence[str] = ()
) -> Rows:
    return ((name, limit, *rights, True, list(groups)),)


def test_matching_role_needs_no_change() -> None:
    role = ManagedRole(CONTEXT, ROLES["shop_owner"])
    assert compared(role, roles=has("shop_owner"), role_attributes=rows("shop_owner", 40)).change is None
    group = ManagedRole(CONTEXT, ROLES["readers"])
    assert compared(group, roles=has("readers", login=False), role_attributes=rows("readers")).change is None


@pytest.mark.parametrize(
    ("role", "attributes", "line"),
    [
        ({"login": False}, {}, "login: False → True"),
        ({"superuser": True}, {}, "attributes: superuser → none"),
        ({"valid": False}, {}, "valid: False → True"),
        ({"verifier": "md5" + "0" * 32}, {}, "password: differs → matches"),
        ({"verifier": None}, {}, "password: differs → matches"),
        ({}, {"limit": -1}, "connection limit: none → 40"),
        ({}, {"limit": 40, "rights": (True, True, False)}, "attributes: createdb, createrole → none"),
    ],
)
def test_role_drift_is_shown_without_the_password(
    role: dict[str, object], attributes: dict[str, Any], line: str
) -> None:
    resource = ManagedRole(CONTEXT, ROLES["shop_owner"])
    found = compared(
        resource,
        roles=has("shop_owner", **role),
        role_attributes=rows("shop_owner", **{"limit": 40, **attributes}),
    )
    assert found.lines == (line,)


def test_a_role_is_created_with_a_verifier(statements: list[str]) -> None:
    fix(ManagedRole(CONTEXT, ROLES["shop_owner"]), roles={}, role_attributes=())
    (statement,) = statements
    assert statement.startswith('postgres: CREATE ROLE "shop_owner" WITH LOGIN NOSUPERUSER NOREPLICATION ')
    assert "CONNECTION LIMIT 40 PASSWORD 'SCRAM-SHA-256$" in statement
    assert CONTEXT.credentials.roles["shop_owner"].reveal() not in statement


def test_a_changed_limit_does_not_touch_the_password(statements: list[str]) -> None:
    """A new verifier for the same password would still lock out the clients that PgBouncer has already
    authenticated.
    """
    role = ManagedRole(CONTEXT, ROLES["shop_owner"])
    fix(role, roles=has("shop_owner"), role_attributes=rows("shop_owner", 7))
    (statement,) = statements
    assert statement.startswith('postgres: ALTER ROLE "shop_owner" WITH LOGIN')
    assert "CONNECTION LIMIT 40" in statement
    assert "PASSWORD" not in statement


def test_password_missing_from_the_credentials_file_is_not_replaced(statements: list[str]) -> None:
    new = context(written=False)
    role = ManagedRole(new, ROLES["reporting"])
    answers: dict[str, Any] = {"roles": has("reporting"), "role_attributes": rows("reporting")}
    assert compared(role, **answers).lines == ("password: not in the credentials file → matches",)
    with pytest.raises(NotConverged, match="a password that is not in the credentials file") as caught:
        fix(role, **answers)
    assert "POSTGRES_ROLE_REPORTING_PASS" in str(caught.value.hint)
    assert statements == []
    known = {
        **answers,
        "roles": has("reporting", verifier=scram.make_verifier(new.credentials.roles["reporting"])),
    }
    assert compared(role, **known).change is None, "made up and set in this run"
    requirement = PasswordKnown(new, "reporting")
    found = compared(requirement, roles=has("reporting"))
    assert found.change
    assert "POSTGRES_ROLE_REPORTING_PASS" in found.lines[1]
    with pytest.raises(Refused):
        fix(requirement, roles=has("reporting"))


def test_password_is_generated_for_a_role_that_has_none() -> None:
    new = context(written=False)
    assert compared(PasswordKnown(new, "reporting"), roles={}).change is None
    assert compared(PasswordKnown(new, "reporting"), roles=has("reporting", verifier=None)).change is None
    assert compared(PasswordKnown(CONTEXT, "reporting"), roles=has("reporting")).change is None


def test_without_a_primary_a_password_is_generated_only_for_a_new_cluster() -> None:
    new = context(written=False)
    resource = PasswordKnown(new, "reporting")
    bare = {
        fact: None if isinstance(fact, FileFact) else DataState("/x", present=False)
        for _, fact in initialization_facts(new)
    }

    def found(answers: Mapping[Fact[Any], object]) -> Comparison:
        knowledge = FactStore()
        for host in DATABASES:
            knowledge.put(host, {fact.key: answer for fact, answer in answers.items()})
        return compare(Placed(CLUSTER, resource), Facts(knowledge, CLUSTER))

    assert found(bare).change is None
    (data,) = (fact for fact in bare if isinstance(fact, DataFact))
    there = found({**bare, data: DataState("/x", present=True, system_identifier="77")})
    assert there.change
    assert "kbpg cannot check whether" in there.lines[0]
    assert "POSTGRES_ROLE_REPORTING_PASS" in there.lines[1]
    assert found({}).change, "hosts that do not tell may hold a cluster"
    assert compare(Placed(CLUSTER, PasswordKnown(CONTEXT, "reporting")), knowing({}, CLUSTER)).change is None


def test_memberships_follow_the_inventory(statements: list[str]) -> None:
    member = Membership(CONTEXT, ROLES["reporting"])
    right = rows("reporting", groups=("pg_monitor", "readers"))
    assert compared(member, role_attributes=right).change is None
    wrong = rows("reporting", groups=("kb_app", "readers"))
    assert compared(member, role_attributes=wrong).lines == (
        "member of: kb_app, readers → pg_monitor, readers",
    )
    fix(member, role_attributes=wrong)
    assert statements == [
        'postgres: GRANT "pg_monitor" TO "reporting"',
        'postgres: REVOKE "kb_app" FROM "reporting"',
    ]
    assert compared(member, role_attributes=()).is_unknown


def test_membership_is_revoked_for_every_grantor(statements: list[str]) -> None:
    others = (
        ("reporting", "kb_app", "kb_owner"),
        ("reporting", "readers", "kb_owner"),
        ("another", "kb_app", "kb_owner"),
    )
    wrong = rows("reporting", groups=("kb_app", "pg_monitor", "readers"))
    fix(Membership(CONTEXT, ROLES["reporting"]), role_attributes=wrong, grantors_of_memberships=others)
    assert statements == [
        'postgres: REVOKE "kb_app" FROM "reporting"',
        'postgres: REVOKE "kb_app" FROM "reporting" GRANTED BY "kb_owner"',
    ]


# --- databases ---------------------------------------------------------------------------------------


def test_a_database_gets_its_owner(statements: list[str]) -> None:
    shop = Database(CONTEXT, CONTEXT.inventory.databases[0])
    assert (
        compared(shop, databases=(("shop", "UTF8", True, ["shop_owner"], "shop_owner", "C.UTF-8"),)).change
        is None
    )
    theirs = (("shop", "UTF8", True, ["shop_owner"], "kb_app", "C.UTF-8"),)
    assert compared(shop, databases=theirs).lines == ("owner: kb_app → shop_owner",)
    fix(shop, databases=())
    assert statements[1].startswith('postgres: CREATE DATABASE "shop" OWNER "shop_owner" ENCODING ')


# --- grants ------------------------------------------------------------------------------------------


def test_a_grant_on_a_database(statements: list[str]) -> None:
    grant = DatabaseGrant(CONTEXT, "readers", "shop", "connect")
    right = (
        ("shop", "readers", "CONNECT"),
        ("shop", "readers", "TEMPORARY"),
        ("keybuzz", "readers", "CREATE"),
    )
    assert compared(grant, database_grants=right).change is None
    fix(grant, database_grants=(("shop", "readers", "CONNECT"), ("shop", "readers", "CREATE")))
    assert statements == [
        'shop: GRANT TEMPORARY ON DATABASE "shop" TO "readers"'.replace("shop:", "postgres:"),
        'postgres: REVOKE CREATE ON DATABASE "shop" FROM "readers"',
    ]


READ = (
    ("schema", "sales", "readers", "USAGE", 1),
    ("all tables", "sales", "", "", 3),
    ("tables", "sales", "readers", "SELECT", 3),
    ("future tables of shop_owner", "sales", "readers", "SELECT", 1),
    ("future sequences of shop_owner", "sales", "readers", "SELECT", 1),
    ("tables", "other", "readers", "DELETE", 9),
)


def grant(access: str) -> SchemaGrant:
    return SchemaGrant(CONTEXT, "readers", "shop", "sales", access, ["shop_owner", "readers"])


def test_schema_grant_covers_existing_and_future_objects() -> None:
    assert compared(grant("read"), grants_in_schemas=READ).change is None
    some = tuple(row if row[0] != "tables" else (*row[:4], 2) for row in READ)
    assert compared(grant("read"), grants_in_schemas=some).lines == ("tables: SELECT on 2 of 3 → SELECT",)
    own = (*some, ("own tables", "sales", "readers", "", 1))
    assert compared(grant("read"), grants_in_schemas=own).change is None
    assert compared(grant("read"), grants_in_schemas=READ[:-2]).lines == (
        "future sequences of shop_owner: none → SELECT",
    )


def test_reduced_access_revokes_only_excess_privileges(statements: list[str]) -> None:
    more = (*READ, ("tables", "sales", "readers", "INSERT", 1), ("schema", "sales", "readers", "CREATE", 1))
    fix(grant("read"), grants_in_schemas=more)
    assert statements == [
        'shop: REVOKE CREATE ON SCHEMA "sales" FROM "readers"',
        'shop: GRANT SELECT ON ALL TABLES IN SCHEMA "sales" TO "readers"',
        'shop: REVOKE INSERT ON ALL TABLES IN SCHEMA "sales" FROM "readers"',
        'shop: GRANT SELECT ON ALL SEQUENCES IN SCHEMA "sales" TO "readers"',
    ]


def test_privilege_is_revoked_for_every_grantor(statements: list[str]) -> None:
    """The owner's REVOKE leaves other grantors' grants, so each grantor revokes its own, object by object."""
    more = (*READ, ("tables", "sales", "readers", "INSERT", 1), ("tables", "sales", "readers", "DELETE", 1))
    given = (
        ("tables", "sales", "orders", "readers", "DELETE", "kb_app"),
        ("tables", "sales", "orders", "readers", "INSERT", "kb_app"),
        ("tables", "sales", "orders", "readers", "SELECT", "kb_app"),
        ("tables", "other", "orders", "readers", "INSERT", "kb_app"),
        ("schema", "sales", "", "readers", "CREATE", "kb_app"),
        ("schema", "sales", "", "reporting", "CREATE", "kb_app"),
    )
    fix(grant("read"), grants_in_schemas=more, grants_in_schemas_by_others=given)
    assert statements[-6:] == [
        'shop: SET ROLE "kb_app"',
        'shop: REVOKE DELETE, INSERT ON TABLE "sales"."orders" FROM "readers"',
        "shop: RESET ROLE",
        'shop: SET ROLE "kb_app"',
        'shop: REVOKE CREATE ON SCHEMA "sales" FROM "readers"',
        "shop: RESET ROLE",
    ]
    statements.clear()
    on = ("database", "", "shop", "readers", "CREATE", "kb_app")
    held = tuple(("shop", "readers", right) for right in ("CONNECT", "TEMPORARY", "CREATE"))
    others = (on, (*on[:2], "keybuzz", *on[3:]))
    fix(
        DatabaseGrant(CONTEXT, "readers", "shop", "connect"),
        database_grants=held,
        database_grants_by_others=others,
    )
    assert statements == [
        'postgres: REVOKE CREATE ON DATABASE "shop" FROM "readers"',
        'postgres: SET ROLE "kb_app"',
        'postgres: REVOKE CREATE ON DATABASE "shop" FROM "readers"',
        "postgres: RESET ROLE",
    ]


CASCADE = context(TEXT.replace("login: false, grants", "login: false, cascade: true, grants"))
GIVEN_ON = (
    ("tables", "sales", "orders", "reporting", "SELECT", "readers"),
    ("tables", "sales", "orders", "reporting", "INSERT", "readers"),
    ("tables", "sales", "orders", "everybody", "INSERT", "readers"),
    ("tables", "other", "orders", "reporting", "DELETE", "readers"),
    ("schema", "sales", "", "reporting", "CREATE", "readers"),
)
TOO_MUCH = (*READ, ("tables", "sales", "readers", "INSERT", 2), ("schema", "sales", "readers", "CREATE", 1))


def test_regranted_privilege_is_kept_and_the_rest_is_revoked(statements: list[str]) -> None:
    """PostgreSQL would revoke it only with CASCADE, and other roles would then lose theirs."""
    only = tuple(row if row[3:] != ("INSERT", 2) else (*row[:4], 1) for row in TOO_MUCH)
    found = compared(grant("read"), grants_in_schemas=only, grants_in_schemas_by_others=GIVEN_ON)
    assert found.change is None
    assert [line.split(", who would")[0] for line in found.lines] == [
        "readers keeps INSERT on table sales.orders, because it granted that privilege to everybody",
        "readers keeps CREATE on schema sales, because it granted that privilege to reporting",
        "readers keeps INSERT on table sales.orders, because it granted that privilege to reporting",
    ]
    assert all("set cascade: true for readers in the inventory" in line for line in found.lines)
    held = tuple(("tables", "sales", name, "readers", "INSERT") for name in ("orders", "returns"))
    answers = {
        "grants_in_schemas": TOO_MUCH,
        "grants_in_schemas_by_others": GIVEN_ON,
        "privileges_on_objects": (*held, ("tables", "sales", "returns", "reporting", "INSERT")),
    }
    assert compared(grant("read"), **answers).lines[0] == "tables: SELECT, INSERT on 1 of 3 → SELECT"
    fix(grant("read"), **answers)
    assert [s for s in statements if "REVOKE" in s] == [
        'shop: REVOKE INSERT ON TABLE "sales"."returns" FROM "readers"'
    ]


def test_regranted_privilege_is_revoked_with_cascade(statements: list[str]) -> None:
    told = SchemaGrant(CASCADE, "readers", "shop", "sales", "read", ["shop_owner"])
    answers = {"grants_in_schemas": TOO_MUCH, "grants_in_schemas_by_others": GIVEN_ON}
    lines = compared(told, **answers).lines
    assert lines[:2] == ("schema: USAGE, CREATE → USAGE", "tables: SELECT, INSERT on 2 of 3 → SELECT")
    assert "reporting also loses INSERT on table sales.orders, which readers granted to it (cascade)" in lines
    fix(told, **answers)
    assert [s for s in statements if "REVOKE" in s] == [
        'shop: REVOKE CREATE ON SCHEMA "sales" FROM "readers" CASCADE',
        'shop: REVOKE INSERT ON ALL TABLES IN SCHEMA "sales" FROM "readers" CASCADE',
    ]


def test_regranted_database_privilege_needs_cascade(statements: list[str]) -> None:
    answers = {
        "database_grants": tuple(("shop", "readers", right) for right in ("CONNECT", "TEMPORARY", "CREATE")),
        "database_grants_by_others": (("database", "", "shop", "reporting", "CREATE", "readers"),),
    }
    found = compared(DatabaseGrant(CONTEXT, "readers", "shop", "connect"), **answers)
    assert found.change is None
    assert found.lines[0].startswith(
        "readers keeps CREATE on database shop, because it granted that privilege to reporting"
    )
    fix(DatabaseGrant(CASCADE, "readers", "shop", "connect"), **answers)
    assert statements == ['postgres: REVOKE CREATE ON DATABASE "shop" FROM "readers" CASCADE']


def test_regranted_membership_needs_cascade(statements: list[str]) -> None:
    answers = {
        "role_attributes": rows("reporting", groups=["pg_monitor", "readers", "writers"]),
        "grantors_of_memberships": (("other", "writers", "reporting"), ("other", "readers", "reporting")),
    }
    found = compared(Membership(CONTEXT, ROLES["reporting"]), **answers)
    assert found.change is None
    assert found.lines[0].startswith(
        "reporting remains a member of writers, because it granted that role to other"
    )
    told = ROLES["reporting"].model_copy(update={"cascade": True})
    fix(Membership(CONTEXT, told), **answers)
    assert statements == ['postgres: REVOKE "writers" FROM "reporting" CASCADE']


def test_a_grantee_of_two_grantors_is_counted_once() -> None:
    """tests/golden/test_roles.py checks this on a real PostgreSQL."""
    fact = grant("read").facts[0]
    assert isinstance(fact, SqlFact)
    assert "count(distinct o.oid)" in fact.query
    fact = Membership(CONTEXT, ROLES["reporting"]).facts[0]
    assert isinstance(fact, SqlFact)
    assert "select distinct g.rolname" in fact.query


def test_access_none_revokes_everything(statements: list[str]) -> None:
    fix(grant("none"), grants_in_schemas=READ)
    assert all(" REVOKE " in statement for statement in statements)
    assert 'shop: REVOKE USAGE ON SCHEMA "sales" FROM "readers"' in statements
    future = [s.partition(" IN SCHEMA ")[2] for s in statements if "DEFAULT PRIVILEGES FOR ROLE" in s]
    assert future == [
        '"sales" REVOKE SELECT ON TABLES FROM "readers"',
        '"sales" REVOKE SELECT ON SEQUENCES FROM "readers"',
    ]


MAKERS = """
cluster: {name: kb}
databases: [{name: shop, owner: shop_owner, schemas: [sales]}]
roles:
  - {name: shop_owner}
  - {name: migrator, member_of: [deployers]}
  - {name: deployers, login: false, member_of: [shop_owner]}
  - {name: importer, grants: [{on: shop.sales, access: create}]}
  - {name: nightly, member_of: [importer]}
  - {name: readers, login: false, grants: [{on: shop.sales, access: read}]}
"""


def test_table_creator_roles_of_a_schema() -> None:
    inventory = context(MAKERS).inventory
    shop = inventory.databases[0]
    always = ["shop_owner", "kb_admin", "deployers", "migrator"]
    assert table_creator_roles(inventory, shop, "public") == always
    assert table_creator_roles(inventory, shop, "sales") == [*always, "importer", "nightly"]


def test_owner_is_granted_access_to_objects_that_others_create(statements: list[str]) -> None:
    wanted = context(MAKERS)
    access = OwnerAccess(wanted, wanted.inventory.databases[0])
    makers = [("deployers", ""), ("migrator", ""), ("kb_admin", "public"), ("kb_admin", "sales")]
    makers += [("importer", "sales"), ("nightly", "sales")]
    kinds = {"tables": "tables", "sequences": "sequences", "schemas": "schema"}
    right = [
        (name, schema, kind, "shop_owner", each)
        for name, schema in makers
        for kind, rights in kinds.items()
        for each in privileges_in_version(rights, MAJOR_VERSIONS[16])
        if not (schema and kind == "schemas")
    ]
    schemas = (("public", "pg_database_owner"), ("sales", "shop_owner"))
    assert compared(access, default_privileges=right, schemas=schemas).change is None
    elsewhere = [row for row in right if row[1] != "public"]
    assert compared(access, default_privileges=elsewhere, schemas=schemas[1:]).change is None, (
        "it was dropped"
    )
    for gone, line, expected in (
        (
            ("importer", "sales", "tables", "shop_owner", "DELETE"),
            "future tables of importer in sales: SELECT, INSERT, UPDATE, TRUNCATE, REFERENCES, TRIGGER → all",
            ['FOR ROLE "importer" IN SCHEMA "sales" GRANT ALL ON TABLES', 'GRANT ALL ON TABLE "sales"."old"'],
        ),
        (
            ("migrator", "", "schemas", "shop_owner", "USAGE"),
            "future schemas of migrator: CREATE → all",
            ['FOR ROLE "migrator" GRANT ALL ON SCHEMAS', 'GRANT ALL ON SCHEMA "tenant"'],
        ),
    ):
        less = [row for row in right if row != gone]
        there = (
            ("tables", "sales", "old", "importer"),
            ("tables", "public", "elsewhere", "importer"),
            ("schema", "", "tenant", "migrator"),
        )
        answers: dict[str, Any] = {
            "default_privileges": less,
            "owners_of_objects": there,
            "schemas": schemas,
        }
        assert compared(access, **answers).lines == (line,)
        fix(access, **answers)
        assert [s.removeprefix("shop: ").removeprefix("ALTER DEFAULT PRIVILEGES ") for s in statements] == [
            f'{each} TO "shop_owner"' for each in expected
        ]
        statements.clear()


# --- together ----------------------------------------------------------------------------------------


def test_stages_are_in_dependency_order() -> None:
    stages = (
        *s05_pgvector.role_password_requirements(CONTEXT),
        *s05_pgvector.role_stages(CONTEXT),
        *s05_pgvector.database_stages(CONTEXT),
    )
    assert [[item.resource.id for item in stage.items] for stage in stages] == [
        ["role password:shop_owner", "role password:reporting"],
        ["role:shop_owner", "role:readers", "role:reporting"],
        ["role:kbpg_metrics"],
        ["membership:shop_owner", "membership:readers", "membership:reporting"],
        ["settings:kb_app"],
        ["database:keybuzz", "database:shop"],
        [
            "grants:everybody in postgres",
            "extension:postgres.pg_stat_statements",
            "grants:everybody in keybuzz",
            "extension:keybuzz.vector",
            "grants:everybody in shop",
            "schema:shop.sales",
            "extension:shop.vector",
            "extension:shop.pg_trgm",
        ],
        [
            "access:kb_app in keybuzz",
            "access:shop_owner in shop",
            "grant:readers on shop",
            "grant:readers on shop.sales",
            "grant:readers on keybuzz",
        ],
        ["unmanaged databases and roles"],
    ]
    assert [stage.requirement for stage in stages] == [True] + [False] * 8


def resources(text: str) -> list[str]:
    """Return the IDs of step 05's resources for an inventory with this text."""
    wanted = context(f"cluster: {{name: kb}}\n{text}")
    return [item.resource.id for stage in s05_pgvector.stages(wanted) for item in stage.items]


def test_entries_for_the_application_role_and_database_extend_the_defaults() -> None:
    plain = resources("")
    more = resources("""
databases: [{name: keybuzz, schemas: [billing], extensions: [vector, pg_trgm]}]
roles: [{name: kb_app, member_of: [pg_monitor], statement_timeout: 5}]
""")
    assert [name for name in plain if name not in more] == []
    assert [name for name in more if name not in plain] == [
        "membership:kb_app",
        "schema:keybuzz.billing",
        "extension:keybuzz.pg_trgm",
    ]
    assert more.count("extension:keybuzz.vector") == more.count("settings:kb_app") == 1
    assert resources("roles: [{name: kb_app, create_databases: true}]\n") == plain


def test_grant_on_the_legacy_application_schema_creates_it() -> None:
    assert "schema:keybuzz.kb_app" not in resources("")
    text = "roles: [{name: readers, login: false, grants: [{on: keybuzz.kb_app, access: read}]}]\n"
    assert "schema:keybuzz.kb_app" in resources(text)


@pytest.mark.parametrize(("said", "word"), [("true", "CREATEDB"), ("false", "NOCREATEDB")])
def test_create_databases_sets_createdb(said: str, word: str, statements: list[str]) -> None:
    wanted = context(f"cluster: {{name: kb}}\nroles: [{{name: kb_app, create_databases: {said}}}]\n")
    role = ManagedRole(wanted, wanted.inventory.roles[0])
    other = said == "false"
    there = has("kb_app", verifier=scram.make_verifier(wanted.credentials.app_password))
    fix(role, roles=there, role_attributes=rows("kb_app", rights=(other, False, False)))
    (statement,) = statements
    assert f" {word} " in statement
    assert "PASSWORD" not in statement
    right = rows("kb_app", rights=(not other, False, False))
    assert compared(role, roles=there, role_attributes=right).change is None


def test_objects_removed_from_the_inventory_are_reported_and_kept() -> None:
    there = tuple((name, "UTF8", True, []) for name in ("postgres", "template1", "keybuzz", "shop", "old"))
    roles = {name: {} for name in ("kb_admin", "kb_app", "replicator", "readers", "pg_monitor", "gone")}
    found = compared(UnmanagedObjects(CONTEXT), databases=there, roles=roles)
    assert found.change is None
    assert [line.split(" is not")[0] for line in found.lines] == ["database old", "role gone"]
    assert compare(Placed(CLUSTER, UnmanagedObjects(CONTEXT)), knowing({}, CLUSTER)).lines == ()


def test_a_missing_role_is_absent() -> None:
    found = compared(ManagedRole(CONTEXT, ROLES["readers"]), roles={}, role_attributes=())
    assert found.change
    assert found.change.have is ABSENT


def test_plan_without_changes_still_shows_notes() -> None:
    there = (("old", "UTF8", True, []),)
    found = compared(UnmanagedObjects(CONTEXT), databases=there, roles={})
    report = Report([ResourceOutcome.from_comparison(ALL_STEPS[5], found, Status.OK)])
    shown = [line.text for line in output.format_plan(report)]
    assert shown[0] == "note: database old is not in the inventory; kbpg neither manages nor drops it"
    assert shown[-1] == "plan: no changes, 1 ok"
    assert plan_to_json(report)["notes"] == [shown[0].removeprefix("note: ")]
