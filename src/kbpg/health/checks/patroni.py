"""Health checks for Patroni: availability, a single agreed primary, maintenance mode and PostgreSQL settings."""

import re
from collections.abc import Iterable
from dataclasses import replace

from kbpg.cluster.assessment import rules
from kbpg.cluster.outage.permit import Denial, Resume, authorize
from kbpg.cluster.outage.refusals import instead_of_resume
from kbpg.cluster.outage.verdict import is_advisable
from kbpg.engine.model import CLUSTER
from kbpg.engine.transport.sql import AUTHENTICATION_FAILED
from kbpg.health.check import (
    CONTAINER_FAULT,
    HOST_FAULT,
    NO_SINGLE_PRIMARY,
    NODE_FAULT,
    Check,
    Observation,
)
from kbpg.health.checks.containers import LOG_REMEDY, last_log_lines, observe_unresponsive
from kbpg.health.checks.harmful_settings import HARMFUL_SETTING
from kbpg.health.checks.overrides import (
    alter_system_settings,
    check_alter_system_overrides,
    reset_parameter_remedy,
)
from kbpg.health.checks.remedies import is_rejoining
from kbpg.health.checks.startup import observe_start_failure
from kbpg.health.finding import Action, Repair, Severity
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.document import version_tuple
from kbpg.services.alter_system import SAFE_SETTINGS
from kbpg.services.data_directory import DataFact
from kbpg.services.divergence import BranchFact, describe_divergence, most_written
from kbpg.services.layout import PATRONI
from kbpg.services.patroni import CLONING_STATE, UNCONFIRMED_PAUSE_KEY
from kbpg.steps.resources.patroni import DynamicConfig

FIXED_PATRONI = "5.0.0"


def check_patroni_responding(snapshot: Snapshot) -> Iterable[Observation]:
    for problem in snapshot.health.of_kind(rules.PATRONI_UNRESPONSIVE):
        host, why = problem.host, problem.detail
        if snapshot.is_running(host, PATRONI):
            fresh = snapshot.is_recently_started(host, PATRONI)
            seen = f"Patroni is not responding{', but has only just started' if fresh else ''}: {why}"
            yield observe_unresponsive(snapshot, host, seen)


def paused_nodes(snapshot: Snapshot) -> list[str]:
    return [host for host, node in snapshot.on_nodes(snapshot.ask.node).items() if node.paused]


def _describe_node(snapshot: Snapshot, host: str) -> str:
    node = snapshot.patroni_status(host)
    if node:
        return f"{node.role}, {node.state}, timeline {node.timeline or 'unknown'}"
    return "unreachable" if host in snapshot.unreachable else snapshot.query_error(snapshot.ask.node, host)


def check_split_brain(snapshot: Snapshot) -> Iterable[Observation]:
    if not snapshot.health.of_kind(rules.SPLIT_BRAIN):
        return
    leaders = snapshot.health.state.acting_primaries
    fact = BranchFact(snapshot.context.superuser_login())
    branches = {host: found for host in leaders if (found := snapshot.facts.get_or_none(fact, host))}
    if len(branches) == len(leaders):
        keep = most_written(branches)
        lines = [
            *describe_divergence(branches),
            f"the remedy keeps {keep}, which has written most, as the primary; you can name another. "
            "The others' data directories are renamed, and kept",
        ]
        remedy = f"{{kbpg}} failover demote-others --to {keep}"
    else:
        lines = [
            f"{host}: {_describe_node(snapshot, host)}; could not read its WAL position: "
            f"{snapshot.query_error(fact, host) or 'PostgreSQL is in recovery'}"
            for host in leaders
            if host not in branches
        ]
        remedy = "{kbpg} diagnose"
    lines.append(
        "do not restart or resume Patroni: it would rewind one node, which discards that node's writes"
    )
    yield Observation(
        CLUSTER, f"{' and '.join(leaders)} are accepting writes", tuple(lines), remedy, about=tuple(leaders)
    )


def check_primary_disagreement(snapshot: Snapshot) -> Iterable[Observation]:
    leader = snapshot.primary
    for problem in snapshot.health.of_kind(rules.PRIMARY_DISPUTED):
        host = problem.host
        seen = snapshot.health.state.primary_seen_by[problem.host]
        member = snapshot.member_status(host)
        lines = [f"{leader} reports itself as the primary, but {host} sees {seen or 'no primary'}"]
        if member:
            lines.append(
                f"consensus on {host}: quorum {member.has_quorum}, term {member.term}, commit {member.commit_index}"
            )
        repair = Repair(
            Action.RESTART_PATRONI,
            host,
            f"restart the container {PATRONI} on the replica {host}, so that it reads the cluster's state again",
            "this replica is unavailable for a few seconds",
        )
        yield Observation(
            host,
            f"sees {seen or 'no node'} as the primary, but the primary is {leader}",
            tuple(lines),
            repair=repair if host != leader else None,
        )


def check_postgres_running(snapshot: Snapshot) -> Iterable[Observation]:
    for host, node in snapshot.on_nodes(snapshot.ask.node).items():
        if node.is_running or node.state == CLONING_STATE or is_rejoining(snapshot, host):
            continue
        if snapshot.awaited_transactions(host):
            continue
        data = snapshot.facts.get_or_none(DataFact(snapshot.paths.data_mount), host)
        if data and data.is_placeholder:
            yield Observation(
                host,
                "it keeps the data from before a restore, and lacks the disk space to run a replica as well",
                remedy="{kbpg} restore discard",
                severity=Severity.WARNING,
            )
            continue
        if not node.paused and (failure := observe_start_failure(snapshot, host)):
            yield failure
            continue
        yield Observation(
            host,
            f"Patroni reports `{node.state}`"
            + (" and is in maintenance mode, so it will not start PostgreSQL" if node.paused else ""),
            last_log_lines(snapshot, host, PATRONI),
            (snapshot.way_out or "{kbpg} resume") if node.paused else "",
            severity=Severity.WARNING if "starting" in node.state else None,
        )


def check_postgres_responding(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the nodes whose PostgreSQL responds to Patroni but not to kbpg.

    `batch.query_hosts` has already retried them. A rejected password is reported as `role-password`.
    """
    for problem in snapshot.health.of_kind(rules.POSTGRES_UNRESPONSIVE, rules.LOGIN_REJECTED):
        host = problem.host
        node = snapshot.patroni_status(host)
        why = snapshot.query_error(snapshot.ask.postgres, host)
        if node and node.is_running and AUTHENTICATION_FAILED not in why:
            seen = f"Patroni reports `{node.state}`, but PostgreSQL is not responding to kbpg: {why}"
            yield observe_unresponsive(snapshot, host, seen)


def check_patroni_versions(snapshot: Snapshot) -> Iterable[Observation]:
    found = {host: node.version for host, node in snapshot.on_nodes(snapshot.ask.node).items()}
    if len(set(found.values())) > 1:
        yield Observation(CLUSTER, ", ".join(f"{host} {version}" for host, version in found.items()))


def check_patroni_release(snapshot: Snapshot) -> Iterable[Observation]:
    if snapshot.context.inventory.cluster.synchronous == "off" or not snapshot.context.inventory.has_failover:
        return
    running = {node.version for node in snapshot.on_nodes(snapshot.ask.node).values()}
    known = [version for version in running if re.fullmatch(r"\d+(\.\d+)+", version)]
    if older := sorted(each for each in known if version_tuple(each) < version_tuple(FIXED_PATRONI)):
        yield Observation(CLUSTER, f"Patroni {', '.join(older)} is running")


PATRONI_CHECKS = (
    Check(
        "patroni-silent",
        "Patroni is not responding",
        Severity.CRITICAL,
        "this node's role is unknown, even to HAProxy, so it receives no clients and cannot take part in a failover",
        LOG_REMEDY,
        check_patroni_responding,
        explained_by=(*CONTAINER_FAULT, "consensus-lost", "raft-rebuild-unfinished", "data-unreadable"),
    ),
    Check(
        "two-leaders",
        "split brain: more than one primary",
        Severity.CRITICAL,
        "the nodes' data is diverging; while both claim the leader lock, "
        "a proxy that reaches both sends writes to neither",
        "{kbpg} failover demote-others --to HOST",
        check_split_brain,
        explained_by=(),
    ),
    Check(
        "postgres-down",
        "PostgreSQL is not running",
        Severity.CRITICAL,
        "this node serves no clients and does not replicate new writes",
        LOG_REMEDY,
        check_postgres_running,
        explained_by=(
            *CONTAINER_FAULT,
            "raft-rebuild-unfinished",
            "site-fenced",
            "data-permissions",
            "data-foreign",
            "data-unreadable",
            "data-shared",
            "replica-no-checkpoint",
            "replica-diverged",
            "replica-foreign",
            "replica-password",
            "node-stalled",
        ),
    ),
    Check(
        "postgres-silent",
        "PostgreSQL is not responding to kbpg",
        Severity.CRITICAL,
        "it responds to Patroni on the Unix socket, but not to superuser connections over the network: other "
        "clients may be locked out too, and kbpg cannot check or repair anything in it",
        LOG_REMEDY,
        check_postgres_responding,
        explained_by=(*CONTAINER_FAULT, "primary-stalled", "node-stalled"),
        part=PATRONI,
    ),
    Check(
        "leader-disagreement",
        "a node disagrees about which node is the primary",
        Severity.WARNING,
        "its view of the cluster may be stale, as after a network partition or restart, and it may act on it",
        "{kbpg} diagnose repair --host {host}",
        check_primary_disagreement,
        explained_by=(*HOST_FAULT, *NO_SINGLE_PRIMARY, "raft-password", "raft-silent", "raft-isolated"),
    ),
    Check(
        "versions-differ",
        "the nodes run different Patroni versions",
        Severity.WARNING,
        "an upgrade was not completed; the nodes may not understand each other's settings",
        "{kbpg} step 02",
        check_patroni_versions,
        explained_by=("container-old", "container-unmanaged"),
    ),
    Check(
        "patroni-outdated",
        "this Patroni release can lose acknowledged commits",
        Severity.WARNING,
        f"before {FIXED_PATRONI}, Patroni can count a replica as synchronous before it has every commit, and "
        "promote it in a failover",
        f"set versions.patroni to {FIXED_PATRONI} or newer, then: {{kbpg}} apply-all",
        check_patroni_release,
        explained_by=("container-old", "container-unmanaged"),
    ),
)


# --- Maintenance mode and settings ---


def check_maintenance_mode(snapshot: Snapshot) -> Iterable[Observation]:
    """Report that automatic failover is off. The repair is offered only if it may be permitted."""
    if not snapshot.health.of_kind(rules.PATRONI_PAUSED):
        return
    evidence = [f"reported by {', '.join(paused_nodes(snapshot))}"]
    configs = snapshot.on_nodes(snapshot.ask.config).values()
    if requested_at := next((found for each in configs if (found := each.get(UNCONFIRMED_PAUSE_KEY))), ""):
        evidence.append(
            f"requested at {requested_at} by a `kbpg pause` that failed or was interrupted, so it may be unintended"
        )
    paused = Observation(CLUSTER, "Patroni is paused", tuple(evidence))
    decision = authorize(snapshot.outage, Resume())
    if snapshot.health.of_kind(rules.SPLIT_BRAIN):
        why = "two nodes are accepting writes; on resume, Patroni rewinds one and discards its unreplicated writes"
        yield replace(paused, remedy="resolve the split brain first; its remedy ends the pause", why=why)
    elif isinstance(decision, Denial) and not is_advisable(decision):
        verdict = instead_of_resume(snapshot.outage, decision)
        yield replace(paused, remedy=verdict.advice(snapshot.kbpg_command), why=verdict.cause)
    else:
        risk = "Patroni takes control again, and may start or stop PostgreSQL on a node that someone is working on"
        repair = Repair(Action.RESUME_PATRONI, CLUSTER, "turn off Patroni's maintenance mode", risk)
        yield replace(paused, repair=repair)


def check_pending_restart(snapshot: Snapshot) -> Iterable[Observation]:
    # A restart would apply manual changes, so `drift` has to revert them first
    drifted = any(True for _ in snapshot.drifted_resources(DynamicConfig))
    for host, node in snapshot.on_nodes(snapshot.ask.node).items():
        if not node.pending_restart:
            continue
        waiting = [name for name, (_, _, pending) in snapshot.postgres_settings(host).items() if pending]
        is_primary = host == snapshot.primary
        repair = Repair(
            Action.RESTART_POSTGRESQL,
            host,
            f"restart PostgreSQL on {host} through Patroni",
            "causes a switchover: clients reconnect"
            if is_primary
            else "this replica is unavailable for a few seconds",
        )
        yield Observation(
            host,
            "a parameter change requires a PostgreSQL restart"
            + (f": {', '.join(waiting)}" if waiting else ""),
            repair=None if drifted else repair,
        )


def check_unsafe_settings(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the nodes on which a setting that protects data or passwords has an unsafe value."""
    for host in snapshot.connected_db_hosts:
        settings = snapshot.postgres_settings(host)
        own = alter_system_settings(snapshot, host)
        for name, expected in SAFE_SETTINGS.items():
            value = settings.get(name, (expected, "", False))[0]
            if value != expected:
                more = reset_parameter_remedy(snapshot, host, name) if name in own else {}
                lines = ("set with ALTER SYSTEM, in postgresql.auto.conf",) if more else ()
                yield Observation(host, f"{name} is {value}, not {expected}", lines, subject=name, **more)


SETTINGS_CHECKS = (
    Check(
        "unsafe-setting",
        "a setting that protects data is off",
        Severity.CRITICAL,
        "a crash or power failure may corrupt the database, or passwords are stored with a weak hash",
        "{kbpg} step 02",
        check_unsafe_settings,
        explained_by=(),
    ),
    Check(
        "patroni-paused",
        "Patroni is in maintenance mode",
        Severity.WARNING,
        "there is no automatic failover: if the primary fails, writes stop until an operator intervenes",
        "{kbpg} resume",
        check_maintenance_mode,
        explained_by=("restore-unfinished",),
    ),
    Check(
        "setting-overridden",
        "a parameter is overridden by ALTER SYSTEM",
        Severity.WARNING,
        "postgresql.auto.conf overrides the inventory on this node only, so the value changes after a failover",
        "alter system reset PARAMETER",
        check_alter_system_overrides,
        explained_by=NODE_FAULT,
    ),
    HARMFUL_SETTING,
    Check(
        "pending-restart",
        "restart pending",
        Severity.WARNING,
        "a changed parameter is not in effect yet, and would take effect unexpectedly at the next restart",
        "{kbpg} step 02",
        check_pending_restart,
        explained_by=NODE_FAULT,
    ),
)
