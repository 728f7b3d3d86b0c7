"""Replication: replicas keep up and acknowledge commits, and nothing is kept for nobody."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from kbpg.engine.model import CLUSTER
from kbpg.health.check import CONTAINER_FAULT, HOST_FAULT, LEADERLESS, Check, Observation
from kbpg.health.checks.remedies import BrokenReplica, clone, psql, replica, slot_name
from kbpg.health.finding import Action, Repair, Severity
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.document import human_size
from kbpg.resources.patroni import DynamicConfig
from kbpg.services.layout import PATRONI
from kbpg.services.patroni import CREATING, hosts_by_member
from kbpg.services.templates import sql_literal

# --- Replicas keep up and acknowledge commits, and slots keep WAL for somebody ---


def lagging(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the replicas that are farther behind than the proxies (or a failover) accept."""
    leader, limit = snapshot.leader, snapshot.inventory.haproxy.replica_max_lag
    if snapshot.inventory.cluster.synchronous == "off":
        limit = min(limit, snapshot.inventory.timers.maximum_lag_on_failover)
    rows = snapshot.facts.known(snapshot.ask.views.streaming, leader) if leader else None
    hosts = hosts_by_member(snapshot.facts, snapshot.ask.node, snapshot.db)
    for member, state, _, lag in rows or ():
        name = hosts.get(member)
        if state == "streaming" and isinstance(lag, int) and lag > limit and name:
            yield Observation(
                name,
                f"{lag:,} bytes behind {leader}, more than {human_size(limit)}",
                (f"replay of {name} as {leader} sees it",),
            )


def replay_paused(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the replicas whose replay somebody has paused."""
    for host in snapshot.db:
        rows = snapshot.facts.known(snapshot.ask.views.node, host)
        if rows and rows[0][0] and rows[0][4]:
            yield Observation(
                host,
                "replay is paused",
                remedy=psql(snapshot, host, "select pg_wal_replay_resume()"),
                repair=Repair(
                    Action.RESUME_REPLAY,
                    host,
                    f"let {host} replay on",
                    "if somebody paused it to look at older data there, that data is gone",
                ),
            )


def dropping(slot: str) -> str:
    """Return the query that drops a replication slot, whatever its name is."""
    return f"select pg_drop_replication_slot({sql_literal(slot).strip()})"


def no_synchronous(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield that no replica acknowledges commits, though the inventory wants one."""
    leader, wanted = snapshot.leader, snapshot.inventory.cluster.synchronous
    node = snapshot.node(leader) if leader else None
    if leader is None or node is None or wanted == "off":
        return
    if any(each.sync_state in ("sync", "quorum") and each.state == "streaming" for each in node.replicas):
        return
    names, _, _ = snapshot.settings(leader).get("synchronous_standby_names", ("unknown", "", False))
    changed = any(True for _ in snapshot.differing(DynamicConfig))
    stalls = " and writes wait" if wanted == "strict" else ""
    yield Observation(
        CLUSTER,
        f"no replica acknowledges what {leader} commits{stalls}: RPO is not 0",
        (
            f"synchronous_standby_names on {leader}: {names or 'empty'}",
            *(f"{each.name}: {each.state}, {each.sync_state}" for each in node.replicas),
        ),
        "{kbpg} step 02" if changed else "",
        about=tuple(name for name in snapshot.context.db_names if name != leader),
    )


def stale_slots(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the replication slots that keep log for nobody.

    Not the permanent ones, which somebody has told Patroni to make (`slots`). It drops what it does not know, except
    where it was told to leave it alone (`ignore_slots`), and, for a time, the slots of members that have left
    (`_drop_incorrect_slots`, patroni/postgresql/slots.py). Such a one it would make again at once.
    """
    leader = snapshot.leader
    ours = {slot_name(name) for name in snapshot.context.db_names}
    rows = snapshot.facts.known(snapshot.ask.views.slots, leader) if leader else None
    config = (snapshot.facts.known(snapshot.ask.config, leader) if leader else None) or {}
    ours |= set(config.get("slots") or ())
    lasts = int(config.get("member_slots_ttl") or 0)
    for name, kind, active, status, kept in rows or ():
        if not leader or active or name in ours or kind != "physical":
            continue
        keeps = f"keeps {human_size(int(kept or 0))} of log ({status})"
        if lasts and not _ignored(str(name), config.get("ignore_slots") or ()):
            yield Observation(
                leader,
                f'slot "{name}" is that of a member that has left, and {keeps}',
                remedy=f"wait: Patroni drops it {lasts} s after the member was last seen, and would make it anew "
                "before that (timers.member_slots_ttl)",
                severity=Severity.NOTICE,
                subject=str(name),
            )
            continue
        yield Observation(
            leader,
            f'slot "{name}" is nobody\'s and {keeps}',
            remedy=psql(snapshot, leader, dropping(str(name))),
            subject=str(name),
        )


def _ignored(slot: str, matchers: Iterable[Mapping[str, Any]]) -> bool:
    """Return whether Patroni leaves this physical slot alone (`ignore_replication_slot`, the same module)."""
    return any(
        each.get("name") in (None, slot)
        and each.get("type") in (None, "", "physical")
        and not (each.get("database") or each.get("plugin"))
        for each in matchers
    )


REPLICATION_CHECKS = (
    Check(
        "replica-lag",
        "replica lags behind",
        Severity.WARNING,
        "the proxies take it out of the read-only port, and after a failover it has this much to replay; a query on "
        "it may hold replay back for max_standby_streaming_delay (30 s)",
        "{kbpg} status --watch",
        lagging,
        explained_by=(*HOST_FAULT, "replica-replay-paused"),
    ),
    Check(
        "replica-replay-paused",
        "replay is paused",
        Severity.WARNING,
        "the replica receives and does not apply: readers see the past, and its disk fills",
        "select pg_wal_replay_resume()",
        replay_paused,
    ),
    Check(
        "synchronous-missing",
        "no synchronous standby",
        Severity.CRITICAL,
        "what is committed now exists once: if this leader is lost, so are its latest commits",
        "{kbpg} status",
        no_synchronous,
        explained_by=("raft-rebuild-unfinished",),
    ),
    Check(
        "slot-unused",
        "replication slot of nobody",
        Severity.WARNING,
        "it keeps the leader from removing log, until the disk is full",
        "select pg_drop_replication_slot('SLOT')",
        stale_slots,
    ),
)


# --- Every replica streams; where one does not, why ---


NAMED = (
    "replica-no-checkpoint",
    "replica-wal-removed",
    "replica-diverged",
    "replica-foreign",
    "replica-password",
    "replica-slot-missing",
)
CLONED = frozenset({"replica-no-checkpoint", "replica-wal-removed", "replica-diverged"})
"""What nothing but a new copy from the leader mends."""
EXPLAINED = (
    *CONTAINER_FAULT,
    "patroni-silent",
    "data-permissions",
    "data-foreign",
    "data-unreadable",
    "data-shared",
)


def because(cause: str) -> Callable[[Snapshot], Iterable[Observation]]:
    """Return the check that finds the replicas that do not stream for this reason."""

    def examine(snapshot: Snapshot) -> Iterable[Observation]:
        for host in snapshot.db:
            found = replica(snapshot, host)
            if found and found.cause == cause and not _catching_up(snapshot, host):
                leader = snapshot.leader or ""
                full = no_room(snapshot, leader) if cause == "replica-slot-missing" else None
                yield Observation(
                    host,
                    f"does not stream from {leader}: {found.said}",
                    (*found.evidence, full[0]) if full else found.evidence,
                    full[1] if full else "",
                    repair=None if full else _repair(snapshot, found, leader),
                )

    return examine


def _catching_up(snapshot: Snapshot, host: str) -> bool:
    """Return whether the backup agent is fetching archived WAL for this replica.

    Its log then looks like that of a broken replica, but a re-clone or restart would only set it back.
    """
    state = snapshot.backup_state(host)
    return state is not None and state.archive.catching_up


def wal_removed(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the replicas that need WAL which the primary has removed."""
    yield from because("replica-wal-removed")(snapshot)
    for host in snapshot.db:
        found = replica(snapshot, host)
        if found and _catching_up(snapshot, host):
            yield Observation(
                host,
                "is catching up from the WAL archive",
                found.evidence,
                "{kbpg} status --watch",
                why="it cannot take over until it has caught up; streaming then resumes automatically",
                severity=Severity.WARNING,
            )


def no_room(snapshot: Snapshot, leader: str) -> tuple[str, str] | None:
    """Return why neither Patroni nor kbpg can make a slot, and the remedy; None where there is room for one."""
    rows = snapshot.facts.known(snapshot.ask.views.slots, leader) or ()
    most = snapshot.settings(leader).get("max_replication_slots", ("", "", False))[0]
    if not most.isdigit() or len(rows) < int(most):
        return None
    ours = {slot_name(name) for name in snapshot.context.db_names}
    idle = [str(name) for name, _, active, *_ in rows if not active and name not in ours]
    drop = [dropping(name) for name in idle[:1]]
    names = ", ".join(str(row[0]) for row in rows)
    return (
        f"all {most} replication slots of {leader} are in use: {names}",
        psql(snapshot, leader, *drop)
        if drop
        else "raise max_replication_slots in the inventory, then {kbpg} apply-all",
    )


def _repair(snapshot: Snapshot, found: BrokenReplica, leader: str) -> Repair | None:
    host = found.host
    if found.cause in CLONED and _same_system(snapshot, host, leader):
        return clone(host, leader)
    if found.cause == "replica-slot-missing":
        slot = slot_name(host)
        will = f'create the replication slot "{slot}" on {leader}'
        risk = f"{leader} keeps its log for {host} until that has it, within max_slot_wal_keep_size"
        return Repair(Action.CREATE_SLOT, host, will, risk, {"leader": leader, "slot": slot})
    if found.cause == "replica-password":
        will = (
            f"write Patroni's passwords on {host}, and set those of its roles, as the credentials file says"
        )
        return Repair(Action.APPLY_STEP, CLUSTER, will, parameters={"step": "02"})
    return None


def _same_system(snapshot: Snapshot, host: str, leader: str) -> bool:
    """Return whether the leader is sure, and of the same cluster as this replica by both nodes' own word."""
    mine, its = snapshot.node(host), snapshot.node(leader)
    if mine is None or its is None or not its.leads or not its.system_identifier:
        return False
    return mine.system_identifier in ("", its.system_identifier)


def not_streaming(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the replicas that do not stream for a reason that their log does not tell."""
    for host in snapshot.db:
        found, node = replica(snapshot, host), snapshot.node(host)
        if found is None or node is None or found.cause in NAMED or _catching_up(snapshot, host):
            continue
        if node.state == CREATING:
            seen = "is being cloned from the leader"
            yield Observation(host, seen, found.evidence, "{kbpg} status", severity=Severity.WARNING)
        else:
            yield Observation(
                host,
                f"does not stream from {snapshot.leader} (Patroni says `{node.state}`)"
                + (f": {found.said}" if found.said else ""),
                found.evidence,
                _reach(snapshot, host) if found.said else "",
                severity=Severity.WARNING if snapshot.fresh(host, PATRONI) else None,
                repair=Repair(
                    Action.RESTART_PATRONI,
                    host,
                    f"restart the container {PATRONI} on the replica {host}",
                    "this replica is away for some seconds",
                ),
            )


def _reach(snapshot: Snapshot, host: str) -> str:
    """Return the command that tells whether the replica reaches the leader's PostgreSQL."""
    address = snapshot.inventory.host(snapshot.leader or host).address
    port = snapshot.inventory.ports.postgresql
    return snapshot.on_host(host, f"timeout 3 bash -c '</dev/tcp/{address}/{port}'")


REPAIR = "{kbpg} diagnose --repair --host {host}"
STREAMING_CHECKS = (
    Check(
        "replica-no-checkpoint",
        "no valid checkpoint record",
        Severity.CRITICAL,
        "the data of this replica is damaged or half copied: PostgreSQL cannot start on it, only a new copy helps",
        REPAIR,
        because("replica-no-checkpoint"),
        explained_by=(*EXPLAINED, *LEADERLESS),
    ),
    Check(
        "replica-diverged",
        "replica diverged",
        Severity.CRITICAL,
        "this replica has written what the leader has not, so it cannot follow; it needs a rewind or a new copy",
        REPAIR,
        because("replica-diverged"),
        explained_by=(*EXPLAINED, *LEADERLESS),
    ),
    Check(
        "replica-wal-removed",
        "the primary has removed WAL that this replica needs",
        Severity.CRITICAL,
        "with backups configured, the replica catches up from the WAL archive automatically; without them, or if "
        "the archive lacks that WAL too, it must be cloned again",
        REPAIR,
        wal_removed,
        explained_by=(*EXPLAINED, *LEADERLESS),
    ),
    Check(
        "replica-foreign",
        "replica of another cluster",
        Severity.CRITICAL,
        "its data has another system identifier than the leader's; kbpg does not remove data of another cluster",
        "{kbpg} step 01 --limit {host}",
        because("replica-foreign"),
        explained_by=(*EXPLAINED, "identity-differs"),
    ),
    Check(
        "replica-password",
        "wrong replication password",
        Severity.CRITICAL,
        "the replica cannot log in to the leader, so it receives nothing",
        "{kbpg} step 02",
        because("replica-password"),
        explained_by=(*EXPLAINED, "role-password", "role-missing"),
    ),
    Check(
        "replica-slot-missing",
        "replication slot missing",
        Severity.CRITICAL,
        "the replica asks the leader for a slot that is not there, and receives nothing",
        REPAIR,
        because("replica-slot-missing"),
        explained_by=(*EXPLAINED, *LEADERLESS),
    ),
    Check(
        "replica-not-streaming",
        "replica does not stream",
        Severity.CRITICAL,
        "this replica falls behind: it cannot take over without losing what it has not received",
        "{kbpg} diagnose --repair --host {host}",
        not_streaming,
        explained_by=(
            *EXPLAINED,
            *LEADERLESS,
            "postgres-down",
            "disk-full",
            "raft-password",
            "raft-isolated",
        ),
    ),
)
