"""The findings for etcd, and that those for Raft are not reported with it."""

from dataclasses import replace

import pytest
from tests.worlds.small_cluster import context

from kbpg.engine.facts import Facts, FactStore, NotKnown
from kbpg.health.checks import etcd, raft
from kbpg.health.diagnose import run_checks
from kbpg.health.snapshot import Snapshot
from kbpg.services.consensus import member_addresses, member_status_fact
from kbpg.services.consensus_record import with_store
from kbpg.services.quorum import ConsensusMember

CONTEXT = with_store(context(), "etcd")
ADDRESSES = member_addresses(CONTEXT)
FIRST, SECOND, THIRD = ADDRESSES


def member(name, *, lost=(), more=(), **fields):
    partners = {address: other not in lost for other, address in ADDRESSES.items() if other != name}
    status = ConsensusMember(ADDRESSES[FIRST], True, 1, 1, 0, partners | dict.fromkeys(more, False))
    return replace(status, address=ADDRESSES[name], **fields)


def findings(members, cluster=CONTEXT):
    store = FactStore()
    for name in ADDRESSES:
        store.put(name, {member_status_fact(cluster).key: members.get(name) or member(name)})
    snapshot = Snapshot(cluster, Facts(store, "cluster"), [])
    found = run_checks(snapshot, (*raft.CHECKS, *etcd.MIGRATION_CHECKS, *etcd.CHECKS)).findings
    return {(each.id, each.host) for each in found}


DOWN = NotKnown("connection refused")
ALONE = member(FIRST, lost=(SECOND, THIRD), has_quorum=False)


@pytest.mark.parametrize(
    ("members", "expected"),
    [
        ({}, set()),
        ({FIRST: member(FIRST, lost=(THIRD,)), THIRD: DOWN}, {("etcd-down", THIRD)}),
        ({FIRST: member(FIRST, lost=(THIRD,))}, {("etcd-unreachable", THIRD)}),
        ({FIRST: member(FIRST, more=("192.0.2.99:2380",))}, {("etcd-ghost", "cluster")}),
        ({SECOND: member(SECOND, alarms=("NOSPACE",))}, {("etcd-alarm", "cluster")}),
        (
            {FIRST: ALONE, SECOND: DOWN, THIRD: DOWN},
            {("etcd-no-quorum", "cluster"), ("etcd-down", SECOND), ("etcd-down", THIRD)},
        ),
    ],
)
def test_findings(members, expected):
    assert findings(members) == expected


def test_a_due_migration_is_reported():
    assert findings({}, replace(CONTEXT, next_consensus="raft")) == {("consensus-migration", "cluster")}
