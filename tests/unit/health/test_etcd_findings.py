"""The findings for etcd, and that those for Raft are not reported with it."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.fakes.small_cluster import context

from kbpg.cluster.switchover import switchover
from kbpg.common.errors import Refused
from kbpg.credentials.external_services import ExternalCertificates
from kbpg.engine.facts import Facts, FactStore, NotKnown
from kbpg.health.checks import etcd, raft
from kbpg.health.diagnose import run_checks
from kbpg.health.finding import Action
from kbpg.health.snapshot import Snapshot
from kbpg.services.consensus import member_addresses, member_status_fact
from kbpg.services.quorum import ConsensusMember

CONTEXT = context("consensus: etcd\n")
ADDRESSES = member_addresses(CONTEXT)
FIRST, SECOND, THIRD = ADDRESSES
NOW = datetime(2030, 1, 1, tzinfo=UTC)


def member(name, *, lost=(), more=(), **fields):
    partners = {address: other not in lost for other, address in ADDRESSES.items() if other != name}
    status = ConsensusMember(ADDRESSES[FIRST], True, 1, 1, 0, partners | dict.fromkeys(more, False))
    return replace(status, address=ADDRESSES[name], **fields)


def facts_of(members, cluster):
    store = FactStore()
    for name in ADDRESSES:
        store.put(name, {member_status_fact(cluster).key: members.get(name) or member(name)})
    return Facts(store, "cluster")


def run_store_checks(members, cluster=CONTEXT):
    snapshot = Snapshot(cluster, facts_of(members, cluster), [], taken=NOW.timestamp())
    return run_checks(
        snapshot, (*raft.CHECKS, *etcd.MIGRATION_CHECKS, *etcd.CHECKS, etcd.LOG_CHECK, *etcd.EXTERNAL_CHECKS)
    ).findings


def findings(members, cluster=CONTEXT):
    return {(each.id, each.host) for each in run_store_checks(members, cluster)}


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
        ({SECOND: member(SECOND, log_failure="behind")}, {("consensus-log-failing", SECOND)}),
        (
            {FIRST: ALONE, SECOND: DOWN, THIRD: DOWN},
            {("etcd-no-quorum", "cluster"), ("etcd-down", SECOND), ("etcd-down", THIRD)},
        ),
    ],
)
def test_findings(members, expected):
    assert findings(members) == expected


@pytest.mark.parametrize(
    ("alarms", "action"),
    [(("NOSPACE",), Action.RECLAIM_ETCD_SPACE), (("CORRUPT",), None), (("CORRUPT", "NOSPACE"), None)],
)
def test_only_a_lack_of_space_is_repaired(alarms, action):
    (finding,) = run_store_checks({SECOND: member(SECOND, alarms=alarms)})
    assert (finding.repair and finding.repair.action) == action


def runtime_with(members):
    return SimpleNamespace(context=CONTEXT, refresh_facts=lambda _: facts_of(members, CONTEXT))


def test_a_switchover_is_refused_during_an_alarm():
    with pytest.raises(Refused, match="cannot switch over: etcd has raised the alarm NOSPACE") as refusal:
        switchover(runtime_with({SECOND: member(SECOND, alarms=("NOSPACE",))}), leaving=FIRST)
    assert refusal.value.hint == "kbpg diagnose repair"


@pytest.mark.parametrize("alarms", [(), ("NOSPACE",)])
def test_an_alarm_forbids_the_restart_of_a_node(alarms):
    facts = facts_of({SECOND: member(SECOND, alarms=alarms)}, CONTEXT)
    blockers = Snapshot(CONTEXT, facts, [], taken=NOW.timestamp()).health.restart_blockers(SECOND)
    assert any("has raised the alarm" in each.title for each in blockers) == bool(alarms)


def test_a_due_migration_is_reported():
    assert findings(
        {}, replace(CONTEXT, _declared=CONTEXT.inventory.model_copy(update={"consensus": "raft"}))
    ) == {("consensus-migration", "cluster")}


EXTERNAL = context("consensus: external-etcd\nexternal_etcd: {endpoints: 'http://e1, http://e2'}\n")


def client(*errors):
    endpoints = dict(zip(("e1:2379", "e2:2379"), errors, strict=True))
    return ConsensusMember(None, "" in errors, 1, 1, 0, {}, endpoints=endpoints)


USABLE, CUT_OFF = dict.fromkeys(ADDRESSES, client("", "")), client("timed out", "timed out")


@pytest.mark.parametrize(
    ("views", "expected"),
    [
        ({}, set()),
        ({THIRD: client("", "timed out")}, {("external-etcd-endpoint", "cluster")}),
        ({THIRD: NotKnown("timed out")}, {("external-etcd-unusable", THIRD)}),
        ({THIRD: CUT_OFF}, {("external-etcd-unusable", THIRD)}),
        (dict.fromkeys(ADDRESSES, CUT_OFF), {("external-etcd-unusable", "cluster")}),
    ],
)
def test_findings_for_an_external_etcd(views, expected):
    assert findings(USABLE | views, EXTERNAL) == expected


@pytest.mark.parametrize(("days", "reported"), [(-1, True), (29, True), (31, False)])
def test_a_certificate_for_an_external_etcd_is_reported_a_month_before_it_expires(days, reported):
    files = ExternalCertificates(b"", None, ((Path("ca.pem"), NOW + timedelta(days=days)),))
    found = findings(USABLE, replace(EXTERNAL, etcd_certificates=files))
    assert found == ({("external-etcd-certificate", "cluster")} if reported else set())
