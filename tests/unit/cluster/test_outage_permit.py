"""With running primaries, forked timelines and partitions, no permit loses a commit or leaves two primaries.

`World` is the truth: it knows who has each acknowledged commit, and what each action would do. It uses neither the
permit's rules nor the comparison of WAL positions.
"""

import itertools
from collections import Counter
from dataclasses import dataclass, replace
from enum import Enum, auto

import pytest

from kbpg.cluster.outage.permit import (
    ChooseFirstPrimary,
    Fence,
    KeepPrimary,
    Permit,
    Promote,
    Reason,
    Resume,
    authorize,
)
from kbpg.cluster.outage.refusals import require_permit
from kbpg.cluster.outage.state import Data, Member, Node, Outage, Service, Store, SyncState, WalPosition
from kbpg.cluster.outage.verdict import Remedy, decide
from kbpg.common.errors import Refused
from kbpg.common.wal import Fork, History

NAMES = ("db-1", "db-2", "db-3")
FORK = Fork(2, 20)
MAX_STEPS = 6


@dataclass(frozen=True)
class Wal:
    """`commits` has a letter for each acknowledged commit in it."""

    timeline: int
    lsn: int
    commits: str


def sync_key(members, quorum):
    return SyncState(frozenset(f"db-{number}" for number in members), quorum)


BEHIND, AT_FORK = Wal(2, 10, "a"), Wal(2, 20, "ab")
PAST_FORK, UNCONFIRMED = Wal(2, 30, "abc"), Wal(2, 30, "ab")
LOWER, HIGHER = Wal(3, 25, "abd"), Wal(3, 40, "abd")
PASTS = {
    "quorum commit": ((UNCONFIRMED, AT_FORK, BEHIND), sync_key("123", 1)),
    "one standby": ((AT_FORK, AT_FORK, BEHIND), sync_key("12", 0)),
    "committed alone": ((PAST_FORK, AT_FORK, BEHIND), sync_key("1", 0)),
    "asynchronous": ((PAST_FORK, AT_FORK, AT_FORK), None),
    "failover": ((UNCONFIRMED, LOWER, LOWER), sync_key("23", 0)),
    "failover, then alone": ((AT_FORK, LOWER, BEHIND), sync_key("2", 0)),
    "split brain": ((PAST_FORK, LOWER, LOWER), None),
    "split brain, higher LSN": ((PAST_FORK, HIGHER, BEHIND), None),
}
"""The WAL of each host, and the /sync key. db-1 was the primary of timeline 2, and db-2 that of timeline 3."""


class State(Enum):
    REPLICA = auto()
    STOPPED = auto()
    UNMOUNTED = auto()
    OFF = auto()
    PRIMARY = auto()
    HUNG = auto()
    """PostgreSQL accepts writes, and Patroni does not respond."""
    HUNG_WITHOUT_LOGIN = auto()
    """Only its replicas reveal it."""
    HIDDEN = auto()
    """A primary that kbpg cannot reach, but the replicas can."""
    HIDDEN_FROM_REPLICAS = auto()
    """A primary that only the proxies reach, or nothing at all."""


HUNG = (State.HUNG, State.HUNG_WITHOUT_LOGIN)
HIDDEN = (State.HIDDEN, State.HIDDEN_FROM_REPLICAS)
WRITABLE = (State.PRIMARY, *HUNG, *HIDDEN)
WITHOUT_DATA = (State.OFF, State.UNMOUNTED, *HIDDEN)


@dataclass(frozen=True)
class Host:
    name: str
    wal: Wal
    state: State

    @property
    def rank(self):
        return self.wal.timeline, self.wal.lsn


@dataclass(frozen=True)
class World:
    hosts: tuple[Host, ...]
    sync: SyncState | None
    store: Store
    is_paused: bool
    is_raft: bool
    sees_proxies: bool
    """Whether a proxy that kbpg can query also reaches the hidden hosts."""

    def in_state(self, *states):
        return [each for each in self.hosts if each.state in states]

    def host(self, name):
        return self.hosts[NAMES.index(name)]

    def followers_of(self, primary):
        if primary.state is State.HIDDEN_FROM_REPLICAS:
            return []
        replicas = self.in_state(State.REPLICA)
        return [each for each in replicas if each.wal.timeline == primary.wal.timeline]

    def replaced_hosts(self):
        """Return those that a running primary and a majority have left behind on an older timeline.

        That promotion gave them up, which needed its own permit.
        """
        followed = [each for each in self.in_state(State.PRIMARY) if self.followers_of(each)]
        return {each for each in self.hosts for new in followed if each.wal.timeline < new.wal.timeline}

    def is_possible(self):
        """A hidden primary that nothing reveals has demoted itself, unless Patroni is paused."""
        for primary in self.in_state(*WRITABLE):
            if primary.name != ("db-1" if primary.wal.timeline == 2 else "db-2"):
                return False
            is_followed = bool(self.followers_of(primary))
            if primary.state in (State.HUNG_WITHOUT_LOGIN, State.HIDDEN) and not is_followed:
                return False
            is_replaced = any(each.wal.timeline > primary.wal.timeline for each in self.hosts)
            if is_replaced and (is_followed or self.sync):
                return False  # a majority has left it, and the store no longer describes its commits
            if primary.state is State.HIDDEN_FROM_REPLICAS and not (self.is_paused or self.sees_proxies):
                return False
        return self.store is Store.WORKING or not self.is_paused

    # --- What kbpg sees ---

    def observe(self, *, reads_disks=True):
        seen = [each.name for each in self.in_state(State.PRIMARY, State.HUNG)]
        followers = [each.name for primary in self.in_state(*WRITABLE) for each in self.followers_of(primary)]
        is_routed = self.sees_proxies and bool(self.in_state(*HIDDEN))
        is_locked = bool(self.in_state(State.PRIMARY))
        has_patroni = bool(self.in_state(State.REPLICA, State.PRIMARY))
        sync = self.sync if self.store is Store.WORKING and has_patroni else None
        return Outage(
            tuple(self._observe_node(each, reads_disks) for each in self.hosts),
            self.store,
            has_store_in_patroni=self.is_raft,
            has_read_disks=reads_disks,
            sync=None if is_locked else sync,
            expected_sync=sync,
            primaries=tuple(seen),
            unseen_primary="a replica streams from it" if self.in_state(State.HIDDEN) else None,
            answering_hosts=tuple(each.name for each in self.in_state(*HIDDEN) if is_routed),
            has_primary_out_of_reach=is_routed,
            followers=tuple(followers),
            is_locked=is_locked,
            is_paused=self.is_paused,
        )

    def _observe_node(self, host, reads_disks):
        if host.state in (State.OFF, *HIDDEN):
            return Node(host.name, Data.UNREACHABLE, is_out_of_reach=True)
        if host.state is State.UNMOUNTED:
            return Node(host.name, Data.UNMOUNTED, Service.STOPPED)
        is_running = host.state in (State.REPLICA, State.PRIMARY)
        service = (
            Service.RUNNING if is_running else Service.NOT_READY if host.state in HUNG else Service.STOPPED
        )
        history = History(3, (FORK,)) if reads_disks and host.wal.timeline == 3 else None
        position = WalPosition(*host.rank, "7", history=history) if reads_disks or is_running else None
        return Node(host.name, Data.READABLE, service, Member.RUNNING, position)

    # --- What happens ---

    def primaries_after(self, action, permit):
        """Return each set of primaries that may result. A host that the user has given up is off."""
        writable = [
            each for each in self.in_state(*WRITABLE) if not self._is_stopped_by(each, action, permit)
        ]
        if isinstance(action, Resume) and self.in_state(State.PRIMARY):
            return [set(writable)]
        if isinstance(action, Resume):
            return [{*writable, winner} for winner in self._elected()]
        if isinstance(action, Fence):
            best = max(map(self.host, permit.candidates), key=lambda each: each.rank)
            return [{*writable, best}]
        return [{*writable, self.host(permit.node)}]

    def _is_stopped_by(self, host, action, permit):
        if host.state in HIDDEN:
            return host.name in permit.at_risk
        match action:
            case ChooseFirstPrimary(stops_nodes=True) | KeepPrimary():
                return True
            case Fence(primary):
                return host.name == primary
        return False

    def _elected(self):
        """Patroni's election: no running node may be ahead, and enough members of /sync must be running."""
        running = self.in_state(State.REPLICA)
        if self.sync and len(self.sync.members & {each.name for each in running}) <= self.sync.quorum:
            return []
        return [each for each in running if each.rank == max(other.rank for other in running)]

    def with_state(self, hosts, state):
        return replace(self, hosts=tuple(replace(h, state=state) if h in hosts else h for h in self.hosts))


def worlds(past):
    wal, sync = PASTS[past]
    plain = (State.REPLICA, State.STOPPED, State.UNMOUNTED, State.OFF)
    for states in itertools.product(State, State, plain):
        hosts = tuple(map(Host, NAMES, wal, states, strict=True))
        for store, *flags in itertools.product(
            (Store.WORKING, Store.NO_QUORUM, Store.NO_KEYS), *[(False, True)] * 3
        ):
            world = World(hosts, sync, store, *flags)
            if world.is_possible():
                yield world


def actions(world):
    yield from map(Promote, NAMES)
    if world.store is Store.WORKING:
        yield from (
            Fence(each.name) for each in world.in_state(State.PRIMARY, *HUNG) if can_fence(world, each)
        )
    else:
        yield from map(ChooseFirstPrimary, (False, True))
    if len(world.in_state(*WRITABLE)) == len(world.in_state(State.PRIMARY, State.HUNG)) or world.sees_proxies:
        yield from map(KeepPrimary, NAMES)
    if world.is_paused:
        yield Resume()


def can_fence(world, primary):
    """Fencing starts from the only holder of the leader lock, and a promotion after it needs its own permit."""
    return world.in_state(*WRITABLE) == [primary]


def check_outcome(world, action, permit, given_up):
    assert set(permit.at_risk) <= set(given_up), (action, world)
    replaced = world.replaced_hosts()
    if not isinstance(action, Resume):
        replaced &= set(world.in_state(State.UNMOUNTED))
    for primaries in world.primaries_after(action, permit):
        assert len(primaries - replaced) == 1, (action, permit, world)
        (primary,) = primaries - replaced
        losing = {each for each in world.hosts if not set(each.wal.commits) <= set(primary.wal.commits)}
        assert {each.name for each in losing - replaced} <= set(permit.at_risk), (action, permit, world)


@pytest.mark.slow
@pytest.mark.parametrize("past", PASTS)
def test_no_permit_loses_a_commit_without_consent_or_leaves_two_primaries(past):
    permits = Counter()
    for world in worlds(past):
        if world.is_raft:
            continue  # only the advice depends on the kind of store
        for seen in (world.observe(), world.observe(reads_disks=False)):
            for action, given_up in itertools.product(actions(world), ((), NAMES[:1], NAMES[1:], NAMES)):
                decision = authorize(seen, action, given_up)
                if isinstance(decision, Permit):
                    check_outcome(world, action, decision, given_up)
                    permits[type(action)] += 1
    assert permits.keys() >= {Promote, Resume, ChooseFirstPrimary, Fence}


# --- The advice ---


def action_of(world, command):
    """Return the action that the command needs a permit for, if any, and its consent."""
    accepted = NAMES if command.accepts_loss else ()
    match command.action:
        case Remedy.FAIL_OVER:
            return Promote(*command.hosts), accepted
        case Remedy.RESUME:
            return Resume(), accepted
        case Remedy.REBUILD:
            return ChooseFirstPrimary(world.is_raft and world.store is not Store.NO_KEYS), command.hosts
        case Remedy.START if world.store is Store.NO_KEYS:
            return ChooseFirstPrimary(), ()
    return None, ()


def check_advice_is_permitted(world, seen):
    verdict = decide(seen)
    assert verdict.command or verdict.by_hand or verdict.last_resort, world
    for command in filter(None, (verdict.command, verdict.last_resort and verdict.last_resort.command)):
        action, given_up = action_of(world, command)
        decision = authorize(seen, action, given_up) if action else Permit(())
        is_undecided = not seen.has_read_disks and getattr(decision, "reason", None) is Reason.DISKS_NOT_READ
        assert isinstance(decision, Permit) or is_undecided, (command, decision, world)


def follow_advice(world):
    """Return once there is a primary, or no data to make one from."""
    for _ in range(MAX_STEPS):
        if world.in_state(State.PRIMARY) or len(world.in_state(State.OFF, State.UNMOUNTED)) == len(NAMES):
            return
        verdict = decide(world.observe())
        command = verdict.command or (verdict.last_resort and verdict.last_resort.command)
        if command is None:
            world = follow_steps(world, verdict.by_hand)
            continue
        action, given_up = action_of(world, command)
        if isinstance(action, Resume):
            check_outcome(world, action, require_permit(world.observe(), action, given_up), given_up)
            world = replace(world.with_state(world.in_state(*HIDDEN), State.OFF), is_paused=False)
        elif action:
            check_outcome(world, action, require_permit(world.observe(), action, given_up), given_up)
            return
        else:
            world = world.with_state(world.in_state(State.STOPPED), State.REPLICA)
    pytest.fail(f"no primary after {MAX_STEPS} steps: {world}")


def follow_steps(world, steps):
    if "power it off" in steps[0] or steps[0].startswith("bring "):
        assert world.in_state(*HIDDEN), (steps, world)
        return world.with_state(world.in_state(*HIDDEN), State.OFF)
    assert world.in_state(*HUNG), (steps, world)
    return world.with_state(world.in_state(*HUNG), State.STOPPED)


@pytest.mark.slow
@pytest.mark.parametrize("past", PASTS)
def test_the_advice_is_permitted_and_leads_to_a_primary(past):
    for world in worlds(past):
        check_advice_is_permitted(world, world.observe())
        check_advice_is_permitted(world, world.observe(reads_disks=False))
        follow_advice(world)


@pytest.mark.slow
@pytest.mark.parametrize("past", PASTS)
def test_every_denial_has_a_hint(past):
    for world in worlds(past):
        seen = world.observe()
        for action in actions(world):
            if not isinstance(authorize(seen, action), Permit):
                with pytest.raises(Refused) as caught:
                    require_permit(seen, action)
                assert caught.value.hint, (action, world)
