"""PgBouncer's userlist.txt, as PostgreSQL's roles and the inventory change."""

import dataclasses
from pathlib import Path
from typing import Any

import pytest
from tests.fakes.fake_docker import listed
from tests.fakes.shell_answers import answers_of
from tests.fakes.small_cluster import DATABASES, context

from kbpg.common.errors import NotConverged
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactStore, NotKnown
from kbpg.engine.model import ABSENT, Change
from kbpg.services.files import FileState, content_digest
from kbpg.services.patroni import NodeFact, NodeStatus
from kbpg.services.sql_facts import RolesFact
from kbpg.steps.resources.userlist import (
    UNMATCHABLE_VERIFIER,
    AuthUserEntry,
    Userlist,
    UserlistFact,
    UserlistVerifiers,
)

PROXY = "px-1"
OWN = b'"pgbouncer_auth" "five-pgbouncer-password"\n'
PLAIN = {"login": True, "superuser": False, "replication": False, "valid": True}


def role(name: str, **more: Any) -> dict[str, Any]:
    return {**PLAIN, "verifier": f"SCRAM-SHA-256$4096:{name}", **more}


ROLES = {
    "kb_admin": role("kb_admin", superuser=True, replication=True),
    "kb_app": role("kb_app"),
    "shop": role("shop"),
    "pgbouncer_auth": role("pgbouncer_auth"),
    "by_hand": role("by_hand"),
}


def known(wanted: Context, roles: dict[str, Any] | None = None, content: bytes | None = None) -> Facts:
    """Return facts in which the primary db-1 has `roles` (None: there is no primary), and the proxy has the file."""
    knowledge = FactStore()
    for host in DATABASES:
        status = NodeStatus("running", "replica", 1, "4.1.5", "7", False, False, True, (), "kb", host)
        leads = (
            dataclasses.replace(status, role="primary") if roles is not None and host == "db-1" else status
        )
        knowledge.put(host, {NodeFact(wanted.inventory.ports.patroni).key: leads})
        knowledge.put(host, {RolesFact(wanted.superuser_login()).key: roles or {}})
    file = AuthUserEntry(wanted)
    found = state = None
    if content is not None:
        found = listed(content)
        state = FileState("999:999", 0o600, content_digest(content, secret=True), None)
    knowledge.put(PROXY, {file.listed.key: found, file.facts[0].key: state})
    return Facts(knowledge, PROXY)


def written(wanted: Context, roles: dict[str, Any], before: bytes | None = None) -> dict[str, str]:
    """Return the file's entries by role, without PgBouncer's own."""
    content = UserlistVerifiers(wanted).desired_content(known(wanted, roles, before))
    assert content.startswith(OWN)
    lines = content.removeprefix(OWN).decode().splitlines()
    return {line.split('"')[1]: line.split('"')[3] for line in lines}


def test_managed_login_roles_are_listed_with_postgresqls_verifier() -> None:
    wanted = context(
        "roles: [{name: shop}, {name: group, login: false}]\npgbouncer: {superuser_access: true}\n"
    )
    assert written(wanted, ROLES) == {
        name: ROLES[name]["verifier"] for name in ("kb_admin", "kb_app", "shop")
    }


def test_userlist_has_only_the_auth_user_before_roles_exist() -> None:
    assert written(context(), {}) == {}
    assert AuthUserEntry(context()).desired_content(known(context())) == OWN


def test_superuser_is_omitted_without_superuser_access() -> None:
    assert written(context("pgbouncer: {superuser_access: false}\n"), ROLES).keys() == {"kb_app"}


@pytest.mark.parametrize(
    "change",
    [
        {"login": False},
        {"valid": False},
        {"superuser": True},
        {"replication": True},
        {"verifier": None},
        {"verifier": "md5" + "0" * 32},
    ],
    ids=str,
)
def test_ineligible_role_is_omitted_or_gets_an_unmatchable_verifier(change: dict[str, Any]) -> None:
    roles = {**ROLES, "kb_app": role("kb_app", **change)}
    assert "kb_app" not in written(context(), roles)
    before = OWN + b'"kb_app" "SCRAM-SHA-256$before"\n'
    assert written(context(), roles, before)["kb_app"] == UNMATCHABLE_VERIFIER


def test_role_removed_from_the_inventory_keeps_postgresqls_verifier() -> None:
    """PgBouncer would otherwise reject it until it restarts."""
    before = OWN + b'"gone" "SCRAM-SHA-256$1"\n"shop" "SCRAM-SHA-256$2"\n'
    found = written(context(), ROLES, before)
    assert (found["shop"], found["gone"]) == (ROLES["shop"]["verifier"], UNMATCHABLE_VERIFIER)


def test_each_step_compares_its_own_part() -> None:
    wanted = context()
    whole = AuthUserEntry(wanted).desired_content(known(wanted, ROLES))

    def differ(content: bytes | None) -> list[bool]:
        facts = known(wanted, ROLES, content)
        return [
            each.have(facts) != each.want(facts)
            for each in (AuthUserEntry(wanted), UserlistVerifiers(wanted))
        ]

    assert differ(whole) == [False, False]
    assert differ(OWN) == [False, True]
    assert differ(whole.replace(b"five", b"four")) == [True, False]
    assert differ(whole.replace(b"4096:kb_app", b"4096:other")) == [False, True]
    assert differ(None) == [True, False]  # step 04 makes the file
    assert AuthUserEntry(wanted).have(known(wanted, ROLES)) is ABSENT


def test_no_entry_is_removed_without_a_primary() -> None:
    wanted = context()
    facts = known(wanted, None, OWN + b'"kb_app" "SCRAM-SHA-256$1"\n')
    assert AuthUserEntry(wanted).have(facts) == AuthUserEntry(wanted).want(facts)
    with pytest.raises(NotKnown, match="there is no primary"):
        UserlistVerifiers(wanted).have(facts)

    class Runtime:
        def __init__(self) -> None:
            self.facts = facts

    with pytest.raises(NotConverged, match="there is no primary"):
        AuthUserEntry(wanted).fix(Runtime(), Change(ABSENT, {}))  # type: ignore[arg-type]


@pytest.mark.external
def test_userlist_fact_returns_only_names_and_digests(tmp_path: Path) -> None:
    path = tmp_path / "user list.txt"
    fact = UserlistFact(str(path))

    def found() -> Userlist | None:
        return fact.parse(answers_of([fact])[fact.key])

    assert found() is None
    others = f'"shop" "SCRAM-SHA-256$4096:x"\n"odd ""name""" "{UNMATCHABLE_VERIFIER}"\n'.encode()
    path.write_bytes(OWN + others)
    assert found() == Userlist(
        content_digest(OWN, secret=True), content_digest(others, secret=True), ("shop", 'odd "name"')
    )
    path.write_bytes(OWN)
    assert found() == Userlist(content_digest(OWN, secret=True), content_digest(b"", secret=True), ())
    assert "SCRAM" not in answers_of([fact])[fact.key].stdout


@pytest.mark.external
@pytest.mark.parametrize(
    "content",
    [
        "",
        '"auth" "no line end"',
        '"auth" "password"\n',
        '"auth" "password"\n"app" "SCRAM-SHA-256$4096:a$b:c"\n; comment\n\n"a ""b"" ü" "x"\n"last" ""',
    ],
)
def test_fake_hosts_list_the_file_as_the_real_script_does(tmp_path: Path, content: str) -> None:
    path = tmp_path / "userlist.txt"
    path.write_bytes(content.encode())
    fact = UserlistFact(str(path))
    assert fact.parse(answers_of([fact])[fact.key]) == listed(content.encode())
