"""Reading the hosts' copies of a state file."""

import subprocess

import pytest
from tests.fakes.small_cluster import context, knowing

from kbpg.common.errors import Refused
from kbpg.services.consensus_record import ConsensusRecord, find_record
from kbpg.services.files import FileState
from kbpg.services.state_file import CONSENSUS_STATE, DamagedState, newest_of

HOSTS = ("db-1", "db-2", "db-3")


def facts_with(*texts):
    key = CONSENSUS_STATE.fact(context()).key
    files = [None if text is None else FileState("0:0", 0o600, "", text) for text in texts]
    return knowing({host: {key: file} for host, file in zip(HOSTS, files, strict=False)}, "cluster")


def test_an_unresponsive_host_is_not_one_without_the_file():
    copies = CONSENSUS_STATE.copies(context(), facts_with("7", None), HOSTS, int)
    assert copies == {"db-1": 7, "db-2": None}


def test_damage_is_refused_and_never_read_as_absence():
    facts = facts_with("", "7", "x")
    with pytest.raises(DamagedState, match=r"db-1, db-3: \S+ is damaged") as refusal:
        CONSENSUS_STATE.copies(context(), facts, HOSTS, int)
    assert refusal.value.intact == {"db-2": 7}


def test_the_first_of_the_newest_copies_wins():
    first = ConsensusRecord("etcd", serial=2)
    assert newest_of([None, ConsensusRecord("raft"), first, ConsensusRecord("raft", serial=2)]) is first
    assert newest_of([None]) is None


@pytest.mark.parametrize("text", ["", "[]", "null", "{}", '{"store": "other", "serial": 9}'])
def test_a_damaged_consensus_record_does_not_stop_a_command(text):
    intact = ConsensusRecord("etcd", "raft", 1)
    assert find_record(context(), facts_with(text, intact.to_text())) == intact


@pytest.mark.external
def test_without_an_intact_consensus_record_the_store_is_not_guessed():
    with pytest.raises(Refused, match="is damaged") as refusal:
        find_record(context(), facts_with("", None, "x"))
    written = subprocess.check_output(["sh", "-c", f"ssh() {{ cat; }}; {refusal.value.hint}"], text=True)
    assert find_record(context(), facts_with(written, None, "x")).store == context().inventory.consensus
