"""Roles that act as another, and the database that belongs to a role."""

import pytest
from tests.fakes.small_cluster import context

from kbpg.common.errors import InventoryError
from kbpg.inventory.access_rules import database_of_role
from kbpg.steps.resources.roles import role_settings

SHOP = "databases: [{name: shop, owner: shop}, {name: logs}]\n"
SECOND = "name: second, member_of: [shop], settings: {role: shop}"


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (
            "roles: [{name: a, settings: {role: kb_app}}]",
            'a is not a member of "kb_app": add it to member_of',
        ),
        ("roles: [{name: a, settings: {ROLE: kb_admin}}]", 'a is not a member of "kb_admin"'),
        ("roles: [{name: a, settings: {role: [b, c]}}]", "a is not a member of"),
        (
            "roles: [{name: a}, {name: kb_app, member_of: [a], settings: {role: a}}]",
            "only an additional role",
        ),
        ("databases: [{name: shop, settings: {role: kb_app}}]", "only an additional role"),
        (
            f"{SHOP}roles: [{{name: shop, access: {{databases: [shop]}}}}, {{{SECOND}}}]",
            "the access rule of shop does not apply to second: give it one too",
        ),
    ],
)
def test_a_role_setting_is_refused(text, problem):
    with pytest.raises(InventoryError) as caught:
        context(f"{text}\n")
    assert problem in str(caught.value)


def test_both_roles_may_have_an_access_rule():
    rule = "access: {databases: [shop]}"
    inventory = context(f"{SHOP}roles: [{{name: shop, {rule}}}, {{{SECOND}, {rule}}}]\n").inventory
    assert inventory.roles[1].acts_as == "shop"


def test_the_applications_timeouts_apply_unless_the_role_has_its_own():
    found = context(
        "postgresql: {app_statement_timeout: 5, app_idle_in_transaction_timeout: 6}\n"
        "roles: [{name: b, member_of: [kb_app], statement_timeout: 0, settings: {role: kb_app}}]\n"
    )
    assert role_settings(found, "b") == {
        "idle_in_transaction_session_timeout": "6s",
        "statement_timeout": "0s",
        "role": "kb_app",
    }


@pytest.mark.parametrize(
    ("entry", "database"),
    [
        ("member_of: [shop]", "shop"),
        ("member_of: [kb_app]", "keybuzz"),
        ("member_of: [kb_app], access: {databases: [shop, logs]}", "logs"),
        ("grants: [{on: keybuzz, access: none}, {on: logs.public, access: read}]", "logs"),
        ("member_of: [pg_monitor]", "keybuzz"),
        ("access: {databases: [logs]}", "logs"),
    ],
)
def test_the_database_of_a_role(entry, database):
    inventory = context(f"{SHOP}roles: [{{name: shop}}, {{name: a, {entry}}}]\n").inventory
    assert database_of_role(inventory, "a") == database
    assert database_of_role(inventory, "shop") == "shop"
