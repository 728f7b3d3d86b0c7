"""Choose the primary when the consensus store is lost or empty, but PostgreSQL's data exists.

The rule is the same for every store, and is in `cluster/outage/permit.py`. On the hosts,
`on_host/node/first_primary.py` keeps all other nodes from taking the leader lock. See docs/adr/0034-first-primary.md.
"""

from collections.abc import Collection, Iterable

from kbpg.cluster.outage.permit import ChooseFirstPrimary, Permit
from kbpg.cluster.outage.reader import read_outage
from kbpg.cluster.outage.refusals import require_permit
from kbpg.common.errors import Refused
from kbpg.common.parallel import parallel_map
from kbpg.common.phases import Begins, Phase, Progress
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown
from kbpg.engine.model import Change, Resource, Runtime, Want
from kbpg.services.checkpointer import stop_patroni_container
from kbpg.services.compat_running_nodes import safe_without_guard
from kbpg.services.consensus import consensus_store
from kbpg.services.docker import DB_CONTAINERS
from kbpg.services.external_etcd import key_prefix
from kbpg.services.files import directory_timestamp
from kbpg.services.layout import OWNER, PATRONI, host_paths
from kbpg.services.membership import find_unlisted_hosts, membership_facts
from kbpg.services.node_package import guard_of
from kbpg.services.patroni import NodeFact
from kbpg.services.store_loss import StoreInspector
from kbpg.steps.resources.wal_position import read_wal_positions


class StoreRebuildPhase(Phase):
    """Nothing is recorded: the next run chooses again. `apply-all` has its own stages for the last two."""

    RESET_HOST = Begins()
    ALLOW_PRIMARY = Begins("only {host} may become the primary")
    CREATE_MEMBERS = Begins()
    AWAIT_PRIMARY = Begins()


def choose_first_primary(
    runtime: Runtime, without: Collection[str] = (), *, stops_nodes: bool = False
) -> Permit:
    """Return the permit of the only node that may become the primary. Changes nothing.

    Raises `Refused` if another node may have commits that it lacks, unless that one is in `without`.
    """
    _require_all_nodes_listed(runtime)
    outage = read_outage(runtime, read_wal_positions(runtime))
    permit = require_permit(outage, ChooseFirstPrimary(stops_nodes), without)
    for node in outage.voters:
        runtime.report(str(node))
    return permit


def _require_all_nodes_listed(runtime: Runtime) -> None:
    unlisted_hosts = find_unlisted_hosts(
        runtime.context, runtime.refresh_facts(membership_facts(runtime.context))
    )
    if demoted := [each.address for each in unlisted_hosts if each.loses_vote]:
        raise Refused(
            f"cannot choose the primary: {', '.join(demoted)} is replica-only in the inventory, but still has a vote",
            hint="give the hosts their former roles, and change them when the cluster has a primary",
        )
    if unlisted := [each.address for each in unlisted_hosts if "db" in each.roles and not each.moved]:
        raise Refused(
            f"cannot choose the primary: the inventory lacks the db host {', '.join(unlisted)}, which may have "
            "commits that the other nodes lack",
            hint="list it again, and remove it when the cluster has a primary",
        )


def allow_first_primary(runtime: Runtime, permit: Permit) -> None:
    """Let the node take the leader lock in the empty store, once."""
    prefix = key_prefix(runtime.context.inventory).encode()
    path = host_paths(runtime.context).first_primary_file
    runtime.hosts[permit.node].write(path, prefix, owner=OWNER, mode=0o600)


def prepare_empty_store(runtime: Runtime, permit: Permit, *, reset: bool) -> None:
    """Ensure that only the permit's node can get the lock. With `reset`, the members' data is moved aside first."""
    context = runtime.context
    store = consensus_store(runtime.context)
    when = directory_timestamp()
    names = [host.name for host in context.inventory.db if host.name in runtime.hosts]
    stopped = _nodes_to_stop(runtime, names, store.nodes_to_stop_for_reset if reset else ())
    parallel_map(lambda name: stop_patroni_container(runtime, name), stopped)
    progress = Progress(runtime.report)
    for name in names:
        progress.begin(StoreRebuildPhase.RESET_HOST)
        runtime.hosts[name].run(["rm", "-f", host_paths(context).first_primary_file])
        if (
            reset
            and not context.inventory.topology.is_replica_only(name)
            and (aside := store.reset_member(runtime.hosts[name], when))
        ):
            runtime.report(f"{name}: the old {store.title} data is kept in {aside}")
    progress.begin(StoreRebuildPhase.ALLOW_PRIMARY, host=permit.node)
    allow_first_primary(runtime, permit)
    for name in set(stopped) - set(context.db_names):  # the other cluster of an upgrade, which no step starts
        runtime.hosts[name].run(["docker", "start", PATRONI])


def _nodes_to_stop(runtime: Runtime, names: list[str], always: Collection[str]) -> list[str]:
    """Return the nodes in `always`, and those that could promote themselves when the store is empty."""
    node = NodeFact(runtime.context.inventory.ports.patroni)
    facts = runtime.refresh_facts(dict.fromkeys(names, (DB_CONTAINERS, node)))
    statuses = {name: status for name in names if (status := facts.get_or_none(node, name))}
    safe = safe_without_guard(statuses)
    try:
        containers = {n: found for n in names if (found := facts.get(DB_CONTAINERS, n).get(PATRONI))}
    except NotKnown as error:
        raise Refused(f"could not list a db host's containers: {error}", hint="kbpg diagnose") from None
    safe |= {name for name, found in containers.items() if guard_of(found["Config"]["Cmd"])}
    return [name for name in containers if name in always or name not in safe]


class FirstPrimary(Resource):
    """The consensus store has the cluster's keys, or a node is chosen to become the primary and write them."""

    id = "consensus:first primary"

    def __init__(self, context: Context) -> None:
        self._context = context
        self._inspector = StoreInspector(context)

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        return [(name, fact) for name, facts in self._inspector.facts.items() for fact in facts]

    def want(self, facts: Facts) -> Want:
        return {"known": True}

    def have(self, facts: Facts) -> Want:
        loss = self._inspector.find_loss(facts)
        return {"known": loss is None or bool(loss.chosen and not loss.remaining)}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        rule = "start with an empty store, and keep the running primary or promote the node with the most WAL"
        return [str(self._inspector.find_loss(facts)), rule]

    def plan_notes(self, facts: Facts) -> list[str]:
        return consensus_store(self._context).warnings

    def fix(self, runtime: Runtime, change: Change) -> None:
        loss = self._inspector.read_loss(runtime)
        context = runtime.context
        if loss is None:
            return
        permit = choose_first_primary(runtime)
        chosen = permit.node
        excluded = [name for name in context.topology.voters if name not in context.scope]
        if chosen in excluded or (loss.lost and excluded):
            raise Refused(
                f"{loss}, and {chosen} must be the primary", hint="run kbpg apply-all without --host"
            )
        prepare_empty_store(runtime, permit, reset=bool(loss.lost))
