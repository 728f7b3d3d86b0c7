"""Patroni's Raft store with kbpg's extensions, on three members whose disks can hang."""

import errno
import gc
import itertools
import random
import threading
import time
from concurrent.futures import Future
from pathlib import Path
from unittest.mock import Mock

import pytest
from patroni.dcs.raft import KVStoreTTL, RaftError
from pysyncobj import SyncObj, journal, serializer, syncobj
from pysyncobj.utility import TcpUtility
from tests.fakes.ports import reserved_port

from kbpg.on_host.node import raft_log
from kbpg.on_host.node.adapter import leases, raft
from kbpg.services.raft import _parse_status

LOCK = {"ttl": 8, "handle_raft_error": False, "prevValue": "holder"}


def until(condition):
    deadline = time.monotonic() + 60
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    return result


class Members:
    def __init__(self, directory, count):
        self.directory = directory
        self.addresses = [f"127.0.0.1:{reserved_port()}" for _ in range(count)]
        self.disks = {address: threading.Event() for address in self.addresses}
        self.stores = {}
        self.recover_disks()

    def start(self, *addresses):
        for address in addresses or self.addresses:
            partners = [each for each in self.addresses if each != address]
            settings = {"self_addr": address, "partner_addrs": partners, "data_dir": str(self.directory)}
            self.stores[address] = KVStoreTTL(
                None, None, None, retry_timeout=3, password="secret", **settings
            )
            self.stores[address].startAutoTick()

    def stop(self, address):
        self.stores.pop(address).destroy()

    def wait_for_disk(self, path):
        self.disks[Path(path).name.split(".journal")[0].split(".dump")[0]].wait()

    def hang_disks(self, addresses):
        for address in addresses:
            self.disks[address].clear()

    def recover_disks(self):
        for disk in self.disks.values():
            disk.set()

    def leader_first(self):
        until(lambda: self.stores[self.addresses[0]].set("ready", "yes"))
        return sorted(self.stores, key=lambda address: not self.stores[address]._isLeader())


@pytest.fixture
def members(tmp_path, monkeypatch, request):
    result = Members(tmp_path, getattr(request, "param", 3))
    for hook in (*raft.HOOKS, *leases.HOOKS):  # so that they are restored
        monkeypatch.setattr(hook.owner, hook.attribute, hook.original)
    monkeypatch.setattr(journal, "FileJournal", journal.FileJournal)
    monkeypatch.setattr(serializer, "atomicReplace", serializer.atomicReplace)
    raft.install()
    monkeypatch.setattr(leases, "EXTEND_TIMEOUT", 10)  # the members share one interpreter
    leases.HOOKS.install()

    def on_disk(write):
        return lambda path, *more, **options: (result.wait_for_disk(path), write(path, *more, **options))

    monkeypatch.setattr(raft_log, "overwrite", on_disk(raft_log.overwrite))
    monkeypatch.setattr(raft_log, "create_durably", on_disk(raft_log.create_durably))
    monkeypatch.setattr("patroni.dcs.raft.SyncObjUtility.getMembers", lambda _: None)
    earlier_threads = set(threading.enumerate())
    yield result
    result.recover_disks()
    for address in list(result.stores):
        result.stop(address)
    for thread in set(threading.enumerate()) - earlier_threads:
        if thread.name == "raft log":  # or its last write would reach the next test's disks
            thread.join(10)
    gc.collect()  # so that an unclosed socket is not reported in another test


@pytest.mark.slow
@pytest.mark.parametrize(
    ("members", "hung"), [(3, slice(0, 2)), (3, slice(1, 3)), (1, slice(0, 1))], indirect=["members"]
)
def test_a_write_is_committed_only_when_a_majority_has_it_on_disk(members, hung):
    members.start()
    order = members.leader_first()
    members.hang_disks(order[hung])
    assert members.stores[order[0]].set("key", "value", timeout=1) is False
    assert not any(store.get("key") for store in members.stores.values())
    members.recover_disks()
    until(lambda: all(store.get("key") for store in members.stores.values()))


@pytest.mark.slow
@pytest.mark.parametrize("hung", [0, 1], ids=["leader", "follower"])
def test_one_hung_disk_delays_nobody(members, hung):
    members.start()
    address = members.leader_first()[hung]
    members.hang_disks([address])
    hung_member = members.stores[address]
    others = [store for store in members.stores.values() if store is not hung_member]
    assert all(store.set("key", "value", timeout=30) for store in others)
    # A pause of this process can start an election, and a candidate that cannot save its own vote must wait
    assert hung_member.set("key", "value", timeout=30) or not hung_member._SyncObj__raftLog.is_vote_saved


@pytest.mark.slow
def test_a_vote_counts_only_when_it_is_on_disk(members):
    first, second, _ = members.addresses
    members.hang_disks([second])
    members.start(first, second)
    until(lambda: members.stores[first].raftCurrentTerm >= 3)
    assert not any(store._getLeader() for store in members.stores.values())
    members.recover_disks()
    until(lambda: members.stores[first].set("key", "value"))


@pytest.mark.slow
@pytest.mark.parametrize("members", [1], indirect=True)
@pytest.mark.parametrize("save_seconds", [0.3, 0.6, 1.5])
def test_most_elections_succeed_on_slow_disks(members, monkeypatch, save_seconds):
    """A candidate waits for its own disk before it requests votes, and then for the voter's."""
    monkeypatch.setattr(raft_log.DurableLog, "save_seconds", save_seconds)
    monkeypatch.setattr(syncobj, "random", random.Random(1))  # noqa: S311
    members.start()
    [address] = members.addresses
    draw_timeout = members.stores[address]._SyncObj__generateRaftTimeout
    pairs = [(draw_timeout(), draw_timeout()) for _ in range(2000)]

    split_votes = [pair for pair in pairs if max(pair) - min(pair) < save_seconds]
    assert len(split_votes) < 0.4 * len(pairs)
    assert min(min(pair) for pair in pairs) > 2 * save_seconds


@pytest.mark.slow
def test_an_election_succeeds_although_its_timeout_exceeds_that_of_idle_connections(members, monkeypatch):
    monkeypatch.setattr(raft, "election_timeout_factor", lambda _: 1000)
    first, second, _ = members.addresses
    members.start(first, second)
    for store in members.stores.values():
        store.conf.connectionRetryTime = 1  # as with raft-reconnect.patch
    candidate = members.stores[first]
    until(lambda: candidate.isNodeConnected(members.stores[second].selfNode))

    timeout = candidate.conf.connectionTimeout + 1
    candidate._SyncObj__generateRaftTimeout = lambda: timeout
    candidate._SyncObj__raftElectionDeadline = raft.monotonic() + timeout
    until(candidate._isLeader)


@pytest.mark.parametrize("is_connected", [True, False])
def test_nothing_is_sent_before_the_handshake_has_finished(is_connected):
    store = Mock(otherNodes=["other"])
    store._getLeader.return_value = None
    store.isNodeConnected.return_value = is_connected
    member = raft.Member(store)

    member.send_keepalives()
    member.send("other", {"type": "request_vote"})
    assert store._SyncObj__transport.send.call_count == (2 if is_connected else 0)


@pytest.mark.slow
@pytest.mark.parametrize("members", [1], indirect=True)
def test_entries_after_a_snapshot_survive_an_interrupted_compaction(members, monkeypatch):
    (address,) = members.addresses
    members.start()
    members.leader_first()
    monkeypatch.setattr(SyncObj, "_SyncObj__deleteEntriesTo", lambda *_: None)
    members.stores[address]._SyncObj__serializer._Serializer__useFork = False
    members.stores[address].forceLogCompaction()
    until((members.directory / f"{address}.dump").exists)
    assert members.stores[address].set("later", "value", timeout=30)
    members.stop(address)
    members.start()
    members.leader_first()
    assert members.stores[address].get("later")


@pytest.mark.slow
def test_the_lock_outlasts_hung_disks_only_while_all_members_respond(members):
    members.start()
    leader, holder, other = members.leader_first()
    store = members.stores[holder]
    assert store.set("lock", "holder", ttl=LOCK["ttl"], timeout=30)
    until(lambda: all(each.get("lock") for each in members.stores.values()))
    members.hang_disks(members.addresses)
    for _ in range(LOCK["ttl"] + 2):  # each takes a second
        assert store.set("lock", "holder", **LOCK) is True

    members.stop(other)
    with pytest.raises(RaftError):
        store.set("lock", "holder", **LOCK)
    members.recover_disks()
    until(lambda: not members.stores[leader].get("lock"))


@pytest.mark.slow
def test_a_lock_that_is_being_released_is_not_extended(members):
    members.start()
    store = members.stores[members.leader_first()[0]]
    assert store.set("lock", "holder", ttl=30, timeout=30)
    members.hang_disks(members.addresses)
    assert not store.delete("lock", prevValue="holder", timeout=0.1)
    with pytest.raises(RaftError):
        store.set("lock", "holder", **(LOCK | {"ttl": 30}))


@pytest.mark.slow
@pytest.mark.parametrize("members", [2], indirect=True)
def test_a_member_without_lease_extensions_survives_the_request(members):
    """Such as a node of an earlier kbpg, or the voter of a consensus migration."""
    members.start()
    holder, plain = (members.stores[address] for address in members.leader_first())
    commands = plain._SyncObj__transport._onUtilityMessageCallbacks
    del commands[leases.EXTEND]
    commands["members"] = plain.getMembers
    assert holder.set("lock", "holder", ttl=60, timeout=30)

    assert not leases.extend_on_all_members(holder, "lock", "holder", 60)
    assert plain.set("key", "value", timeout=30)


@pytest.mark.slow
@pytest.mark.parametrize("members", [1], indirect=True)
def test_a_member_responds_to_patroni_and_to_earlier_kbpg_versions(members):
    members.start()
    [address] = members.leader_first()
    assert members.stores[address].set("lock", "holder", ttl=60, timeout=30)
    send = leases.utility("secret").executeCommand

    assert [each["addr"] for each in send(address, ["members"])] == [address]
    assert send(address, [leases.EXTEND, "lock", "holder", 60]) is True


def test_a_renewal_counts_if_it_is_committed_during_a_failed_extension(monkeypatch):
    monkeypatch.setattr(leases, "EXTEND_AFTER", 0)
    renewal = Future()

    def fail_slowly():
        renewal.set_result({"value": "holder"})
        return False

    assert leases.renew_or_extend(renewal, fail_slowly) == {"value": "holder"}


@pytest.mark.slow
def test_a_former_leader_with_uncommitted_entries_catches_up_on_several_batches(members):
    members.start()
    former, *others = members.leader_first()
    for address in others:
        members.stop(address)
    for number in range(10):
        assert members.stores[former].set(f"uncommitted {number}", "value", timeout=0.1) is False
    members.stop(former)

    members.start(*others)
    for _ in range(20):
        assert members.stores[others[0]].set("large", "x" * 10_000, timeout=30)
    for address in others:  # the next leader does not know where the logs diverge
        members.stop(address)
    members.start(*others)
    assert members.stores[others[0]].set("last", "value", timeout=30)

    members.start(former)
    until(lambda: members.stores[former].get("last"))
    assert not members.stores[former].get("uncommitted 0")


def reported_failure(address):
    """Return what the controller concludes from the member's response to `status`."""
    return _parse_status(TcpUtility("secret", 10).executeCommand(address, ["status"])).log_failure


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "text"),
    [
        (OSError(errno.ENOSPC, "No space left on device"), "No space left on device"),
        (MemoryError(), "MemoryError()"),
    ],
)
def test_a_member_reports_why_it_cannot_write_its_log(members, monkeypatch, error, text):
    members.start()
    leader, follower, _ = members.leader_first()
    with monkeypatch.context() as patch:
        patch.setattr(members.stores[follower]._SyncObj__raftLog._journal, "save", Mock(side_effect=error))
        assert members.stores[leader].set("key", "value", timeout=30)
        assert until(lambda: reported_failure(follower)) == f"could not write the log: {text}"
    until(lambda: not reported_failure(follower))


@pytest.mark.slow
def test_a_member_reports_a_hung_disk(members, monkeypatch):
    monkeypatch.setattr(raft_log, "HUNG_AFTER", 0.5)
    members.start()
    leader, follower, _ = members.leader_first()
    members.hang_disks([follower])
    assert members.stores[leader].set("key", "value", timeout=30)
    assert until(lambda: reported_failure(follower)).startswith("a write has been waiting for the disk")
    members.recover_disks()
    until(lambda: not reported_failure(follower))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:unclosed file.*dump:ResourceWarning")  # pysyncobj, after sending it
def test_a_member_that_could_not_write_a_snapshot_rejoins_once_there_is_space(members):
    members.start()
    *others, full = members.leader_first()
    members.stop(full)
    for number in range(5):
        assert members.stores[others[0]].set("missed", str(number), timeout=30)
    for store in (members.stores[address] for address in others):
        until(lambda store=store: store.get("missed")["value"] == "4")
        store._SyncObj__serializer._Serializer__useFork = False
        store.forceLogCompaction()
        until(lambda store=store: store._getRaftLogSize() <= 3)
    incoming = members.directory / f"{full}.dump.1.tmp"
    incoming.symlink_to("/dev/full")

    members.start(full)
    until(lambda: members.stores[full]._getLeader())
    until(lambda: reported_failure(full) == "could not write the leader's snapshot: No space left on device")
    of_earlier_version = members.stores[full].getStatus() | {"kbpg_log_failure": None}
    assert "of the leader's committed entries" in _parse_status(of_earlier_version).log_failure

    incoming.unlink()
    until(lambda: members.stores[full].get("missed") and not reported_failure(full))
    members.stop(others[1])
    assert members.stores[full].set("needs its vote", "value", timeout=30)


@pytest.mark.slow
@pytest.mark.parametrize("members", [1], indirect=True)
def test_a_member_outlives_a_failed_tick(members):
    members.start()
    [address] = members.leader_first()
    failed = Mock(side_effect=itertools.chain([KeyError], itertools.repeat(None)))
    members.stores[address].addOnTickCallback(failed)
    until(lambda: failed.called)
    assert members.stores[address].set("key", "value", timeout=10)


@pytest.mark.slow
def test_no_member_of_a_busy_store_is_behind(members):
    members.start()
    leader, *followers = members.leader_first()
    until(lambda: all(members.stores[address].get("ready") for address in followers))
    for number in range(10):
        for _ in range(20):
            members.stores[leader]._delete(str(number), prevExist=True)
        assert [reported_failure(address) for address in members.addresses] == ["", "", ""]
