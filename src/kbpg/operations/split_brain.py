"""Resolve a split brain: keep one primary, and clone it to the nodes that do not follow it.

Their data directories are renamed while Patroni is stopped, because it would rewind them. Patroni is paused until the
remaining primary has the leader lock: only then does it accept one that is on an older timeline.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace

from kbpg.cluster.clone_size import require_disk_space
from kbpg.cluster.node_progress import poll_while_advancing
from kbpg.cluster.outage.permit import KeepPrimary, Permit
from kbpg.cluster.outage.reader import read_outage
from kbpg.cluster.outage.refusals import require_permit
from kbpg.cluster.patroni_change import patch_dynamic_config, request_patroni_change
from kbpg.cluster.replicas import ReplicaInspector
from kbpg.cluster.single_copy import allow_single_copy
from kbpg.common.errors import HostError, KbpgError, NotConverged, Refused
from kbpg.common.local import load_host_script
from kbpg.engine.model import Runtime
from kbpg.operations import patroni_pause
from kbpg.operations.failover import request_promotion
from kbpg.operations.reinit import await_streaming
from kbpg.operations.tablespaces import clear_tablespaces, read_tablespace_locations
from kbpg.services.checkpointer import restart_patroni_container
from kbpg.services.divergence import Branch, BranchFact
from kbpg.services.files import directory_timestamp
from kbpg.services.layout import PATRONI, PATRONI_STOP_TIMEOUT, host_paths
from kbpg.services.patroni import ClusterFact, NodeFact, streaming_replicas
from kbpg.steps.resources.container import read_log_tail

DIVERGED_SUFFIX = ".diverged-"
TIMEOUT = 60.0
"""Seconds for Patroni to start or, in addition to `ttl`, to take the leader lock."""
# This fences one primary after another, so it does not wait for a slow checkpoint
_STOP_AND_RENAME = (
    f'trap "" HUP PIPE; docker stop --time {PATRONI_STOP_TIMEOUT} {PATRONI} >/dev/null'
    ' && mkdir -p "$0" && mv -T "$0" "$1" && sync -d "${1%/*}"'
)


@dataclass(frozen=True)
class Resolution:
    """`primary` stays, and is cloned to `replaced`. `branches` has all current primaries."""

    primary: str
    branches: Mapping[str, Branch]
    replaced: tuple[str, ...]
    at_risk: tuple[str, ...]
    leaves_one_node: bool = False


def read_branches(runtime: Runtime) -> dict[str, Branch]:
    """Return the WAL of each node that accepts writes."""
    fact = BranchFact(runtime.context.superuser_login())
    names = runtime.context.db_names
    facts = runtime.refresh_facts(dict.fromkeys(names, (fact,)))
    return {name: found for name in names if (found := facts.get_or_none(fact, name))}


def plan_resolution(runtime: Runtime, primary: str) -> Resolution:
    """Return what the user has to confirm. Changes nothing. Raises `Refused`."""
    runtime.context.inventory.topology.require_promotable(primary)
    context = runtime.context
    permit = require_permit(read_outage(runtime), KeepPrimary(primary), given_up=context.db_names)
    branches = read_branches(runtime)
    if primary not in branches or len(branches) < 2:
        raise Refused(
            f"cannot demote the others: could not read the WAL of {primary} and of another primary",
            detail=[f"nodes known to accept writes: {', '.join(branches) or 'none'}"],
            hint="kbpg diagnose",
        )
    node = NodeFact(context.inventory.ports.patroni)
    names = [n for n in context.db_names if n in runtime.hosts]
    facts = runtime.refresh_facts(dict.fromkeys(names, (node,)))
    staying = {primary, *streaming_replicas(facts, node, primary, names)}
    # The other primaries come last, so that an interrupted run can be repeated
    replaced = sorted((name for name in names if name not in staying), key=branches.__contains__)
    size = ReplicaInspector(context, primary).read_state(runtime).size
    for name in replaced:
        seen = replace(
            ReplicaInspector(context, name).read_state(runtime), leaders=(primary,), leader_size=size
        )
        if why := seen.foreign:
            raise Refused(
                f"cannot clone {primary} to {name}: {why}", hint="fix that, and run this command again"
            )
        require_disk_space(runtime, seen, keep=True, then="run this command again")
    is_alone = staying.intersection(context.topology.promotable) == {primary}
    return Resolution(primary, branches, tuple(replaced), permit.at_risk, leaves_one_node=is_alone)


def resolve(runtime: Runtime, plan: Resolution) -> dict[str, list[str]]:
    """Return the directories with the former data, by host. Raises `KbpgError`."""
    permit = require_permit(read_outage(runtime), KeepPrimary(plan.primary), plan.at_risk)
    tablespaces = read_tablespace_locations(runtime, plan.primary)
    try:
        disconnected = _pause(runtime, plan)
        kept = {name: _move_data_aside(runtime, name, tablespaces) for name in plan.replaced}
        for name in (each for each in disconnected if each not in plan.replaced):
            runtime.report(f"{name}: restarting Patroni, which has lost contact with the consensus store")
            _restart_patroni(runtime, name)
        _pass_abandoned_timelines(runtime, plan)
        _await_leader_lock(runtime, permit)
        if plan.leaves_one_node:
            allow_single_copy(runtime, plan.primary)
    except KbpgError as error:
        error.detail = (*error.detail, "Patroni may still be paused, so that it rewinds no node")
        error.hint = "kbpg diagnose"
        raise
    patroni_pause.resume(runtime)
    for name in (each for each in runtime.context.db_names if each in runtime.hosts and each != plan.primary):
        await_streaming(runtime, name)
    return kept


def _pause(runtime: Runtime, plan: Resolution) -> list[str]:
    """Pause Patroni, and return the nodes that do not notice. They may be why there is a split brain."""
    for name in plan.branches:
        with suppress(HostError):
            patch_dynamic_config(runtime, name, {"pause": True}, insist=False)
    for _ in runtime.poll(runtime.context.inventory.timers.ttl, each=[plan.primary]):
        running, unresponsive = patroni_pause.find_pause_mismatches(runtime, paused=True)
        if not running:
            break
    if {*running, *unresponsive} == set(runtime.context.db_names):
        raise NotConverged("could not pause Patroni on any node")
    return running


def _move_data_aside(runtime: Runtime, name: str, tablespaces: list[str]) -> list[str]:
    """After a failure Patroni stays stopped."""
    inventory = runtime.context.inventory
    host = runtime.hosts[name]
    path = host_paths(runtime.context).pgdata
    aside = f"{path}{DIVERGED_SUFFIX}{directory_timestamp()}"
    host.run(["sh", "-c", _STOP_AND_RENAME, path, aside], timeout=PATRONI_STOP_TIMEOUT + TIMEOUT)
    runtime.report(f"{name}: stopped, and its data moved to {aside}")
    mounts = inventory.postgresql.mounts
    version = inventory.versions.postgresql
    kept = clear_tablespaces(host, aside, tablespaces, mounts, version=version, keep=True)
    _restart_patroni(runtime, name)
    return [aside, *kept]


def _restart_patroni(runtime: Runtime, name: str) -> None:
    node = NodeFact(runtime.context.inventory.ports.patroni)
    restart_patroni_container(runtime, name)
    if not runtime.wait_for(node, name, TIMEOUT, lambda found: found.paused):
        detail = read_log_tail(runtime, PATRONI, name)
        raise NotConverged(f"Patroni on {name} has not rejoined the cluster", detail=detail)


def needs_new_timeline(runtime: Runtime, plan: Resolution) -> bool:
    """Disaster recovery follows the newest timeline in the archive, which must not be an abandoned one."""
    newest = max(each.timeline for name, each in plan.branches.items() if name != plan.primary)
    return runtime.context.inventory.backup is not None and newest >= plan.branches[plan.primary].timeline


def _pass_abandoned_timelines(runtime: Runtime, plan: Resolution) -> None:
    if needs_new_timeline(runtime, plan):
        runtime.report(f"{plan.primary}: restarting PostgreSQL on a new timeline")
        files = [
            word for each in plan.branches.values() for file in each.history_files.items() for word in file
        ]
        script = load_host_script("new-timeline.sh")
        runtime.hosts[plan.primary].run(
            ["docker", "exec", PATRONI, "sh", "-c", script, "sh", *files], timeout=1200
        )


def _await_leader_lock(runtime: Runtime, permit: Permit) -> None:
    """A paused Patroni takes a free lock for a running primary, but neither starts nor promotes PostgreSQL."""
    context = runtime.context
    primary = permit.node
    host = runtime.hosts[primary]
    node = NodeFact(context.inventory.ports.patroni)
    cluster = ClusterFact(context.inventory.ports.patroni)
    for _ in poll_while_advancing(runtime, [primary], context.inventory.timers.ttl + TIMEOUT):
        facts = runtime.refresh_facts({primary: (node, cluster)})
        if (found := facts.get_or_none(node, primary)) is None:
            continue
        leaders = [each.name for each in facts.get_or_none(cluster, primary) or () if each.holds_leader_lock]
        if found.is_primary and leaders == [found.name]:
            return
        with suppress(HostError):  # the next poll shows the outcome
            if found.state == "stopped":
                request_patroni_change(context, host, "POST", "/restart", {"timeout": TIMEOUT})
            elif found.is_running and not found.is_primary and not leaders:
                request_promotion(runtime, permit)
    raise NotConverged(
        f"{primary} has not taken the leader lock", detail=read_log_tail(runtime, PATRONI, primary)
    )
