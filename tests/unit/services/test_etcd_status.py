"""What etcd's responses mean for the quorum, and which consensus store a cluster is found to use."""

from dataclasses import replace
from unittest.mock import Mock

import pytest
from tests.fakes.small_cluster import context

from kbpg.engine.facts import Facts, FactStore
from kbpg.services.consensus import Etcd
from kbpg.services.consensus_record import (
    ConsensusRecord,
    is_migration_due,
    record_facts,
    with_installed_store,
    with_store,
)
from kbpg.services.etcd import BEHIND, EtcdError, EtcdMember, parse_status
from kbpg.services.files import FileState

CONTEXT = context()
MEMBERS = [EtcdMember(str(id_), f"192.0.2.{id_}:2380", learner=id_ == 13) for id_ in (10, 11, 12, 13)]
STATUS = {"header": {"member_id": "10"}, "leader": "11", "raftTerm": "3", "raftIndex": "70"}


def test_a_follower_counts_its_voting_partners():
    found = parse_status(STATUS, MEMBERS)
    assert (found.state, found.leader, found.has_quorum) == ("follower", "192.0.2.11:2380", True)
    assert list(found.partners) == ["192.0.2.11:2380", "192.0.2.12:2380"]


@pytest.mark.parametrize("more", [{"leader": None}, {"isLearner": True}])
def test_a_learner_or_a_member_without_a_leader_has_no_quorum(more):
    assert not parse_status(STATUS | more, MEMBERS).has_quorum


def test_only_alarms_are_taken_from_the_errors():
    errors = ["etcdserver: no leader", "memberID:10 alarm:NOSPACE ", "memberID:11 alarm:NOSPACE "]
    assert parse_status(STATUS | {"errors": errors}, MEMBERS).alarms == ("NOSPACE",)


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        ({"kvs": []}, (True, "")),
        (TimeoutError(), (None, BEHIND)),
        (EtcdError("etcdserver: request timed out"), (None, BEHIND)),
        (EtcdError("etcdserver: authentication failed, invalid user ID or password"), (None, "")),
        (EtcdError("etcdserver: leader changed"), (None, "")),
    ],
)
def test_a_member_is_behind_if_a_linearizable_read_times_out(response, expected):
    client = Mock(query=Mock(side_effect=[response]))
    found = Etcd(CONTEXT).status_fact()._read_key(client, parse_status(STATUS, MEMBERS))
    assert (found.has_keys, found.log_failure) == expected
    assert "serializable" not in client.query.call_args.args[1]


@pytest.mark.parametrize(
    ("wanted", "installed", "records", "expected"),
    [
        ("etcd", False, [], ("etcd", None)),
        ("etcd", True, [], ("raft", "etcd")),
        ("raft", True, [], ("raft", None)),
        ("raft", True, [ConsensusRecord("etcd")], ("etcd", "raft")),
        ("raft", True, [ConsensusRecord("raft", leaving="etcd", serial=1)], ("raft", "raft")),
        (
            "etcd",
            True,
            [ConsensusRecord("raft", leaving="etcd", serial=1), ConsensusRecord("etcd", serial=2)],
            ("etcd", None),
        ),
    ],
)
def test_the_newest_record_names_the_store_in_use(wanted, installed, records, expected):
    store, (record, ownership) = FactStore(), record_facts(CONTEXT)
    file = FileState(owner="0:0", mode=0o600, digest="", text="{}")
    for name, each in zip(CONTEXT.db_names, records, strict=False):
        store.put(name, {record.key: replace(file, text=each.to_text())})
    store.put(CONTEXT.db_names[0], {ownership.key: file if installed else None})
    found = with_installed_store(
        replace(CONTEXT, inventory=with_store(CONTEXT, wanted).inventory), Facts(store, "cluster")
    )
    due = found.declared.consensus if is_migration_due(found, Facts(store, "cluster")) else None
    assert (found.inventory.consensus, due) == expected
