"""Marking and locking roles, against a real PostgreSQL."""

from types import SimpleNamespace

import psycopg
from tests.contract.postgresql import servers  # noqa: F401 (a fixture)
from tests.fakes.small_cluster import context, knowing

from kbpg.steps.resources.locked_roles import LockedRoles, RuleMarkers


def converge(resource, session):
    def read():
        node = resource._node.parse(200, {"state": "running", "role": "primary"})
        rows = session.execute(resource._fact.query).fetchall()
        return knowing({"db-1": {resource._node.key: node, resource._fact.key: rows}}, "cluster")

    assert resource.have(read()) != resource.want(read())
    resource.execute = lambda runtime, *statements: [session.execute(each) for each in statements]
    resource.fix(SimpleNamespace(facts=read()), None)
    assert resource.have(read()) == resource.want(read())


def test_a_role_cannot_shed_its_marker(servers):  # noqa: F811
    ruled = "{name: ann, access: cert}, {name: bob, access: cert}"
    with psycopg.connect(
        host=str(servers.living), user="admin", dbname="postgres", autocommit=True
    ) as session:
        session.execute("create user ann; create user bob; create user by_hand")
        converge(RuleMarkers(context(f"roles: [{ruled}]\n")), session)
        converge(RuleMarkers(context("roles: [{name: bob}]\n")), session)
        session.execute("set role ann; alter role ann reset all; reset role")
        converge(LockedRoles(context()), session)
        users = session.execute("select usename from pg_user order by 1").fetchall()
    assert users == [("admin",), ("bob",), ("by_hand",)]
