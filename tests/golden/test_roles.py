"""The inventory's roles and grants on a real PostgreSQL."""

import pytest
from tests.golden.real_cluster import cluster, server

__all__ = ["cluster", "server"]

pytestmark = pytest.mark.docker

INVENTORY = """
databases: [{name: shop, owner: shop_owner, schemas: [sales]}]
roles:
  - {name: shop_owner}
  - {name: readers, login: false, grants: [{on: shop.sales, access: read}]}
  - {name: reporting, member_of: [readers], statement_timeout: 1min}
  - {name: writer, cascade: false, grants: [{on: shop.sales, access: write}]}
"""


@pytest.fixture
def shop(cluster):
    cluster.apply(INVENTORY)
    cluster.execute("create table sales.orders (id serial)", "shop_owner", "shop")
    return cluster


def test_roles_have_exactly_the_configured_privileges(shop):
    insert = "insert into sales.orders default values"
    shop.execute(insert, "writer", "shop")
    assert shop.execute("table sales.orders", "reporting", "shop") == [(1,)]
    for statement, role, database in (
        (insert, "reporting", "shop"),
        ("create table sales.mine ()", "reporting", "shop"),
        ("truncate sales.orders", "writer", "shop"),
        ("select 1", "writer", "keybuzz"),
        ("select 1", "kb_app", "shop"),
    ):
        assert "permission denied" in shop.refusal(statement, role, database), (statement, role)
    assert shop.apply(INVENTORY) == {}


def test_manual_changes_are_reverted_except_for_settings_that_the_inventory_omits(shop):
    changes = """
        alter role reporting createdb connection limit 1
        alter role reporting set statement_timeout = 0
        alter role writer set statement_timeout = '7min'
        revoke readers from reporting
        revoke select on sales.orders from readers
    """
    shop.execute(changes, database="shop")
    assert shop.apply(INVENTORY).keys() == {
        "role:reporting",
        "settings:reporting",
        "membership:reporting",
        "grant:readers on shop.sales",
    }
    assert shop.execute("table sales.orders\nshow statement_timeout", "reporting", "shop") == [("1min",)]
    assert shop.execute("show statement_timeout", "writer", "shop") == [("7min",)]


def test_duplicate_grants_are_not_drift_and_extra_grants_are_revoked(shop):
    duplicates = """
        grant readers to kb_app with admin option
        grant usage on schema sales to kb_app with grant option
        grant select, delete on sales.orders to kb_app with grant option
        set role kb_app
        grant usage on schema sales to readers
        grant select on sales.orders to readers
        grant readers to reporting
    """
    shop.execute(duplicates, database="shop")
    assert shop.apply(INVENTORY) == {}
    shop.execute(
        "set role kb_app\ngrant delete on sales.orders to readers\ngrant readers to writer", database="shop"
    )
    assert shop.apply(INVENTORY).keys() == {"grant:readers on shop.sales", "membership:writer"}


def test_privilege_that_was_passed_on_is_revoked_only_with_cascade(shop):
    shop.execute("grant truncate on sales.orders to writer with grant option", database="shop")
    shop.execute("grant truncate on sales.orders to reporting", "writer", "shop")
    shop.apply(INVENTORY)
    shop.execute("truncate sales.orders", "reporting", "shop")
    shop.apply(INVENTORY.replace("cascade: false", "cascade: true"))
    assert "permission denied" in shop.refusal("truncate sales.orders", "reporting", "shop")
