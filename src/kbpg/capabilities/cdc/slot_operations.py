"""Create and drop a logical replication slot on all nodes, and check that the replicas have it."""

from collections.abc import Mapping, Sequence
from concurrent.futures import wait
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

lazy from psycopg.sql import SQL

from kbpg.capabilities.cdc.slots import NodeSlots, PermanentSlot, SlotsFact, is_upgrade_slot, permanent_slots
from kbpg.cluster.patroni_change import patch_dynamic_config
from kbpg.cluster.replicas import find_primary
from kbpg.common.errors import HostError, NotConverged, Refused, UsageError
from kbpg.common.parallel import awaited_pool
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import POLL_INTERVAL, Runtime
from kbpg.engine.transport import sql
from kbpg.services.compat_running_nodes import slots_patch_fact
from kbpg.services.patroni import ConfigFact, NodeFact, streaming_replicas
from kbpg.services.sql_facts import RowsFact

SETTLE_MARGIN = 30.0
"""Seconds, on top of two HA loop cycles, for every Patroni to act on a change to a slot."""
TRANSACTION_WAITS = 3
"""A new slot waits for the open write transactions up to this many times in a row (SnapBuildFindSnapshot)."""
_FEATURE = "logical-slots"


@dataclass(frozen=True)
class ClusterSlots:
    """Patroni's permanent slots, and the slots on the primary and on each streaming replica."""

    primary: str
    permanent: Mapping[str, PermanentSlot]
    on_primary: NodeSlots
    on_replicas: Mapping[str, NodeSlots]
    is_standby_site: bool = False

    def replicas_with(self, name: str) -> list[str]:
        return [host for host, found in self.on_replicas.items() if found.has_valid(name)]

    def require_permanent(self, name: str) -> PermanentSlot:
        """Raises `UsageError`."""
        if name not in self.permanent:
            raise UsageError(f"Patroni has no permanent logical slot {name}", hint="kbpg slots list")
        return self.permanent[name]


def read_slots(runtime: Runtime) -> ClusterSlots:
    """Raises `Refused` without a single primary, and `NotConverged` if it does not respond."""
    context = runtime.context
    primary = find_primary(runtime)
    port = context.inventory.ports.patroni
    slots = SlotsFact(context.superuser_login())
    config = ConfigFact(port)
    keepers = {primary, *context.topology.promotable}  # Patroni keeps no slots on a replica-only node
    names = [name for name in context.db_names if name in runtime.hosts and name in keepers]
    facts = runtime.refresh_facts(dict.fromkeys(names, (slots, config)))
    try:
        streaming = streaming_replicas(facts, NodeFact(port), primary, names)
        return ClusterSlots(
            primary,
            permanent_slots(facts.get(config, primary)),
            facts.get(slots, primary),
            {name: facts.get_or_none(slots, name) or NodeSlots({}) for name in names if name in streaming},
            "standby_cluster" in facts.get(config, primary),
        )
    except NotKnown as error:
        raise NotConverged(f"could not read the slots: {error.reason}", hint="kbpg diagnose") from error


def _settle_timeout(runtime: Runtime) -> float:
    return 2 * runtime.context.inventory.timers.loop_wait + SETTLE_MARGIN


def register_slot(runtime: Runtime, found: ClusterSlots, slot: PermanentSlot, timeline: int) -> None:
    """Write the slot's entry in Patroni's configuration. Raises `Refused` if a node would recreate the slot."""
    nodes = [found.primary, *found.on_replicas]
    if unprotected := _nodes_that_recreate_slots(runtime, nodes):
        raise Refused(
            f"Patroni on {', '.join(unprotected)} would recreate a lost logical slot", hint="kbpg apply-all"
        )
    patch_dynamic_config(runtime, found.primary, slot.config_patch(timeline))
    _await_entry(runtime, nodes, slot.name, PermanentSlot(slot.name, slot.database, slot.plugin, timeline))


def _nodes_that_recreate_slots(runtime: Runtime, nodes: Sequence[str]) -> list[str]:
    node = NodeFact(runtime.context.inventory.ports.patroni)
    patch = slots_patch_fact(runtime.context)
    facts = runtime.refresh_facts(dict.fromkeys(nodes, (node, patch)))

    def has_hook(name: str) -> bool:
        status = facts.get_or_none(node, name)
        return status is not None and _FEATURE in status.progress.features

    return [name for name in nodes if not has_hook(name) and facts.get_or_none(patch, name) != ((True,),)]


def _await_entry(runtime: Runtime, nodes: Sequence[str], name: str, entry: PermanentSlot | None) -> None:
    """Wait until these nodes have seen the entry, because Patroni drops unknown slots. Raises `NotConverged`."""
    config = ConfigFact(runtime.context.inventory.ports.patroni)
    for _ in runtime.poll(_settle_timeout(runtime), each=nodes):
        facts = runtime.refresh_facts(dict.fromkeys(nodes, (config,)))
        with suppress(NotKnown):
            if all(permanent_slots(facts.get(config, node)).get(name) == entry for node in nodes):
                return
    raise NotConverged(
        f"timed out waiting for Patroni to see the change to slot {name}", hint="kbpg diagnose"
    )


def create_slot(runtime: Runtime, slot: PermanentSlot) -> None:
    """Create a registered slot wherever it is missing, and record its timeline.

    The replicas come first. Patroni would otherwise copy the slot to them, and restart all of them at once for that.
    It then advances their copies to the primary's position, which is later. Raises `KbpgError`.
    """
    found = read_slots(runtime)
    if slot.name not in found.on_primary.slots:
        replicas = [name for name, on_node in found.on_replicas.items() if slot.name not in on_node.slots]
        _await_standby_feedback(runtime, replicas)
        _create_on_replicas(runtime, found.primary, replicas, slot)
        _create_on_node(runtime, found.primary, slot)
    register_slot(runtime, found, slot, found.on_primary.timelines[-1])


def _await_standby_feedback(runtime: Runtime, replicas: Sequence[str]) -> None:
    """Wait until Patroni has enabled hot_standby_feedback, without which vacuum would invalidate a replica's slot."""
    fact = RowsFact(
        runtime.context.superuser_login(), "standby feedback", "show hot_standby_feedback", live=True
    )
    for _ in runtime.poll(_settle_timeout(runtime), each=replicas):
        facts = runtime.refresh_facts(dict.fromkeys(replicas, (fact,)))
        if all(facts.get_or_none(fact, name) == (("on",),) for name in replicas):
            return
    raise NotConverged("hot_standby_feedback is off on a replica", hint="kbpg diagnose")


def _create_on_replicas(runtime: Runtime, primary: str, replicas: Sequence[str], slot: PermanentSlot) -> None:
    """A replica waits for a snapshot of the primary's transactions, which an idle primary does not write."""
    snapshot = RowsFact(
        runtime.context.superuser_login(), "snapshot", "select pg_log_standby_snapshot()", live=True
    )
    with awaited_pool(len(replicas)) as pool:
        jobs = [pool.submit(_create_on_node, runtime, name, slot) for name in replicas]
        while wait(jobs, POLL_INTERVAL).not_done:
            runtime.refresh_facts({primary: (snapshot,)})
    for job in jobs:
        job.result()


def _create_on_node(runtime: Runtime, host: str, slot: PermanentSlot) -> None:
    wait_seconds = TRANSACTION_WAITS * runtime.context.inventory.pgbouncer.transaction_wait_seconds
    timeout = SQL("SET statement_timeout = {}").format(sql.STATEMENT_TIMEOUT + 1000 * wait_seconds)
    create = SQL("SELECT pg_catalog.pg_create_logical_replication_slot({}, {})").format(
        slot.name, slot.plugin
    )
    login = runtime.context.superuser_login(slot.database)
    try:
        sql.execute(runtime.hosts[host], login, timeout, create, seconds=sql.SESSION_DEADLINE + wait_seconds)
    except HostError as error:
        if "timeout" in error.reason:
            error.hint = (
                "a new slot waits for open write transactions, which kbpg top lists; "
                "terminate the long ones, or raise pgbouncer.transaction_wait"
            )
        raise


def _require_inactive(found: ClusterSlots, name: str) -> None:
    if (state := found.on_primary.slots.get(name)) and state.active:
        raise Refused(f"slot {name} is in use", hint="stop its consumer first")


def _drop_on_all_nodes(runtime: Runtime, found: ClusterSlots, name: str, *, disconnect: bool = False) -> None:
    """Drop the slot, the primary's first. It is busy on a replica while Patroni advances it. Raises `HostError`."""
    drop = SQL(
        "SELECT pg_catalog.pg_terminate_backend(active_pid, 1000) FROM pg_catalog.pg_replication_slots"
        " WHERE slot_name = {0} AND {1} AND NOT pg_catalog.pg_is_in_recovery();"
        " SELECT pg_catalog.pg_drop_replication_slot(slot_name) FROM pg_catalog.pg_replication_slots"
        " WHERE slot_name = {0}"
    ).format(name, disconnect)
    for host in (found.primary, *found.on_replicas):
        attempt = partial(sql.execute, runtime.hosts[host], runtime.context.superuser_login(), drop)
        runtime.poll(_settle_timeout(runtime), each=[host]).retry(attempt, HostError)


def reset_slot(runtime: Runtime, name: str) -> None:
    """Recreate a slot at the current position. Raises `KbpgError`."""
    found = read_slots(runtime)
    slot = found.require_permanent(name)
    if slot.timeline is None:
        raise Refused(f"slot {name} is not managed by kbpg", hint="add it to the inventory (docs/cdc.md)")
    _require_inactive(found, name)
    _drop_on_all_nodes(runtime, found, name)
    create_slot(runtime, slot)


def drop_slot(runtime: Runtime, name: str, *, disconnect: bool = False) -> None:
    """Remove a slot from Patroni and all nodes; with `disconnect`, even one that is in use. Raises `KbpgError`."""
    found = read_slots(runtime)
    if name not in found.on_primary.slots:
        found.require_permanent(name)
    if not disconnect:
        _require_inactive(found, name)
    if name in found.permanent:
        patch_dynamic_config(runtime, found.primary, {"slots": {name: None}})
        _await_entry(runtime, [found.primary, *found.on_replicas], name, None)
    _drop_on_all_nodes(runtime, found, name, disconnect=disconnect)


def require_slots_on_replicas(runtime: Runtime, candidate: str) -> None:
    """Before a switchover: wait until `candidate`, or else every streaming replica, has the inventory's slots.

    A replica lacks them for a few seconds after it was cloned or rewound. Raises `Refused`.
    """
    listed = runtime.context.inventory.slot_names
    if not listed and not runtime.context.sibling:
        return
    for _ in runtime.poll(_settle_timeout(runtime)):
        found = read_slots(runtime)
        names = [*listed, *filter(is_upgrade_slot, found.permanent)]
        missing = [
            f"{host} does not have slot {name}"
            for name in names
            for host, on_node in found.on_replicas.items()
            if candidate in ("", host) and found.on_primary.has_valid(name) and not on_node.has_valid(name)
        ]
        if not missing:
            return
    raise Refused("a switchover could lose a replication slot", detail=missing, hint="kbpg diagnose")
