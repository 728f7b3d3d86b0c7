"""Rebuild an etcd that has lost its quorum, or any store that has lost its keys. For Raft's quorum, see `raft.py`.

The store starts empty, and the primary writes Patroni's keys again.
A remaining member's keys are not used: they may be outdated, and name a leader or a synchronous standby that lacks
later commits.
"""

from dataclasses import dataclass, replace

from kbpg import steps
from kbpg.cluster.outage.permit import Permit
from kbpg.cluster.outage.refusals import why_store_needs_no_rebuild
from kbpg.cluster.patroni_change import await_stored_configuration
from kbpg.common.errors import NotConverged
from kbpg.common.phases import Progress
from kbpg.engine.model import Runtime
from kbpg.engine.run import Run
from kbpg.operations.failover import await_promotion
from kbpg.operations.raft import Rebuild
from kbpg.services.docker import DB_CONTAINERS, is_container_running
from kbpg.services.installed_certificates import certificate_facts, empty_hosts
from kbpg.services.layout import PATRONI
from kbpg.services.state_file import RAFT_REBUILD_STATE
from kbpg.services.store_loss import StoreInspector
from kbpg.steps import consensus
from kbpg.steps.resources.first_primary import (
    StoreRebuildPhase,
    choose_first_primary,
    prepare_empty_store,
)
from kbpg.steps.resources.wal_position import read_hosts_without_data


@dataclass(frozen=True)
class RebuildPlan:
    """`reset`: the members are replaced, because they have no quorum."""

    permit: Permit
    reset: bool

    @property
    def primary(self) -> str:
        return self.permit.node


def has_lost_only_keys(runtime: Runtime) -> bool:
    loss = StoreInspector(runtime.context).read_loss(runtime)
    interrupted = RAFT_REBUILD_STATE.hosts_having(runtime.context, RAFT_REBUILD_STATE.read_all(runtime))
    return bool(loss and not loss.lost and not interrupted)


def plan_rebuild(runtime: Runtime, without: tuple[str, ...], *, reset: bool) -> RebuildPlan:
    """Raises `Refused` if the store must not be rebuilt."""
    outage = Rebuild(runtime, without).read_state().outage
    if refused := why_store_needs_no_rebuild(outage):
        raise refused
    return RebuildPlan(choose_first_primary(runtime, without), reset)


def rebuild(runtime: Runtime, plan: RebuildPlan) -> bool:
    """Return whether the chosen node is the primary now; False if its Patroni is stopped. Raises `KbpgError`."""
    prepare_empty_store(runtime, plan.permit, reset=plan.reset)
    progress = Progress(runtime.report)
    if plan.reset:
        progress.begin(StoreRebuildPhase.CREATE_MEMBERS)
        _create_etcd_on_connected_hosts(runtime)
    containers = runtime.read(DB_CONTAINERS, plan.primary)
    if not is_container_running(containers, PATRONI):
        return False
    progress.begin(StoreRebuildPhase.AWAIT_PRIMARY)
    await_promotion(runtime, plan.primary)
    await_stored_configuration(runtime, plan.primary)
    return True


def _create_etcd_on_connected_hosts(runtime: Runtime) -> None:
    """A host with neither data nor the cluster's files is left out: their volume may not be mounted."""
    inventory = runtime.context.inventory
    empty = empty_hosts(runtime.context, runtime.refresh_facts(certificate_facts(runtime.context)))
    left_out = read_hosts_without_data(runtime).keys() & empty
    members = tuple(host for host in inventory.db if host.name in runtime.hosts and host.name not in left_out)
    connected = inventory.model_copy(update={"db": members})
    step = replace(steps.PATRONI, stages=consensus.store_stages)
    context = replace(runtime.context, inventory=connected, sibling=None)  # both clusters have members
    run = Run(context, runtime.hosts, runtime.controller, watched=False)
    if errors := [each.error for each in run.apply([step]).outcomes if each.error]:
        raise NotConverged(f"could not rebuild etcd: {errors[0].message}", detail=errors[0].detail)
