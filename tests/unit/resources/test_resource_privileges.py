"""Privileges of PUBLIC, and session settings of roles and databases."""

import pytest
from tests.fakes.small_cluster import HOSTS, context
from tests.unit.resources.test_resource_sql import LEADER, Statements, compared, fix, statements

from kbpg.common.errors import InventoryError
from kbpg.inventory.load import parse
from kbpg.steps import s05_pgvector
from kbpg.steps.resources.databases import PublicPrivileges
from kbpg.steps.resources.roles import SessionDefaults, role_settings

__all__ = ["statements"]

CONTEXT = context()
TEMPORARY = 'REVOKE TEMPORARY ON DATABASE "keybuzz" FROM PUBLIC'
CREATE = "REVOKE CREATE ON SCHEMA public FROM PUBLIC"
OWNER = "GRANT USAGE, CREATE ON SCHEMA public TO pg_database_owner"


@pytest.mark.parametrize(
    ("answer", "wanted"),
    [
        ((True, True, True), [OWNER, TEMPORARY, CREATE]),
        ((True, False, True), [TEMPORARY]),
        ((False, True, True), [OWNER, CREATE]),
        ((False, False, False), [OWNER]),
    ],
)
def test_public_privileges_are_revoked_and_the_owner_is_granted_its_own(
    answer: tuple[bool, bool, bool], wanted: list[str], statements: Statements
) -> None:
    fix(PublicPrivileges(CONTEXT, "keybuzz"), (answer,))
    assert statements.seen == wanted
    assert statements.where == {(LEADER, "kb_admin", "keybuzz")}


def test_nothing_changes_if_only_the_owner_can_create_tables() -> None:
    assert compared(PublicPrivileges(CONTEXT, "keybuzz"), ((False, False, True),)).change is None


def test_public_privileges_are_checked_in_each_database_and_postgres() -> None:
    wanted = context("databases: [{name: shop}]\n")
    ids = {p.resource.id for stage in s05_pgvector.stages(wanted) for p in stage.items}
    assert {i for i in ids if i.startswith("grants:everybody")} == {
        "grants:everybody in postgres",
        "grants:everybody in keybuzz",
        "grants:everybody in shop",
    }


IDLE = "idle_in_transaction_session_timeout"


def settings(text: str = "", role: str = "kb_app") -> SessionDefaults:
    wanted = context(text)
    return SessionDefaults(wanted, "ROLE", role, role_settings(wanted, role))


def row(entry: str, name: str = "kb_app", kind: str = "ROLE") -> tuple[str, str, str]:
    return (kind, name, entry)


@pytest.mark.parametrize(
    ("entries", "line"),
    [
        (["600s"], None),
        (["10min"], None),
        (["600000"], None),
        ([" 600000 ms "], None),
        (["0"], f"{IDLE}: 0 → 600s"),
        (["1500ms"], f"{IDLE}: 1500ms → 600s"),
        (["soon"], f"{IDLE}: soon → 600s"),
        ([], f"{IDLE}: not set → 600s"),
    ],
)
def test_a_timeout_is_compared_in_any_unit(entries: list[str], line: str | None) -> None:
    rows = tuple(row(f"{IDLE}={text}") for text in entries)
    others = (row(f"{IDLE}=1s", "kb_admin"), row("search_path=a, b=c"), row(f"{IDLE}=2s", kind="DATABASE"))
    ten_minutes = settings("postgresql: {app_idle_in_transaction_timeout: 10min}\n")
    assert compared(ten_minutes, (*rows, *others)).lines == ((line,) if line else ())


def test_only_the_differing_timeout_is_set(statements: Statements) -> None:
    fix(settings("postgresql: {app_statement_timeout: 30s}\n"), (row(f"{IDLE}=0s"),))
    assert statements.seen == ['ALTER ROLE "kb_app" SET "statement_timeout" TO \'30s\'']
    assert statements.where == {(LEADER, "kb_admin", "postgres")}


@pytest.mark.parametrize("text", ["", "postgresql: {app_idle_in_transaction_timeout: 0}\n"])
def test_zero_timeout_is_the_default_and_is_set_explicitly(statements: Statements, text: str) -> None:
    fix(settings(text), ())
    assert statements.seen == [f'ALTER ROLE "kb_app" SET "{IDLE}" TO \'0s\'']


@pytest.mark.parametrize(("text", "seconds"), [("90", 90), ("10min", 600), ("1h", 3600), ("null", None)])
def test_timeouts_are_parsed_as_durations(text: str, seconds: int | None) -> None:
    found = parse(f"cluster: {{name: kb}}\npostgresql: {{app_statement_timeout: {text}}}\n{HOSTS}", "i.yaml")
    assert found.postgresql.app_statement_timeout == seconds


ROLES = """
postgresql: {app_idle_in_transaction_timeout: null}
roles:
  - {name: reporting, statement_timeout: 5min, idle_in_transaction_timeout: 60}
  - {name: batch, statement_timeout: 0, settings: {work_mem: 64M}}
  - {name: plain}
  - {name: everybody, login: false}
databases:
  - {name: keybuzz, settings: {search_path: [billing, public]}}
  - {name: shop}
"""


def test_settings_are_managed_only_where_the_inventory_has_some() -> None:
    found = {
        stage.title: [p.resource.id for p in stage.items] for stage in s05_pgvector.stages(context(ROLES))
    }
    assert found["role settings"] == ["settings:reporting", "settings:batch"]
    assert found["database settings"] == ["settings:database keybuzz"]
    titles = list(found)
    assert titles.index("roles") < titles.index("role settings")
    assert titles.index("databases") < titles.index("database settings")


def test_a_setting_that_the_inventory_does_not_name_is_left_alone() -> None:
    rows = (row("statement_timeout=0", "batch"), row(f"{IDLE}=5s", "batch"), row("work_mem=64MB", "batch"))
    assert compared(settings(ROLES, "batch"), rows).change is None


@pytest.mark.parametrize("key", ["statement_timeout", "idle_in_transaction_timeout"])
def test_timeout_for_a_nologin_role_is_refused(key: str) -> None:
    with pytest.raises(InventoryError) as caught:
        parse(f"cluster: {{name: kb}}\nroles: [{{name: group, login: false, {key}: 5}}]\n{HOSTS}", "i.yaml")
    assert f'roles[0].{key}: "group" cannot log in: set login: true, or remove this timeout' in "\n".join(
        caught.value.lines()
    )


@pytest.mark.parametrize(
    ("written", "stored", "statement"),
    [
        ("hnsw.ef_search: 100", "100", 'SET "hnsw"."ef_search" TO \'100\''),
        ("hnsw.iterative_scan: off", "off", 'SET "hnsw"."iterative_scan" TO \'off\''),
        ("work_mem: 64M", "65536kB", "SET \"work_mem\" TO '64MB'"),
        ("enable_seqscan: no", "off", "SET \"enable_seqscan\" TO 'no'"),
        ("jit: false", "off", "SET \"jit\" TO 'false'"),
        ("random_page_cost: 1.50", "1.5", "SET \"random_page_cost\" TO '1.5'"),
        ("TimeZone: Europe/Kiev", "Europe/Kiev", "SET \"timezone\" TO 'Europe/Kiev'"),
        ("app.size: 16M", "16M", 'SET "app"."size" TO \'16M\''),
        ('app.it: "it\'s \\\\ 1"', "it's \\ 1", "SET \"app\".\"it\" TO  E'it''s \\\\ 1'"),
        ("search_path: 'Sales, public'", "sales, public", "SET \"search_path\" TO 'sales', 'public'"),
        ("search_path: [Sales, $user]", '"Sales", "$user"', "SET \"search_path\" TO 'Sales', '$user'"),
        ('search_path: \'"$user" , "a,""b"\'', '"$user", "a,""b"', "SET \"search_path\" TO '$user', 'a,\"b'"),
        ("search_path: ''", '""', "SET \"search_path\" TO ''"),
        ("work_mem: null", None, 'RESET "work_mem"'),
    ],
)
def test_setting_is_quoted_correctly_and_matches_its_stored_form(
    written: str, stored: str | None, statement: str, statements: Statements
) -> None:
    none = "postgresql: {app_idle_in_transaction_timeout: null}\n"
    resource = settings(f"{none}roles: [{{name: kb_app, settings: {{{written}}}}}]\n")
    name = written.partition(":")[0]
    right = () if stored is None else (row(f"{name}={stored}"),)
    assert compared(resource, right).change is None
    fix(resource, (row(f"{name}=something else"),))
    assert statements.seen[-1] == f'ALTER ROLE "kb_app" {statement}'
    assert ("LOAD 'vector'" in statements.seen) is name.startswith("hnsw.")


def test_a_database_has_settings_too(statements: Statements) -> None:
    wanted = context(ROLES)
    resource = SessionDefaults(wanted, "DATABASE", "keybuzz", wanted.inventory.application_database.settings)
    fix(resource, (row("search_path=public", "keybuzz", "DATABASE"),))
    assert statements.seen == ["ALTER DATABASE \"keybuzz\" SET \"search_path\" TO 'billing', 'public'"]
