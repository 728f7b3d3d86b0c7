"""Patroni: it answers, one node leads, and all nodes agree who."""

from __future__ import annotations

from collections.abc import Iterable

from kbpg.engine.model import CLUSTER
from kbpg.health.check import CONTAINER_FAULT, HOST_FAULT, LEADERLESS, NODE_FAULT, Check, Observation
from kbpg.health.checks.containers import last_lines
from kbpg.health.checks.remedies import leading, overridden, reset
from kbpg.health.finding import Action, Repair, Severity
from kbpg.health.snapshot import Snapshot
from kbpg.hosts.sql import REFUSED
from kbpg.resources.patroni import DynamicConfig
from kbpg.services.data_directory import DataFact
from kbpg.services.layout import PATRONI, layout
from kbpg.services.patroni import CREATING, LEADER_ROLES, UNCONFIRMED_PAUSE, Member


def silent(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the nodes whose container runs and whose REST API does not answer."""
    for host in snapshot.db:
        why = snapshot.why_not(snapshot.ask.node, host)
        if why and snapshot.state(host, PATRONI) == "running":
            fresh = snapshot.fresh(host, PATRONI)
            yield Observation(
                host,
                f"Patroni does not answer{', but was started just now' if fresh else ''}: {why}",
                last_lines(snapshot, host, PATRONI),
                snapshot.on_host(host, f"docker logs --tail 50 {PATRONI}"),
                severity=Severity.WARNING if fresh else None,
            )


def no_leader(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield that no node that can be seen leads."""
    if snapshot.leaders or _hidden_leader(snapshot):
        return
    shown = [f"{name}: {_shown(snapshot, name)}" for name in snapshot.context.db_names]
    everywhere = tuple(snapshot.context.db_names)
    idle = paused_nodes(snapshot)
    yield Observation(
        CLUSTER,
        "no node says that it leads" + ("; Patroni is paused, so that none takes over" if idle else ""),
        tuple(shown),
        "{kbpg} resume" if idle else "",
        about=everywhere,
    )


def paused_nodes(snapshot: Snapshot) -> list[str]:
    """Return the nodes that say that Patroni is paused."""
    return [host for host in snapshot.db if (node := snapshot.node(host)) and node.paused]


def _hidden_leader(snapshot: Snapshot) -> bool:
    """Return whether a host that kbpg cannot reach leads, as a replica that streams from it shows."""
    for host in snapshot.db:
        node, seen = snapshot.node(host), leader_seen(snapshot.members(host) or ())
        if node and node.receiving and seen in snapshot.unreachable:
            return True
    return False


def _shown(snapshot: Snapshot, host: str) -> str:
    node = snapshot.node(host)
    if node:
        return f"{node.role}, {node.state}, timeline {node.timeline or 'unknown'}"
    return "unreachable" if host in snapshot.unreachable else snapshot.why_not(snapshot.ask.node, host)


def two_leaders(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield that more than one node leads, or takes writes."""
    leaders = leading(snapshot)
    if len(leaders) < 2:
        return
    votes = [seen for host in snapshot.db if (seen := leader_seen(snapshot.members(host) or ()))]
    right = max(votes, key=votes.count) if votes else ""
    wrong = [host for host in leaders if host != right]
    lines = [f"{host}: {_shown(snapshot, host)}" for host in leaders]
    if right in leaders and votes.count(right) > len(votes) / 2:
        lines.append(f"most nodes see {right} as the leader")
        lines.append(
            f"what {wrong[0]} alone has written is lost as soon as Patroni rewinds it: save it first"
        )
        remedy = snapshot.on_host(wrong[0], f"docker stop {PATRONI}")
    else:
        remedy = "{kbpg} status"
    yield Observation(
        CLUSTER, f"{' and '.join(leaders)} take writes", tuple(lines), remedy, about=tuple(leaders)
    )


def leader_seen(members: Iterable[Member]) -> str:
    """Return who leads by a node's memory of the cluster; empty for nobody."""
    return next((member.name for member in members if member.role in LEADER_ROLES), "")


def disagree(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the nodes whose memory of the cluster has another leader than the one that leads."""
    leader = snapshot.leader
    for host in snapshot.db if leader else ():
        members = snapshot.members(host)
        seen = leader_seen(members) if members is not None else leader
        if seen == leader:
            continue
        raft = snapshot.raft(host)
        lines = [f"{leader} leads by its own word, and {host} remembers {seen or 'nobody'}"]
        if raft:
            lines.append(
                f"Raft on {host}: quorum {raft.has_quorum}, term {raft.term}, commit {raft.commit_index}"
            )
        repair = Repair(
            Action.RESTART_PATRONI,
            host,
            f"restart the container {PATRONI} on the replica {host}, so that it reads the consensus anew",
            "this replica is away for some seconds",
        )
        yield Observation(
            host,
            f"thinks that {seen or 'nobody'} leads, but it is {leader}",
            tuple(lines),
            repair=repair if host != leader else None,
        )


def postgres_down(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the nodes whose Patroni answers and whose PostgreSQL does not run."""
    for host in snapshot.db:
        node = snapshot.node(host)
        if not node or node.runs or node.state == CREATING:
            continue
        data = snapshot.facts.known(DataFact(layout(snapshot.context).data), host)
        if data and data.held:
            yield Observation(
                host,
                "it keeps the data of before a restore, and has no room for a replica's",
                remedy="{kbpg} restore --discard",
                severity=Severity.WARNING,
            )
            continue
        yield Observation(
            host,
            f"Patroni says `{node.state}`" + (", and is paused: it starts nothing" if node.paused else ""),
            last_lines(snapshot, host, PATRONI),
            "{kbpg} resume" if node.paused else snapshot.on_host(host, f"docker logs --tail 50 {PATRONI}"),
            severity=Severity.WARNING if "starting" in node.state else None,
        )


def postgres_silent(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the nodes whose PostgreSQL answers Patroni, and kbpg's superuser nothing at all.

    That is judged after a second look (`batch.look`). A password that is refused is what `role-password` tells.
    """
    for host in snapshot.db:
        node, why = snapshot.node(host), snapshot.why_not(snapshot.ask.views.node, host)
        if not node or not node.runs or REFUSED in why:
            continue
        if all(snapshot.why_not(fact, host) for fact in snapshot.ask.views.on_db()):
            yield Observation(
                host,
                f"Patroni says `{node.state}`, but PostgreSQL gives kbpg no answer: {why}",
                last_lines(snapshot, host, PATRONI),
                snapshot.on_host(host, f"docker logs --tail 50 {PATRONI}"),
                severity=Severity.WARNING if snapshot.fresh(host, PATRONI) else None,
            )


def versions(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield that the nodes run different versions of Patroni."""
    found = {host: node.version for host in snapshot.db if (node := snapshot.node(host))}
    if len(set(found.values())) > 1:
        yield Observation(CLUSTER, ", ".join(f"{host} {version}" for host, version in found.items()))


PATRONI_CHECKS = (
    Check(
        "patroni-silent",
        "Patroni does not answer",
        Severity.CRITICAL,
        "nobody, HAProxy included, can tell what this node is, so it gets no clients and does not fail over",
        "docker logs --tail 50 patroni",
        silent,
        explained_by=(*CONTAINER_FAULT, "raft-rebuild-unfinished", "data-unreadable"),
    ),
    Check(
        "two-leaders",
        "two leaders",
        Severity.CRITICAL,
        "writes go to two histories, and those of one will be lost",
        "docker stop patroni",
        two_leaders,
        explained_by=(),
    ),
    Check(
        "no-leader",
        "no leader",
        Severity.CRITICAL,
        "nothing can be written",
        "{kbpg} raft status",
        no_leader,
        explained_by=(*NODE_FAULT, "raft-rebuild-unfinished", "raft-no-quorum"),
    ),
    Check(
        "postgres-down",
        "PostgreSQL does not run",
        Severity.CRITICAL,
        "this node neither serves nor keeps a copy of what is written now",
        "docker logs --tail 50 patroni",
        postgres_down,
        explained_by=(
            *CONTAINER_FAULT,
            "raft-rebuild-unfinished",
            "data-permissions",
            "data-foreign",
            "data-unreadable",
            "data-shared",
            "replica-no-checkpoint",
            "replica-diverged",
            "replica-foreign",
            "replica-password",
        ),
    ),
    Check(
        "postgres-silent",
        "PostgreSQL does not answer kbpg",
        Severity.CRITICAL,
        "it answers Patroni over its socket, and nothing that comes over the network as the superuser: others may be "
        "kept out as well, and nothing in it is looked at, or mended",
        "docker logs --tail 50 patroni",
        postgres_silent,
        explained_by=CONTAINER_FAULT,
        part=PATRONI,
    ),
    Check(
        "leader-disagreement",
        "a node sees another leader",
        Severity.WARNING,
        "its memory of the cluster is stale: it was cut off, or has just restarted; it might act on it",
        "{kbpg} diagnose --repair --host {host}",
        disagree,
        explained_by=(*HOST_FAULT, *LEADERLESS, "raft-password", "raft-silent", "raft-isolated"),
    ),
    Check(
        "versions-differ",
        "different versions of Patroni",
        Severity.WARNING,
        "an upgrade was left half-way; the nodes may not understand each other's settings",
        "{kbpg} step 02",
        versions,
        explained_by=("container-old", "container-unmanaged"),
    ),
)


# --- Settings: a pause, a restart that waits, parameters that are unsafe or were set past Patroni ---


PROTECTIVE = {"fsync": "on", "full_page_writes": "on", "password_encryption": "scram-sha-256"}


def paused(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield that automatic failover is switched off; with two primaries only a person may switch it on."""
    nodes = paused_nodes(snapshot)
    if not nodes:
        return
    two = len(leading(snapshot)) > 1
    configs = [snapshot.facts.known(snapshot.ask.config, host) or {} for host in snapshot.db]
    asked = next((found for each in configs if (found := each.get(UNCONFIRMED_PAUSE))), "")
    unconfirmed = (
        f"asked for by a `kbpg pause` of {asked} that failed, or was broken off: nobody may know of it"
    )
    risk = "Patroni acts again: whoever works by hand on a node may find PostgreSQL started or stopped there"
    yield Observation(
        CLUSTER,
        "Patroni is paused",
        (f"paused by {', '.join(nodes)}", *([unconfirmed] if asked else [])),
        why="two nodes take writes; when the pause ends, Patroni rewinds one, and what only that has is lost"
        if two
        else "",
        repair=None if two else Repair(Action.RESUME_PATRONI, CLUSTER, "end Patroni's pause", risk),
    )


def pending_restart(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the nodes on which a parameter waits for a restart."""
    # A restart would put in force what somebody changed by hand; `drift` changes it back first
    drifted = any(True for _ in snapshot.differing(DynamicConfig))
    for host in snapshot.db:
        node = snapshot.node(host)
        if not node or not node.pending_restart:
            continue
        waiting = [name for name, (_, _, pending) in snapshot.settings(host).items() if pending]
        leads = host == snapshot.leader
        repair = Repair(
            Action.RESTART_POSTGRESQL,
            host,
            f"restart PostgreSQL on {host} through Patroni",
            "a switchover: clients reconnect" if leads else "this replica is away for some seconds",
        )
        yield Observation(
            host,
            "a parameter waits for a restart of PostgreSQL" + (f": {', '.join(waiting)}" if waiting else ""),
            repair=None if drifted else repair,
        )


def unprotected(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the nodes where a setting that protects acknowledged commits is off."""
    for host in snapshot.db:
        settings, own = snapshot.settings(host), overridden(snapshot, host)
        for name, wanted in PROTECTIVE.items():
            value = settings.get(name, (wanted, "", False))[0]
            if value != wanted:
                more = reset(snapshot, host, name) if name in own else {}
                lines = ("set with ALTER SYSTEM, in postgresql.auto.conf",) if more else ()
                yield Observation(host, f"{name} is {value}, not {wanted}", lines, subject=name, **more)


def by_hand(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the parameters that kbpg sets through Patroni, and that ALTER SYSTEM sets otherwise on a node."""
    for host in snapshot.db:
        config = snapshot.facts.known(snapshot.ask.config, host) or {}
        ours = config.get("postgresql", {}).get("parameters", {})
        for name, (value, _) in overridden(snapshot, host).items():
            if name in ours and str(ours[name]) != value:
                yield Observation(
                    host,
                    f"{name} is set to {value} with ALTER SYSTEM, and to {ours[name]} by Patroni",
                    subject=name,
                    **reset(snapshot, host, name),
                )


SETTINGS_CHECKS = (
    Check(
        "unsafe-setting",
        "a setting that protects data is off",
        Severity.CRITICAL,
        "a crash or a power cut may damage the database, or passwords are stored weakly",
        "{kbpg} step 02",
        unprotected,
        explained_by=(),
    ),
    Check(
        "patroni-paused",
        "Patroni is paused",
        Severity.WARNING,
        "there is no automatic failover: when the leader fails, writes stop until somebody acts",
        "{kbpg} resume",
        paused,
        explained_by=("restore-unfinished",),
    ),
    Check(
        "setting-overridden",
        "a parameter was set past Patroni",
        Severity.WARNING,
        "postgresql.auto.conf wins over what the inventory says, on this node alone: it changes with a failover",
        "alter system reset PARAMETER",
        by_hand,
        explained_by=NODE_FAULT,
    ),
    Check(
        "pending-restart",
        "restart pending",
        Severity.WARNING,
        "a changed parameter is not in force yet, and would come into force at the next failover, unannounced",
        "{kbpg} step 02",
        pending_restart,
        explained_by=NODE_FAULT,
    ),
)
