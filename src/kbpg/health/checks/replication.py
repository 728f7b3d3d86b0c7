"""Health checks for replication: streaming, lag, synchronous standbys and replication slots."""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from kbpg.cluster.assessment import rules
from kbpg.cluster.subtransactions import describe_transactions, release_command
from kbpg.engine.model import CLUSTER
from kbpg.health.check import (
    HOST_FAULT,
    NO_SINGLE_PRIMARY,
    REPLICA_HOST_FAULT,
    Check,
    Observation,
    observe_problems,
)
from kbpg.health.checks.remedies import (
    REJOINING,
    REPAIR_COMMAND,
    BrokenReplica,
    diagnose_replica,
    format_psql_command,
    has_postgresql_reported,
    has_same_system_identifier,
)
from kbpg.health.checks.replacement import confirm_damage
from kbpg.health.checks.second_checks import SECOND_CHECKS
from kbpg.health.diagnosis_hooks import DiagnosisHooks
from kbpg.health.finding import Action, Repair, Severity, step_repair
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.cdc import member_slot_name
from kbpg.inventory.document import format_exact_size
from kbpg.services.layout import PATRONI
from kbpg.services.patroni import CLONING_STATE
from kbpg.services.templates import sql_literal

# --- Lag, synchronous standbys and slots ---


def check_replay_paused(snapshot: Snapshot) -> Iterable[Observation]:
    for host in (problem.host for problem in snapshot.health.of_kind(rules.REPLAY_PAUSED)):
        yield Observation(
            host,
            "WAL replay is paused",
            remedy=format_psql_command(snapshot, host, "select pg_wal_replay_resume()"),
            # A delayed replica is paused to save its data from a mistake
            repair=None
            if snapshot.inventory.topology.delay_of(host)
            else Repair(
                Action.RESUME_REPLAY,
                host,
                f"resume WAL replay on {host}",
                "if replay was paused in order to read older data there, that data is lost",
            ),
        )


def drop_slot_sql(slot: str) -> str:
    return f"select pg_drop_replication_slot({sql_literal(slot).strip()})"


def check_unused_slots(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the inactive physical slots that retain WAL and belong to no member.

    Permanent slots in Patroni's configuration (`slots`) are skipped. Patroni drops unknown slots itself, except those
    in `ignore_slots` and, for a time, those of members that have left (`_drop_incorrect_slots` in
    patroni/postgresql/slots.py). It would recreate one of the latter immediately if it were dropped.
    """
    leader = snapshot.primary
    ours = {member_slot_name(name) for name in snapshot.context.db_names}
    rows = snapshot.on_primary(snapshot.ask.views.slots)
    config = (snapshot.on_primary(snapshot.ask.config)) or {}
    ours |= set(config.get("slots") or ())
    lasts = int(config.get("member_slots_ttl") or 0)
    for name, kind, active, status, kept in rows or ():
        if not leader or active or name in ours or kind != "physical":
            continue
        keeps = f"retains {format_exact_size(int(kept or 0))} of WAL ({status})"
        if lasts and not _matches_ignore_slots(str(name), config.get("ignore_slots") or ()):
            yield Observation(
                leader,
                f'slot "{name}" belongs to a member that has left, and {keeps}',
                remedy=f"wait: Patroni drops it {lasts} s after the member was last seen, and would recreate it "
                "until then (timers.member_slots_ttl)",
                severity=Severity.NOTICE,
                subject=str(name),
            )
            continue
        yield Observation(
            leader,
            f'slot "{name}" is unused and {keeps}',
            remedy=format_psql_command(snapshot, leader, drop_slot_sql(str(name))),
            subject=str(name),
        )


def _matches_ignore_slots(slot: str, matchers: Iterable[Mapping[str, Any]]) -> bool:
    """Return whether `ignore_slots` matches this physical slot (`ignore_replication_slot` in Patroni's slots.py)."""
    return any(
        each.get("name") in (None, slot)
        and each.get("type") in (None, "", "physical")
        and not (each.get("database") or each.get("plugin"))
        for each in matchers
    )


REPLICATION_CHECKS = (
    Check(
        "replica-lag",
        "high replication lag",
        Severity.WARNING,
        "it takes no new reads beyond haproxy.replica_max_lag or replica_max_delay, and must replay this much WAL "
        "after a failover; a query on the replica can delay replay for up to max_standby_streaming_delay (30 s)",
        "{kbpg} status --watch",
        observe_problems(rules.LAGGING, rules.DELAYED),
        explained_by=(*HOST_FAULT, "replica-replay-paused", "node-stalled"),
    ),
    Check(
        "replica-replay-paused",
        "WAL replay is paused",
        Severity.WARNING,
        "the replica receives WAL but does not apply it: queries return stale data, and its disk fills up",
        "select pg_wal_replay_resume()",
        check_replay_paused,
    ),
    Check(
        "slot-unused",
        "unused replication slot",
        Severity.WARNING,
        "it prevents the primary from removing WAL, which can fill the disk",
        "select pg_drop_replication_slot('SLOT')",
        check_unused_slots,
    ),
)


# --- Replicas that are not streaming ---


UNCONFIRMED_DAMAGE = (
    "this replica receives no WAL, but only one check shows the cause, so its data may be intact; restart it "
    "first, and if that does not help, see docs/emergencies.md#replica-does-not-start"
)


def check_streaming_failure(cause: str, snapshot: Snapshot) -> Iterable[Observation]:
    for host in snapshot.connected_db_hosts:
        found = diagnose_replica(snapshot, host)
        if found and found.cause == cause and not _is_catching_up_from_archive(snapshot, host):
            leader = snapshot.primary or ""
            full = diagnose_slot_exhaustion(snapshot, leader) if cause == "replica-slot-missing" else None
            seen = Observation(
                host,
                f"is not streaming from {leader}: {found.description}",
                (*found.evidence, full[0]) if full else found.evidence,
                full[1] if full else "",
                repair=None if full else _choose_replica_repair(found, leader),
            )
            yield _with_damage_repair(snapshot, seen, found, leader) if cause in SECOND_CHECKS else seen


def _with_damage_repair(
    snapshot: Snapshot, seen: Observation, found: BrokenReplica, leader: str
) -> Observation:
    host = found.host
    if not has_same_system_identifier(snapshot, host, leader):
        return seen
    damage = confirm_damage(
        host,
        has_failed_itself=has_postgresql_reported(snapshot, found),
        second_check=SECOND_CHECKS[found.cause](snapshot, host, leader),
    )
    if damage is None:
        # After a restart, Patroni tries to rewind again, and PostgreSQL logs why it cannot follow
        return replace(seen, why=UNCONFIRMED_DAMAGE, repair=_restart_repair(host))
    return replace(seen, evidence=(*seen.evidence, damage.evidence), repair=damage.repair(leader))


def check_replicas_rejoining(snapshot: Snapshot) -> Iterable[Observation]:
    for host in snapshot.connected_db_hosts:
        found = diagnose_replica(snapshot, host)
        if found and found.cause == REJOINING:
            yield Observation(
                host, f"is rejoining as a replica of {snapshot.primary}: {found.description}", found.evidence
            )


def check_awaited_transactions(snapshot: Snapshot) -> Iterable[Observation]:
    primary = snapshot.primary or ""
    for host in snapshot.connected_db_hosts:
        if sessions := snapshot.awaited_transactions(host):
            yield Observation(
                host,
                f"is starting, and waits for the end of {describe_transactions(primary, sessions)}",
                ("it starts by itself after the commit; terminating a session rolls its transaction back",),
                release_command(primary, sessions),
            )


def _is_catching_up_from_archive(snapshot: Snapshot, host: str) -> bool:
    """Return whether archived WAL is being fetched for this replica.

    Its log then looks like that of a broken replica, but a re-clone or restart would only set it back.
    """
    return any(
        hooks.is_catching_up(snapshot, host) for hooks in snapshot.context.capabilities.hooks(DiagnosisHooks)
    )


def check_required_wal_removed(snapshot: Snapshot) -> Iterable[Observation]:
    yield from check_streaming_failure("replica-wal-removed", snapshot)
    for host in snapshot.connected_db_hosts:
        found = diagnose_replica(snapshot, host)
        if found and _is_catching_up_from_archive(snapshot, host):
            yield Observation(
                host,
                "is catching up from the WAL archive",
                found.evidence,
                "{kbpg} status --watch",
                why="it cannot be promoted until it has caught up; streaming then resumes automatically",
                severity=Severity.WARNING,
            )


def diagnose_slot_exhaustion(snapshot: Snapshot, leader: str) -> tuple[str, str] | None:
    """Return the evidence and remedy if all replication slots are in use, or None if one can be created."""
    rows = snapshot.facts.get_or_none(snapshot.ask.views.slots, leader) or ()
    most = snapshot.postgres_settings(leader).get("max_replication_slots", ("", "", False))[0]
    if not most.isdigit() or len(rows) < int(most):
        return None
    ours = {member_slot_name(name) for name in snapshot.context.db_names}
    idle = [str(name) for name, _, active, *_ in rows if not active and name not in ours]
    names = ", ".join(str(row[0]) for row in rows)
    return (
        f"all {most} replication slots on {leader} are in use: {names}",
        format_psql_command(snapshot, leader, drop_slot_sql(idle[0]))
        if idle
        else "raise max_replication_slots in the inventory, then {kbpg} apply-all",
    )


def _choose_replica_repair(found: BrokenReplica, leader: str) -> Repair | None:
    host = found.host
    if found.cause == "replica-slot-missing":
        slot = member_slot_name(host)
        will = f'create the replication slot "{slot}" on {leader}'
        risk = f"{leader} retains WAL until {host} has received it, up to max_slot_wal_keep_size"
        return Repair(Action.CREATE_SLOT, host, will, risk, {"leader": leader, "slot": slot})
    if found.cause == "replica-password":
        will = f"set Patroni's passwords on {host}, and those of its roles, from the credentials file"
        return step_repair("02", CLUSTER, will)
    return None


def _restart_repair(host: str) -> Repair:
    return Repair(
        Action.RESTART_PATRONI,
        host,
        f"restart the container {PATRONI} on the replica {host}",
        "this replica is unavailable for a few seconds",
    )


def check_replicas_streaming(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the replicas that are not streaming and whose log shows no known cause."""
    for host in snapshot.connected_db_hosts:
        found = diagnose_replica(snapshot, host)
        node = snapshot.patroni_status(host)
        if (
            found is None
            or node is None
            or found.cause in rules.STREAMING_FAILURES
            or _is_catching_up_from_archive(snapshot, host)
        ):
            continue
        if node.state == CLONING_STATE:
            seen = "is being cloned from the primary"
            yield Observation(host, seen, found.evidence, "{kbpg} status", severity=Severity.WARNING)
        else:
            yield Observation(
                host,
                f"is not streaming from {snapshot.primary} (Patroni reports `{node.state}`)"
                + (f": {found.description}" if found.description else ""),
                found.evidence,
                _format_tcp_test_command(snapshot, host) if found.description else "",
                severity=Severity.WARNING if snapshot.is_recently_started(host, PATRONI) else None,
                repair=_restart_repair(host),
            )


def _format_tcp_test_command(snapshot: Snapshot, host: str) -> str:
    address = snapshot.inventory.host(snapshot.primary or host).address
    port = snapshot.inventory.ports.postgresql
    return snapshot.format_ssh_command(host, f"timeout 3 bash -c '</dev/tcp/{address}/{port}'")


STREAMING_CHECKS = (
    Check(
        REJOINING,
        "a former primary is rejoining as a replica",
        Severity.WARNING,
        "it serves no reads and cannot be promoted until it streams; stopping it during pg_rewind would leave its "
        "data unusable",
        "wait; {kbpg} status --watch shows when it streams",
        check_replicas_rejoining,
    ),
    Check(
        "replica-awaits-transaction",
        "a starting replica waits for a transaction on the primary",
        Severity.WARNING,
        "it receives WAL, but accepts no connections while a transaction with more than 64 subtransactions "
        "(savepoints or exception blocks that write) is open; a restart or a new clone would wait too",
        "let the transaction finish, or terminate its session",
        check_awaited_transactions,
    ),
    Check(
        "replica-no-checkpoint",
        "no valid checkpoint record",
        Severity.CRITICAL,
        "this replica's data is corrupt or incompletely copied, so PostgreSQL cannot start; it must be reinitialized",
        REPAIR_COMMAND,
        partial(check_streaming_failure, "replica-no-checkpoint"),
        explained_by=(*REPLICA_HOST_FAULT, *NO_SINGLE_PRIMARY),
    ),
    Check(
        "replica-diverged",
        "replica has diverged from the primary",
        Severity.CRITICAL,
        "this replica has WAL that the primary lacks, so it cannot follow; it must be rewound or reinitialized",
        REPAIR_COMMAND,
        partial(check_streaming_failure, "replica-diverged"),
        explained_by=(*REPLICA_HOST_FAULT, *NO_SINGLE_PRIMARY),
    ),
    Check(
        "replica-wal-removed",
        "the primary has removed WAL that this replica needs",
        Severity.CRITICAL,
        "with backups configured, the replica catches up from the WAL archive automatically; without them, or if "
        "the archive lacks that WAL too, it must be cloned again",
        REPAIR_COMMAND,
        check_required_wal_removed,
        explained_by=(*REPLICA_HOST_FAULT, *NO_SINGLE_PRIMARY),
    ),
    Check(
        "replica-foreign",
        "replica belongs to another cluster",
        Severity.CRITICAL,
        "its system identifier differs from the primary's; kbpg does not delete another cluster's data",
        "find out which cluster the data on {host} belongs to, and move it elsewhere",
        partial(check_streaming_failure, "replica-foreign"),
        explained_by=(*REPLICA_HOST_FAULT, "identity-differs"),
    ),
    Check(
        "replica-password",
        "wrong replication password",
        Severity.CRITICAL,
        "the replica cannot log in to the primary, so it receives no WAL",
        "{kbpg} step 02",
        partial(check_streaming_failure, "replica-password"),
        explained_by=(*REPLICA_HOST_FAULT, "role-password", "role-missing"),
    ),
    Check(
        "replica-slot-missing",
        "replication slot missing",
        Severity.CRITICAL,
        "the replica requests a slot that does not exist on the primary, so it receives no WAL",
        REPAIR_COMMAND,
        partial(check_streaming_failure, "replica-slot-missing"),
        explained_by=(*REPLICA_HOST_FAULT, *NO_SINGLE_PRIMARY),
    ),
    Check(
        "replica-not-streaming",
        "replica is not streaming",
        Severity.CRITICAL,
        "this replica is falling behind, and promoting it would lose the commits that it has not received",
        REPAIR_COMMAND,
        check_replicas_streaming,
        explained_by=(
            *REPLICA_HOST_FAULT,
            *NO_SINGLE_PRIMARY,
            "postgres-down",
            "disk-full",
            "node-stalled",
            "raft-password",
            "raft-isolated",
        ),
    ),
)
