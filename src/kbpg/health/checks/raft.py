"""Health checks for Patroni's Raft cluster: quorum, membership, password and log."""

import shlex
from collections.abc import Iterable

from kbpg.cluster.assessment import rules
from kbpg.cluster.outage.verdict import decide
from kbpg.cluster.replicas import why_not_stop_patroni
from kbpg.engine.model import CLUSTER
from kbpg.health.check import (
    CONTAINER_FAULT,
    HOST_FAULT,
    NO_PRIMARY_REMEDY,
    Check,
    Observation,
    observe_problems,
)
from kbpg.health.checks.containers import LOG_REMEDY, last_log_lines, observe_unresponsive
from kbpg.health.checks.remedies import find_raft_log_error
from kbpg.health.finding import Action, Repair, Severity
from kbpg.health.snapshot import Snapshot
from kbpg.services.consensus import member_addresses
from kbpg.services.layout import PATRONI
from kbpg.services.raft import (
    RAFT_PATCH,
    UNPATCHED_RISK,
    RaftConnectionClosed,
    RaftPasswordMismatch,
    RaftPatchFact,
)

MEMBER_FAULT = (*CONTAINER_FAULT, "raft-rebuild-unfinished", "raft-password", "raft-silent", "patroni-silent")
"""Findings that explain why a member is disconnected from its peers."""


def check_raft_password(snapshot: Snapshot) -> Iterable[Observation]:
    odd = [host for host in snapshot.connected_voters if _has_wrong_password(snapshot, host)]
    if odd and len(odd) == len(snapshot.context.topology.voters):
        path = snapshot.inventory.credentials_path
        yield Observation(
            CLUSTER,
            f"all Raft members use a different password from the one in {path}",
            (f"seen on {', '.join(odd)}", "restore the file from a backup"),
            "{kbpg} credentials path",
            about=tuple(odd),
        )
        return
    for host in odd:
        yield Observation(
            host,
            snapshot.query_error(snapshot.ask.member, host),
            last_log_lines(snapshot, host, PATRONI),
            repair=Repair(
                Action.RESTART_PATRONI,
                host,
                f"rewrite the files of step 02 on {host} and restart its container {PATRONI}",
                "this node is unavailable for a few seconds",
                {"step": "02"},
            ),
        )


def _has_wrong_password(snapshot: Snapshot, host: str) -> bool:
    error = snapshot.facts.get_error(snapshot.ask.member, host)
    if not isinstance(error, RaftPasswordMismatch) or not snapshot.is_running(host, PATRONI):
        return False
    return not isinstance(error, RaftConnectionClosed) or not snapshot.is_recently_started(host, PATRONI)


def check_corrupt_raft_log(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the nodes whose Patroni exits at every start because it cannot read its Raft log."""
    path = snapshot.paths.raft_dir
    for host in snapshot.connected_voters:
        if snapshot.member_status(host) or snapshot.container_state(host, PATRONI) not in (
            "running",
            "restarting",
        ):
            continue
        if found := find_raft_log_error(snapshot, host):
            description, evidence = found
            repair, remedy = _raft_log_repair_and_remedy(snapshot, host)
            yield Observation(
                host,
                f"Patroni exits at startup: could not read the Raft log in {path} ({description})",
                evidence,
                remedy,
                repair=repair,
            )


def _raft_log_repair_and_remedy(snapshot: Snapshot, host: str) -> tuple[Repair | None, str]:
    """Return the repair and remedy for a corrupt log. There is no repair unless the other members have a quorum."""
    seen = snapshot.health.state.store
    if why_not_stop_patroni(host, seen.members[host], tuple(snapshot.primaries), seen.responding_members):
        return None, snapshot.way_out or "{kbpg} consensus status"
    will = (
        f"stop {PATRONI} on {host}, move its Raft log aside, and restart it with an empty log that its peers "
        "refill; the PostgreSQL data is not changed"
    )
    risk = "quorum is lost if another member fails during the repair"
    return Repair(Action.RENEW_RAFT_LOG, host, will, risk), ""


def check_raft_responding(snapshot: Snapshot) -> Iterable[Observation]:
    for problem in snapshot.health.of_kind(rules.MEMBER_UNRESPONSIVE):
        host = problem.host
        if not _has_wrong_password(snapshot, host) and snapshot.is_running(host, PATRONI):
            yield observe_unresponsive(snapshot, host, problem.detail)


def check_quorum(snapshot: Snapshot) -> Iterable[Observation]:
    found = snapshot.health.state.store.responding_members
    if not found or not snapshot.health.of_kind(rules.NO_QUORUM):
        return
    names = {address: name for name, address in member_addresses(snapshot.context).items()}
    down = {
        names.get(partner, partner) for status in found.values() for partner in status.disconnected_partners
    }
    lines = [
        f"{host}: term {status.term}, commit {status.commit_index}, connected to "
        + (", ".join(names.get(p, p) for p, there in status.partners.items() if there) or "no peers")
        for host, status in found.items()
    ]
    about = tuple(sorted(down & set(names.values()))) or (CLUSTER,)
    yield Observation(
        CLUSTER,
        f"no quorum: no connection to {', '.join(sorted(down)) or 'the other members'}",
        tuple(lines),
        decide(snapshot.outage).advice("{kbpg}"),
        about=about,
    )


def check_isolated_members(snapshot: Snapshot) -> Iterable[Observation]:
    seen = snapshot.health.state.store
    others = ", ".join(seen.hosts_with_quorum)
    for problem in snapshot.health.of_kind(rules.MEMBER_ISOLATED):
        partners = seen.responding_members[problem.host].partners
        lines = tuple(f"{p}: {'connected' if there else 'disconnected'}" for p, there in partners.items())
        yield Observation(problem.host, f"has no quorum, unlike {others}", lines)


def check_unreachable_members(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the members that a member with a quorum cannot reach.

    Two members that cannot reach each other are one fault, reported for the one that comes first in the inventory.
    """
    store = snapshot.health.state.store
    order = snapshot.context.db_names
    missed: dict[str, list[str]] = {}
    for problem in snapshot.health.of_kind(rules.MEMBER_UNREACHABLE):
        if store.responding_members[problem.host].has_quorum:
            missed.setdefault(problem.peer, []).append(problem.host)
    for name in order:
        mutual = [host for host in missed.get(name, ()) if name in missed.get(host, ())]
        later = order[order.index(name) :]
        hosts = [host for host in missed.get(name, ()) if host not in mutual or host in later]
        if not hosts:
            continue
        others = "".join(f"; it cannot reach {host} either" for host in hosts if host in mutual)
        partner = store.members[name]
        yield Observation(
            name,
            f"{', '.join(hosts)} cannot reach this {store.title} member at {partner}{others}",
            remedy=snapshot.format_ssh_command(
                hosts[0], f"timeout 3 bash -c '</dev/tcp/{partner.replace(':', '/')}'"
            ),
        )


def check_members_not_in_inventory(snapshot: Snapshot) -> Iterable[Observation]:
    store = snapshot.health.state.store
    names, ghosts = store.members, store.members_not_in_inventory
    for problem in snapshot.health.of_kind(rules.MEMBER_NOT_IN_INVENTORY):
        partner = problem.peer
        hosts = ghosts[problem.peer]
        total = len(names) + len(ghosts)
        yield Observation(
            CLUSTER,
            problem.title,
            (
                f"seen by {', '.join(hosts)}",
                f"a quorum needs {total // 2 + 1} of {total} members, but the inventory has {len(names)} db hosts",
            ),
            f"{{kbpg}} consensus remove-member {shlex.quote(partner)}",
            repair=Repair(
                Action.REMOVE_RAFT_MEMBER,
                CLUSTER,
                f"remove {partner} from the {store.title} cluster",
                "none, if that host is permanently gone",
                {"member": partner},
            ),
            subject=partner,
        )


def check_raft_patch(snapshot: Snapshot) -> Iterable[Observation]:
    hosts = [host for host, patched in snapshot.on_nodes(RaftPatchFact()).items() if not patched]
    hosts = [host for host in hosts if not snapshot.is_between_stores(host)]
    if hosts and snapshot.inventory.has_failover:
        remedy = "{kbpg} apply-all" if snapshot.inventory.build.patch_patroni else ""
        yield Observation(CLUSTER, f"Patroni on {', '.join(hosts)} lacks {RAFT_PATCH}", remedy=remedy)


def report_raft_deprecation(snapshot: Snapshot) -> Iterable[Observation]:
    yield Observation(
        CLUSTER, f"Patroni {snapshot.inventory.versions.patroni} with Raft as its consensus store"
    )


CHECKS = (
    Check(
        "raft-password",
        "wrong Raft password",
        Severity.CRITICAL,
        "members with different passwords cannot communicate, so this node does not count toward the quorum",
        "{kbpg} diagnose repair --host {host}",
        check_raft_password,
    ),
    Check(
        "raft-log-damaged",
        "the Raft log is corrupt",
        Severity.CRITICAL,
        "a power loss can leave the log truncated or zeroed; Patroni then cannot start, and this node does not "
        "count toward the quorum. If the other members have a quorum, they have all of the log's contents",
        "{kbpg} diagnose repair --host {host}",
        check_corrupt_raft_log,
        explained_by=(*HOST_FAULT, "raft-rebuild-unfinished"),
        part=PATRONI,
    ),
    Check(
        "raft-silent",
        "Raft is not responding",
        Severity.CRITICAL,
        "this node does not count toward the quorum",
        LOG_REMEDY,
        check_raft_responding,
        explained_by=(*CONTAINER_FAULT, "raft-rebuild-unfinished", "consensus-lost", "patroni-silent"),
    ),
    Check(
        "raft-no-quorum",
        "Raft has no quorum",
        Severity.CRITICAL,
        "there is no failover, and without failsafe_mode no primary, until a majority of the members is connected",
        NO_PRIMARY_REMEDY,
        check_quorum,
        explained_by=MEMBER_FAULT,
    ),
    Check(
        "raft-isolated",
        "a Raft member is cut off from the quorum",
        Severity.CRITICAL,
        "this node is isolated from the others: its view of the cluster is stale, and it cannot be promoted",
        "{kbpg} consensus status",
        check_isolated_members,
        explained_by=MEMBER_FAULT,
    ),
    Check(
        "raft-unreachable",
        "a Raft member is unreachable from its peers",
        Severity.WARNING,
        "quorum may be lost if another member fails",
        "{kbpg} consensus status",
        check_unreachable_members,
        explained_by=(*MEMBER_FAULT, "raft-isolated", "raft-no-quorum"),
    ),
    Check(
        "raft-ghost",
        "a Raft member is not in the inventory",
        Severity.WARNING,
        "a member that no longer exists still counts toward the majority, so the next node failure may lose quorum",
        "{kbpg} apply-all, or {kbpg} consensus remove-member ADDRESS:PORT",
        check_members_not_in_inventory,
        explained_by=(),
    ),
    Check(
        "raft-member-missing",
        "a Raft member's peer list is incomplete",
        Severity.WARNING,
        "the members disagree about the membership, and therefore about what a quorum is",
        "{kbpg} consensus status",
        observe_problems(rules.MEMBER_LIST_INCOMPLETE),
        explained_by=(*MEMBER_FAULT, "raft-no-quorum"),
    ),
    Check(
        "raft-unpatched",
        "Raft can lose acknowledged entries",
        Severity.WARNING,
        UNPATCHED_RISK,
        "set build.patch_patroni: auto or consensus: etcd in the inventory, then: {kbpg} apply-all",
        check_raft_patch,
        explained_by=("cluster-unmanaged",),
    ),
    Check(
        "raft-deprecated",
        "Raft in Patroni is deprecated",
        Severity.NOTICE,
        "Patroni's authors deprecated it in 3.0 and no longer maintain it; kbpg pins the versions it was tested with",
        "set consensus: etcd in the inventory (docs/etcd.md), then: {kbpg} apply-all",
        report_raft_deprecation,
        explained_by=(),
    ),
)
