"""In every state of the nodes and the store, the advice is not refused, leads to a primary, and loses nothing.

`World` is the truth, of which kbpg sees only a part. It models Patroni and the commands without using the verdict.
test_outage_permit.py adds running primaries, timelines and partitions.
"""

import itertools
from dataclasses import dataclass, replace
from random import Random

import pytest

from kbpg.cluster.outage import refusals
from kbpg.cluster.outage.permit import ChooseFirstPrimary, Denial, Promote, Resume, authorize
from kbpg.cluster.outage.state import Data, Member, Node, Outage, Service, Store, SyncState, WalPosition
from kbpg.cluster.outage.verdict import Command, Remedy, decide

OLD, NEWEST = WalPosition(2, 10, "7"), WalPosition(2, 20, "7")
MAX_COMMANDS = 4
DATA_AND_SERVICE = (
    (Data.READABLE, Service.RUNNING),
    (Data.READABLE, Service.NOT_READY),
    (Data.READABLE, Service.STOPPED),
    (Data.EMPTY, Service.NOT_READY),
    (Data.EMPTY, Service.NO_CONTAINER),
    (Data.UNMOUNTED, Service.STOPPED),
    (Data.UNREADABLE, Service.NOT_READY),
)


@dataclass(frozen=True)
class Host:
    """`is_current`: it had every acknowledged commit before the faults. `member` is ignored with Raft."""

    name: str
    is_current: bool
    data: Data
    service: Service
    member: Member
    has_log: bool = True


@dataclass(frozen=True)
class World:
    hosts: tuple[Host, ...]
    sync: SyncState | None
    is_raft: bool = False
    trouble: Store | None = None
    """An alarm, or deleted keys."""
    is_paused: bool = False
    chosen: str | None = None
    primary: Host | None = None

    def member_of(self, host):
        if host.data is Data.UNREACHABLE or not host.has_log:
            return Member.UNAVAILABLE
        if not self.is_raft:
            return host.member
        return Member.STOPPED if host.service in (Service.STOPPED, Service.NO_CONTAINER) else Member.RUNNING

    @property
    def store(self):
        if self.chosen or 2 * [*map(self.member_of, self.hosts)].count(Member.RUNNING) > len(self.hosts):
            return self.trouble or Store.WORKING
        remaining = [each for each in self.hosts if each.has_log]
        lost = [
            each for each in self.hosts if not each.has_log and each.data in (Data.READABLE, Data.UNREADABLE)
        ]
        return Store.LOST if lost and len(remaining) <= len(lost) else Store.NO_QUORUM

    @property
    def running(self):
        return [each for each in self.hosts if each.data is Data.READABLE and each.service is Service.RUNNING]

    def observe(self, *, reads_disks=False):
        def node(host):
            has_position = host.data is Data.READABLE and (reads_disks or host in self.running)
            position = (NEWEST if host.is_current else OLD) if has_position else None
            return Node(host.name, host.data, host.service, self.member_of(host), position)

        return Outage(
            tuple(map(node, self.hosts)),
            self.store,
            has_store_in_patroni=self.is_raft,
            has_read_disks=reads_disks,
            sync=self.sync if self.store is Store.WORKING and self.running else None,
            is_paused=self.is_paused,
            chosen=self.chosen,
            has_backups=True,
        )

    def refusal(self, command):
        seen = self.observe(reads_disks=True)
        accepted = [each.name for each in self.hosts] if command.accepts_loss else ()

        def denies(action, given_up=()):
            return isinstance(authorize(seen, action, given_up), Denial)

        match command.action:
            case Remedy.FAIL_OVER:
                return denies(Promote(command.hosts[0]), accepted)
            case Remedy.REBUILD:
                needless = refusals.why_store_needs_no_rebuild(seen)
                return needless or denies(ChooseFirstPrimary(self.is_raft), command.hosts)
            case Remedy.START:
                names = command.hosts or [each.name for each in self.hosts]
                is_empty = self.store in (Store.LOST, Store.NO_KEYS) and not self.chosen
                return (
                    any(
                        refusals.why_not_start(seen, name) or not seen.node(name).is_readable
                        for name in names
                    )
                    or (is_empty and denies(ChooseFirstPrimary()))
                    or (seen.is_paused and seen.can_resume)
                )
            case Remedy.RESUME:
                return self.store is not Store.WORKING or denies(Resume(), accepted)
            case Remedy.RECLAIM_SPACE:
                return self.store is not Store.FULL
            case Remedy.RESTORE:
                return refusals.why_not_restore(seen)
        return None

    def after(self, command):
        match command.action:
            case Remedy.FAIL_OVER:
                return replace(self, primary=next(each for each in self.hosts if each.name in command.hosts))
            case Remedy.REBUILD:
                return self._with_empty_store(start_all=self.is_raft)
            case Remedy.START if self.store in (Store.LOST, Store.NO_KEYS) and not self.chosen:
                return self._with_empty_store(start_all=True)
            case Remedy.START:
                return self._started(command.hosts or [each.name for each in self.hosts])
            case Remedy.RESUME:
                return replace(self, is_paused=False)
            case Remedy.RECLAIM_SPACE:
                return replace(self, trouble=None)
        return replace(self, primary=replace(self.hosts[0], is_current=False))

    def _started(self, names):
        def start(host):
            service = Service.NOT_READY if host.service is Service.NOT_READY else Service.RUNNING
            return replace(host, service=service, member=Member.RUNNING) if host.name in names else host

        return replace(self, hosts=tuple(map(start, self.hosts)))

    def _with_empty_store(self, *, start_all):
        readable = [each for each in self.hosts if each.data is Data.READABLE]
        only_data = [each for each in self.hosts if each.data is Data.UNREADABLE]
        chosen = max(readable or only_data, key=lambda each: each.is_current)
        emptied = replace(self, trouble=Store.NO_KEYS, sync=None, chosen=chosen.name, is_paused=False)
        return emptied._started([each.name for each in readable] if start_all else ())

    def elect(self):
        """Here Patroni elects only in an emptied store, so the advice alone must lead out of all other states."""
        chosen = [each for each in self.running if each.name == self.chosen]
        return replace(self, primary=chosen[0]) if chosen else self


def follow_advice(world):
    has_consent = False
    for _ in range(MAX_COMMANDS + 1):
        world = world.elect()
        if world.primary:
            assert world.primary.is_current or has_consent
            return
        verdict = decide(world.observe())
        command = verdict.command or verdict.last_resort.command
        assert command.accepts_loss == (verdict.command is None)
        assert not world.refusal(command), (command, world)
        has_consent |= command.accepts_loss
        world = world.after(command)
    pytest.fail(f"no primary after {MAX_COMMANDS} commands: {world}")


def check_nothing_is_lost_without_consent(world):
    """The user may also run a command that was not advised."""
    commands = [Command(Remedy.FAIL_OVER, (each.name,)) for each in world.hosts]
    for command in (*commands, Command(Remedy.REBUILD)):
        if not world.refusal(command):
            after = world.after(command)
            name = after.primary.name if after.primary else after.chosen
            assert any(each.is_current for each in world.hosts if each.name == name), (command, world)


def conditions(*, is_raft):
    """Yield the data, service, member and log that a host can have."""
    yield Data.UNREACHABLE, Service.NOT_READY, Member.UNAVAILABLE, True
    members = [(Member.RUNNING, True), (Member.UNAVAILABLE, False), *[(Member.STOPPED, True)] * (not is_raft)]
    for member, has_log in members:
        for data, service in DATA_AND_SERVICE:
            yield data, service, member, has_log


def histories(names):
    """Yield a /sync key, and the hosts that have every commit. The first host was the primary."""
    primary, *replicas = names
    yield None, {primary}
    yield SyncState(frozenset({primary}), 0), {primary}
    if replicas:
        needed = (len(names) - 1) // 2
        yield SyncState(frozenset(names[:2]), 0), set(names[:2])
        yield SyncState(frozenset(names), len(replicas) - needed), {primary, *replicas[:needed]}


def store_states(*, is_raft):
    alarms = () if is_raft else (Store.FULL, Store.ALARM)
    return [*((trouble, False) for trouble in (None, Store.NO_KEYS, *alarms)), (None, True)]


def check(host_conditions, *, is_raft):
    names = [f"db-{number}" for number in range(1, len(host_conditions) + 1)]
    for (sync, current), (trouble, is_paused) in itertools.product(
        histories(names), store_states(is_raft=is_raft)
    ):
        hosts = tuple(
            Host(name, name in current, *each) for name, each in zip(names, host_conditions, strict=True)
        )
        world = World(hosts, None if trouble is Store.NO_KEYS else sync, is_raft, trouble, is_paused)
        follow_advice(world)
        check_nothing_is_lost_without_consent(world)


@pytest.mark.slow
@pytest.mark.parametrize("is_raft", [False, True], ids=["etcd", "raft"])
def test_all_states_of_three_nodes(is_raft):
    for each in itertools.product(conditions(is_raft=is_raft), repeat=3):
        check(each, is_raft=is_raft)


@pytest.mark.parametrize("is_raft", [False, True], ids=["etcd", "raft"])
@pytest.mark.parametrize("size", [1, 5])
def test_samples_of_other_sizes(size, is_raft):
    choices = list(conditions(is_raft=is_raft))
    generator = Random(size)  # noqa: S311
    for _ in range(100):
        check(generator.choices(choices, k=size), is_raft=is_raft)


def lost_primary(sync):
    replicas = [Node(name, Data.READABLE, Service.RUNNING, Member.RUNNING, OLD) for name in ("db-2", "db-3")]
    return Outage((Node("db-1", Data.UNREACHABLE), *replicas), Store.WORKING, sync=sync)


def test_a_primary_that_committed_alone_is_named():
    verdict = decide(lost_primary(SyncState(frozenset({"db-1"}), 0)))
    assert verdict.cause.startswith("only db-1 had to confirm the newest commits")
    assert verdict.advice("kbpg") == (
        "bring db-1 back; as a last resort, give up the commits that only db-1 may have: "
        "kbpg failover --to db-2 --accept-loss"
    )


def test_replicas_that_have_every_commit_need_no_consent():
    outage = lost_primary(SyncState(frozenset({"db-1", "db-2", "db-3"}), 1))
    assert decide(outage).advice("kbpg") == "kbpg failover --to db-2 --yes"


@pytest.mark.parametrize(
    "change",
    [
        {"unseen_primary": "db-2 is streaming"},
        {"followers": ("db-2",)},
        {"is_locked": True},
        {"is_standby_site": True},
        {"store": Store.NO_QUORUM, "manages_store": False},
        {"store": Store.FULL, "manages_store": False},
    ],
    ids=lambda change: next(iter(change)),
)
def test_no_command_is_advised_if_only_a_person_or_time_can_help(change):
    verdict = decide(replace(lost_primary(None), **change))
    assert (verdict.command, verdict.last_resort, bool(verdict.by_hand)) == (None, None, True)


def test_a_lock_holder_that_never_finishes_its_start_is_no_dead_end():
    outage = lost_primary(None)
    starting = Node("db-1", Data.READABLE, Service.NOT_READY, Member.RUNNING)
    verdict = decide(replace(outage, nodes=(starting, *outage.nodes[1:]), is_locked=True))
    assert verdict.advice("kbpg").startswith("let PostgreSQL start on db-1")
    assert verdict.last_resort.command.action is Remedy.FAIL_OVER
