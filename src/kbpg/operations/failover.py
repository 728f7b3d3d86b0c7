"""Manual failover when Patroni elects no primary: compare the WAL positions, then call its `/failover`."""

from __future__ import annotations

import http.client
from collections.abc import Mapping
from dataclasses import dataclass, replace

from kbpg.cluster.patroni_change import ask, words_of
from kbpg.cluster.raft_members import look as look_at_raft
from kbpg.cluster.replicas import in_recovery
from kbpg.engine.facts import Facts, NotKnown
from kbpg.engine.model import Site
from kbpg.errors import HostError, NotConverged, Refused
from kbpg.local import at_once
from kbpg.operations.position import NO_DATA, Position, most_advanced, read_position
from kbpg.resources.container import log_lines
from kbpg.services.data_directory import DataFact
from kbpg.services.layout import PATRONI, layout
from kbpg.services.patroni import NodeFact, NodeStatus
from kbpg.services.raft import Consensus

# --- Safety checks (pure functions) ---


@dataclass(frozen=True)
class Leaderless:
    """The state of the cluster before a failover to `host`.

    `nodes` has each Patroni's status, or why there is none. `writable` are the hosts whose PostgreSQL is not in
    recovery, whatever Patroni reports. `positions` has each host's WAL position, or why it is unknown.
    """

    host: str
    consensus: Consensus
    nodes: Mapping[str, NodeStatus | str]
    writable: tuple[str, ...]
    positions: Mapping[str, Position | str]

    @property
    def answering(self) -> dict[str, NodeStatus]:
        return {name: node for name, node in self.nodes.items() if isinstance(node, NodeStatus)}

    @property
    def leaders(self) -> list[str]:
        """Return the nodes that report being the primary, or that accept writes."""
        found = self.answering
        return [n for n in self.nodes if n in self.writable or (n in found and found[n].leads)]

    @property
    def paused(self) -> bool:
        """Return whether any node reports that Patroni is paused."""
        return any(node.paused for node in self.answering.values())

    @property
    def farther(self) -> dict[str, Position]:
        """Return the nodes whose WAL is known to be ahead of that of `host`."""
        mine = self.positions.get(self.host)
        if not isinstance(mine, Position):
            return {}
        known = {name: p for name, p in self.positions.items() if isinstance(p, Position)}
        return {n: p for n, p in known.items() if (p.timeline, p.lsn) > (mine.timeline, mine.lsn)}

    @property
    def unknown(self) -> dict[str, str]:
        """Return the other nodes whose WAL position is unknown, with the reason."""
        return {
            name: why
            for name, why in self.positions.items()
            if isinstance(why, str) and why != NO_DATA and name != self.host
        }


def why_not_fail_over(seen: Leaderless) -> Refused | None:
    """Return the error if `host` must not or cannot be promoted, or None."""
    return _led(seen) or _no_quorum(seen) or _unfit(seen)


def _led(seen: Leaderless) -> Refused | None:
    if seen.leaders:
        names = " and ".join(seen.leaders)
        if any(name not in seen.answering or not seen.answering[name].leads for name in seen.leaders):
            hint = f"if it must not be the primary, stop its {PATRONI} container first"
        else:
            hint = "kbpg status" if seen.host in seen.leaders else f"kbpg switchover --to {seen.host}"
        role = "is the primary" if len(seen.leaders) == 1 else "are primaries"
        return Refused(f"cannot fail over: {names} {role}", hint=hint)
    followers = [name for name, node in seen.answering.items() if node.receiving]
    if followers:
        return Refused(
            f"cannot fail over: {', '.join(followers)} is streaming from a primary that kbpg cannot reach",
            hint="kbpg status shows which host is unreachable; restore the connection to it",
        )
    return None


def _no_quorum(seen: Leaderless) -> Refused | None:
    if seen.consensus.with_quorum:
        return None
    return Refused(
        "cannot fail over: Raft has no quorum, so no node can take the leader lock",
        detail=[f"{name}: {status}" for name, status in seen.nodes.items() if isinstance(status, str)],
        hint="bring a second db host back, and a primary is elected automatically; "
        "if those hosts are permanently lost, power them off and run kbpg raft rebuild",
    )


def _unfit(seen: Leaderless) -> Refused | None:
    node, position = seen.nodes[seen.host], seen.positions[seen.host]
    if isinstance(node, str):
        return Refused(f"cannot fail over to {seen.host}: {node}", hint=_other(seen))
    if isinstance(position, str):
        return Refused(f"cannot fail over to {seen.host}: {position}", hint=_other(seen))
    if node.state not in ("running", "streaming", "in archive recovery"):
        return Refused(
            f"cannot fail over to {seen.host}: its PostgreSQL is `{node.state}`", hint=_other(seen)
        )
    systems = {name: p.identifier for name, p in seen.positions.items() if isinstance(p, Position)}
    strangers = [name for name, identifier in systems.items() if identifier != position.identifier]
    if strangers:
        return Refused(
            f"cannot fail over to {seen.host}: the data on {', '.join(strangers)} belongs to a different cluster",
            detail=[f"{name}: system identifier {identifier}" for name, identifier in systems.items()],
            hint="kbpg diagnose shows which data belongs to this cluster",
        )
    return None


def _other(seen: Leaderless) -> str:
    able = {name: p for name, p in seen.positions.items() if name in seen.answering}
    best = most_advanced(able)
    return f"kbpg failover --to {best}" if best and best != seen.host else "kbpg diagnose"


def what_is_lost(seen: Leaderless) -> list[str]:
    """Return what would certainly be lost, one line for each node that is ahead of `host`."""
    mine = seen.positions[seen.host]
    assert isinstance(mine, Position)  # noqa: S101 (checked by `_check_candidate`)
    return [
        f"{name} has {p.lsn - mine.lsn} bytes of WAL that {seen.host} does not have"
        if p.timeline == mine.timeline
        else f"{name} is on timeline {p.timeline}; everything written on it since the timeline switch is lost"
        for name, p in seen.farther.items()
    ]


def what_may_be_lost(seen: Leaderless, synchronous: str) -> list[str]:
    """Return what may be lost, one line for each node whose position is unknown.

    With synchronous commit (`quorum`, `strict`) an acknowledged write is on two nodes, so a single missing node has
    none that the others lack, provided that the primary had a replica.
    """
    worth = (
        "; acknowledged writes are also on a replica, unless none was streaming at the time"
        if synchronous != "off" and len(seen.unknown) == 1
        else ""
    )
    return [
        f"{name}: {why}: data that exists only there is lost{worth}" for name, why in seen.unknown.items()
    ]


def refuse_loss(seen: Leaderless) -> Refused:
    """Return the error for a failover that would certainly lose data."""
    best = most_advanced({n: p for n, p in seen.positions.items() if n in seen.answering})
    other = f"kbpg failover --to {best}, or " if best in seen.farther else ""
    away = [name for name in seen.farther if name not in seen.answering]
    back = f"start {', '.join(away)}, or " if away else ""
    return Refused(
        f"cannot fail over: {seen.host} is not the most advanced node",
        detail=what_is_lost(seen),
        hint=f"{other}{back}proceed with --accept-loss",
    )


# --- Failover ---


DEADLINE = 120.0
"""Seconds for the candidate to be promoted and accept writes; it replays its WAL first."""
ANSWER = 60.0
"""Seconds for Patroni's response to `/failover`; it waits several HA cycles for the outcome."""
REFUSALS = (400, 401, 403, 412)
"""Statuses with which Patroni rejects the request without trying (`do_POST_failover` in patroni/api.py)."""


def look(site: Site, host: str) -> Leaderless:
    """Read the state of the cluster for a failover to `host`. Changes nothing."""
    consensus, nodes, writable = _who_leads(site)
    return Leaderless(host, consensus, nodes, writable, _positions(site))


def _who_leads(site: Site) -> tuple[Consensus, dict[str, NodeStatus | str], tuple[str, ...]]:
    """Return the Raft status, each Patroni's status, and the hosts that accept writes. This is fast."""
    context = site.context
    names, node, self_ = context.db_names, NodeFact(context.inventory.ports.patroni), in_recovery(context)
    consensus = look_at_raft(site)
    facts = site.look(dict.fromkeys(names, (node, self_)))
    nodes = {name: _said(facts, node, name) for name in names}
    rows = {name: facts.known(self_, name) for name in names}
    return consensus, nodes, tuple(name for name, found in rows.items() if found and found[0][0] is False)


def _said(facts: Facts, node: NodeFact, name: str) -> NodeStatus | str:
    try:
        return facts.get(node, name)
    except NotKnown as reason:
        return f"Patroni is not responding: {reason.reason}"


def _positions(site: Site) -> dict[str, Position | str]:
    """Return each node's WAL position, or why it is unknown. May take minutes (`position.TIMEOUT`)."""
    data = DataFact(layout(site.context).data)
    facts = site.look(dict.fromkeys(site.context.db_names, (data,)))

    def reach(name: str) -> Position | str:
        if name not in site.hosts:
            return "host is unreachable"
        found = facts.known(data, name)
        if found is not None and not found.present:
            return NO_DATA
        return read_position(site.context, site.hosts[name])

    names = site.context.db_names
    return dict(zip(names, at_once(reach, names), strict=True))


def fail_over(site: Site, seen: Leaderless, *, accept_loss: bool) -> int:
    """Promote `seen.host` and return its new timeline.

    Raises `Refused` if the earlier or the current state forbids it, or if data would be lost without `accept_loss`;
    `HostError` if Patroni rejects it; and `NotConverged` on timeout.
    """
    refusal = why_not_fail_over(seen) or (refuse_loss(seen) if seen.farther and not accept_loss else None)
    refusal = refusal or why_not_fail_over(_again(site, seen))
    if refusal:
        raise refusal
    site.say(f"promoting {seen.host} at {seen.positions[seen.host]}")
    _ask(site, seen.host)
    return _await(site, seen.host)


def _again(site: Site, seen: Leaderless) -> Leaderless:
    """Return `seen` with the current roles: a primary may have appeared while the positions were read.

    Patroni would not catch that. It checks whether a candidate is synchronous only for a switchover, and checks the
    current leader only if the request names one (`is_failover_possible`, patroni/api.py).
    """
    consensus, nodes, writable = _who_leads(site)
    return replace(seen, consensus=consensus, nodes=nodes, writable=writable)


def _ask(site: Site, host: str) -> None:
    """Send the request to Patroni on `host`. An inconclusive response is no error: the caller polls the outcome."""
    try:
        answer = ask(site.context, site.hosts[host], "POST", "/failover", {"candidate": host}, ANSWER)
    except TimeoutError:
        return
    except (OSError, http.client.HTTPException) as error:
        raise HostError(host, f"Patroni did not respond to the failover request: {error}") from error
    if answer.status in REFUSALS:
        said = words_of(answer)
        raise HostError(
            host,
            f"Patroni rejected the failover with HTTP {answer.status}{said and f': {said}'}",
            hint="kbpg diagnose",
        )


def _await(site: Site, host: str) -> int:
    context = site.context
    node, self_ = NodeFact(context.inventory.ports.patroni), in_recovery(context)
    for _ in site.poll(DEADLINE, each=[host]):
        facts = site.look(dict.fromkeys(context.db_names, (node, self_)))
        leaders = [n for n in context.db_names if (found := facts.known(node, n)) and found.leads]
        rows, mine = facts.known(self_, host), facts.known(node, host)
        if leaders == [host] and mine and rows and rows[0][0] is False:
            return mine.timeline
        if leaders and host not in leaders:
            raise NotConverged(
                f"{' and '.join(leaders)} became the primary instead of {host}", hint="kbpg status"
            )
    raise NotConverged(
        f"timed out after {DEADLINE:g} s waiting for {host} to become the primary",
        detail=log_lines(site, PATRONI, host),
        hint="kbpg diagnose",
    )
