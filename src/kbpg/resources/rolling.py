"""Rolling changes: the order in which hosts are changed, and the checks before and after each."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress

from kbpg.cluster.pooler_pause import LENIENT, PauseOptions
from kbpg.cluster.replicas import SYNCHRONOUS
from kbpg.cluster.restart import RETURN_DEADLINE, ClonePatience, await_rewind
from kbpg.cluster.switchover import switchover
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown
from kbpg.engine.model import INTERVAL, Impact, Site
from kbpg.errors import NotConverged
from kbpg.resources.patroni import LeaderSettings
from kbpg.resources.probe import Probe
from kbpg.services.patroni import NodeFact, StreamingReplica, leader_of, streaming_of
from kbpg.services.raft import member_fact

JOIN_DEADLINE = 180.0
"""Seconds, excluding cloning time, for newly started nodes to stream before a serving node is restarted."""
LISTEN_DEADLINE = 10.0
"""Seconds for a newly started container to listen on the Raft port; measured: under 1 s."""
COUNTED_DEADLINE = 20.0
"""Seconds for a streaming replica to become synchronous again: a few Patroni loops."""
NOT_COUNTED = "synchronous yet"
"""Suffix of the problem messages that resolve by themselves."""


class OneNodeAtATime:
    """Changes db hosts one at a time: first those that need no restart, then the replicas, the primary last.

    Before a serving node is restarted, all others must be healthy: every replica is streaming, and every Raft member
    has a quorum. The primary is restarted only after a switchover. Replicas that are not streaming, for example
    after an address change, come first, since no other node could be restarted before them.

    Nodes that are down are started in the order of their Raft addresses, each once the previous one is listening: a
    member connects to those whose address sorts before its own, as text, and retries only after a second
    (pysyncobj/transport.py, connectionRetryTime; ADR 0022).
    """

    def __init__(self, context: Context, pause_options: PauseOptions = LENIENT) -> None:
        """`pause_options` controls how PgBouncer clients are paused during a switchover."""
        ports = context.inventory.ports
        self._context, self._manner = context, pause_options
        self._node = NodeFact(ports.patroni)
        self._raft = member_fact(context)
        self._members = {host.name: f"{host.address}:{ports.raft}" for host in context.inventory.db}
        self._joining = False
        self.problems: dict[str, str] = {}
        """By proxy: problems during switchovers that may keep clients waiting longer."""
        self.facts: tuple[Fact[object], ...] = (self._node, self._raft)

    def waves(self, impacts: Mapping[str, Impact], facts: Facts) -> Sequence[Sequence[str]]:
        def order(place: str) -> tuple[bool, bool, bool, str]:
            restarts = impacts[place] >= Impact.RESTART
            streams = restarts and self._streams(facts, place)
            return restarts, self._leads(facts, place), streams, self._members[place]

        started = [p for p, impact in impacts.items() if impact < Impact.RESTART]
        self._joining = any(facts.known(self._node, place) is None for place in started)
        return [[place] for place in sorted(impacts, key=order)]

    def _streams(self, facts: Facts, host: str) -> bool:
        status = facts.known(self._node, host)
        return bool(status and status.receiving)

    def _leads(self, facts: Facts, host: str) -> bool:
        status = facts.known(self._node, host)
        return bool(status and status.leads)

    def before(self, site: Site, impact: Impact) -> None:
        """Before a restart, require that all other nodes are healthy, and switch over. Raises `NotConverged`."""
        if impact < Impact.RESTART:
            return
        began = time.monotonic()
        joining = ClonePatience(site, JOIN_DEADLINE) if self._joining else None
        while problems := self._problems(site.look(self._everywhere()), without=site.place):
            site.require_connected(self._context.db_names)
            passing = COUNTED_DEADLINE if all(text.endswith(NOT_COUNTED) for text in problems) else 0.0
            if joining.over() if joining else time.monotonic() - began >= passing:
                raise NotConverged(
                    f"cannot restart this node safely: {'; '.join(problems)}",
                    hint="repair the other nodes first: kbpg diagnose",
                )
            time.sleep(INTERVAL)
        self._joining = False
        if self._leads(site.facts, site.place):
            self._give_way(site)
        elif not self._streams(site.facts, site.place):
            await_rewind(site, site.place)

    def _give_way(self, site: Site) -> None:
        """Switch over to another node, so that this one can be restarted."""
        problems = switchover(site, leaving=site.place, pause_options=self._manner).problems
        for name, problem in problems.items():
            site.say(f"{name}: {problem}")
        self.problems |= problems

    def after(self, site: Site, impact: Impact) -> None:
        """After a restart, wait for a healthy cluster; after a start, for the node's Raft port."""
        if impact < Impact.RESTART:
            self._listens(site)
            return
        self._whole(site)

    def _whole(self, site: Site) -> None:
        """Raises `NotConverged` on timeout."""
        problems: list[str] = []
        for _ in site.poll(RETURN_DEADLINE, each=self._context.db_names):
            problems = self._problems(site.look(self._everywhere()), without=None)
            if not problems:
                return
        raise NotConverged(
            f"timed out after {RETURN_DEADLINE:g} s waiting for the cluster to be healthy: {'; '.join(problems)}"
        )

    def _listens(self, site: Site) -> None:
        """A timeout is not an error: the probe that follows reports it, with the node's log."""
        ends = time.monotonic() + LISTEN_DEADLINE
        while time.monotonic() < ends:
            with suppress(ConnectionError, TimeoutError):
                site.host.dial(self._context.inventory.ports.raft).close()
                return
            time.sleep(0.05)

    def _everywhere(self) -> dict[str, Sequence[Fact[object]]]:
        return dict.fromkeys(self._context.db_names, self.facts)

    def _problems(self, facts: Facts, without: str | None) -> list[str]:
        """Return why the node `without` cannot be stopped now; if it is None, why the cluster is not healthy."""
        names = [name for name in self._context.db_names if name != without]
        try:
            leader = leader_of(facts, self._node, self._context.db_names)
            streaming = streaming_of(facts, self._node, leader, self._context.db_names)
        except NotKnown as reason:
            return [reason.reason]
        problems = [f"{n} is not streaming" for n in names if n != leader and n not in streaming]
        problems += self._unsafe(streaming, without)
        return problems + [text for name in names for text in self._raft_problems(facts, name, without)]

    def _unsafe(self, streaming: Mapping[str, StreamingReplica], without: str | None) -> list[str]:
        """Return a problem for each replica that must become synchronous before another node is stopped.

        A returning replica streams for some seconds before Patroni counts it (`Ha._process_quorum_replication`). If
        the other one stopped meanwhile, commits would wait for no replica, or for the one that is down.
        """
        if self._context.inventory.cluster.synchronous == "off":
            return []
        counted = {name for name, each in streaming.items() if each.sync_state in SYNCHRONOUS}
        if any(each.sync_state == "quorum" for each in streaming.values()):
            return [f"{n} is not {NOT_COUNTED}" for n in streaming if n not in {*counted, without}]
        return [] if counted else [f"no replica is {NOT_COUNTED}"]

    def _raft_problems(self, facts: Facts, name: str, without: str | None) -> Iterable[str]:
        """Return whether this member lacks a quorum, or cannot reach a member other than `without`."""
        try:
            status = facts.get(self._raft, name)
        except NotKnown as reason:
            return [f"{name}: {reason.reason}"]
        if not status.has_quorum:
            return [f"{name} has no Raft quorum"]
        spared = self._members.get(without or "")
        away = [partner for partner in status.away if partner != spared]
        return [f"{name} cannot reach Raft member {partner}{self._ghost(partner)}" for partner in away]

    def _ghost(self, partner: str) -> str:
        """Return a hint for a Raft member that is no longer in the inventory, such as a host's old address."""
        if partner in self._members.values():
            return ""
        return f", which is not in the inventory (kbpg raft remove-member {shlex.quote(partner)})"


class OneProxyAtATime:
    """Replaces proxy containers one at a time, each once the previous proxy is serving again.

    An application that lists both proxies can always reach one. Changes without a restart run in parallel.
    """

    facts: tuple[Fact[object], ...] = ()

    def __init__(self, serves: Callable[[str], Probe]) -> None:
        """`serves` returns the probe that waits for the named proxy to serve."""
        self._serves = serves

    def waves(self, impacts: Mapping[str, Impact], facts: Facts) -> Sequence[Sequence[str]]:
        """Return the proxies that only reload together, and each of the others alone."""
        together = [place for place, impact in impacts.items() if impact < Impact.RESTART]
        alone = [[place] for place in impacts if place not in together]
        return [together, *alone] if together else alone

    def before(self, site: Site, impact: Impact) -> None:
        """Nothing is required: a proxy that is down may be the one being repaired."""

    def after(self, site: Site, impact: Impact) -> None:
        """Wait until the proxy is serving. Raises `NotConverged`."""
        if impact >= Impact.RESTART:
            self._serves(site.place).until(site)


class RestartOrder(OneNodeAtATime):
    """The order of restarts for parameter changes: if a limit decreases, the primary restarts first, in place.

    A replica keeps the primary's old value until the primary is restarted as the primary (see `HOT_STANDBY_LIMITS`),
    so a switchover would never apply it. If other limits increase in the same change, the replicas restart twice:
    before the primary for the increases, and after it for the decreases.
    """

    def __init__(self, context: Context, pause_options: PauseOptions = LENIENT) -> None:
        super().__init__(context, pause_options)
        self._leader = LeaderSettings(context)
        self.facts = (*self.facts, *self._leader.facts)

    def waves(self, impacts: Mapping[str, Impact], facts: Facts) -> Sequence[Sequence[str]]:
        """Return the hosts one by one; a host may appear twice."""
        order, shift = super().waves(impacts, facts), self._leader.shift(facts)
        leader = [wave for wave in order if self._leads(facts, wave[0])]
        if not shift.shrinks or not leader:
            return order
        replicas = [wave for wave in order if wave not in leader]
        return [*(replicas if shift.grows else []), *leader, *replicas]

    def _give_way(self, site: Site) -> None:
        """Announce a restart in place, or switch over and wait for the old primary to stream: demotion takes time."""
        shrinks = sorted(self._leader.shift(site.facts).shrinks)
        if shrinks:
            site.say(
                f"restarting the primary {site.place} without a switchover to lower {', '.join(shrinks)}"
            )
            return
        super()._give_way(site)
        self._whole(site)
