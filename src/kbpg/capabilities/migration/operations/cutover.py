"""Move clients between the two clusters of an upgrade, and settle a cutover that was interrupted."""

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace

from kbpg.capabilities.migration.operations import nodes
from kbpg.capabilities.migration.operations.routes import (
    WRITE_TIMEOUT,
    armed_routes,
    require_writes_through_proxies,
    route_to,
)
from kbpg.capabilities.migration.operations.sides import Sides, await_primary
from kbpg.capabilities.migration.services import agent
from kbpg.capabilities.migration.services.state import (
    CUTTING_OVER,
    PREPARING,
    STANDBY,
    Upgrade,
    UpgradePhase,
    find_upgrade,
    read_state_files,
)
from kbpg.cluster.client_pause import PauseOptions, pause_clients
from kbpg.cluster.outage.permit import Permit, Promote, authorize
from kbpg.cluster.outage.reader import read_outage
from kbpg.cluster.outage.verdict import describe_nodes
from kbpg.cluster.session_rule import await_or_cut_transactions
from kbpg.cluster.shutdown import checkpoint
from kbpg.cluster.single_copy import allow_single_copy
from kbpg.cluster.switchover import (
    resume_when_writable,
    wake_patroni_while_paused,
)
from kbpg.cluster.workflow import OpeningSession, UnfinishedWork
from kbpg.common.errors import HostError, KbpgError, Refused
from kbpg.engine.context import Context
from kbpg.engine.model import Runtime
from kbpg.engine.options import Options
from kbpg.engine.transport.host import Output
from kbpg.on_host.migration.messages import CutOver, IsOpen, OpenCluster, VerifyUpgrade
from kbpg.operations import patroni_pause
from kbpg.operations.failover import request_promotion
from kbpg.services.layout import PATRONI
from kbpg.services.missing_data import require_volumes_mounted
from kbpg.services.patroni import ConfigFact, NodeFact, read_node
from kbpg.services.saved_logs import remove_container_keeping_log
from kbpg.steps.resources.wal_position import read_wal_positions

AGENT_TIMEOUT = 10.0
"""Seconds for the agent to end a cutover, which it gives up after `DRAIN_TIMEOUT`."""
Waits = dict[str, float]
"""How many seconds the clients of each proxy were paused."""


# --- Live cutover ---


def verify(sides: Sides) -> None:
    """Compare both clusters. Raises `KbpgError` if they differ."""
    if sides.serving.context.transactions.may_cut:
        await_or_cut_transactions(sides.serving)  # the comparison's slots would wait for the long ones
    sides.begin(UpgradePhase.VERIFY)
    primary = sides.hosts[await_primary(sides.serving)]
    with agent.resumed_comparison(primary, sides.report, skip_checksums=sides.skip_checksums):
        sides.update_subscriptions()
        found = sides.call_for_both(VerifyUpgrade(sides.link, skip_checksums=sides.skip_checksums))
    agent.report_verification(found, sides.report)
    sides.record(verified=found.seal, rows_compared=found.tables is not None)


def cut_over(sides: Sides) -> Waits:
    """Make the other cluster the serving one, during one pause of PgBouncer. Raises `KbpgError`."""
    source = sides.with_all_proxies(sides.state.serving)
    leaving, arriving = await_primary(source), await_primary(sides.other)
    host = sides.hosts[leaving]
    major = sides.state.other_side.major
    request = CutOver(sides.link, sides.state.verified)
    agent_client = agent.install_agent(host)
    with _settled_afterwards(sides), armed_routes(sides, major, arriving) as routes, ExitStack() as stack:
        worker = agent_client.prepare(request, shown="prepare the cutover", timeout=request.timeout)
        stack.callback(worker.release)
        doing = f"cutover to PostgreSQL {major}"
        with pause_clients(
            source, leaving, doing, PauseOptions(), replicas=source.context.db_names
        ) as clients:
            try:
                sides.begin(UpgradePhase.CLOSE_SOURCE)
                # From here on, the agent and the proxies finish without kbpg
                for each in (worker, *routes):
                    each.send(b"\n")
                sides.begin(UpgradePhase.DRAIN)
                agent_client.read_reply(request, Output(0, worker.release(AGENT_TIMEOUT)))
                if not all("switched" in each.release() for each in routes):
                    route_to(sides, major, arriving)
            except HostError:
                with suppress(KbpgError):
                    settle(sides)  # while clients are still waiting
                raise
            clients.resume_clients()
            waited = time.monotonic() - clients.since
        sides.begin(UpgradePhase.SERVE, replace(sides.state, serving=major))
    require_writes_through_proxies(sides.serving)
    return dict.fromkeys(clients.each, waited)


@contextmanager
def _settled_afterwards(sides: Sides, state: Upgrade | None = None) -> Iterator[None]:
    """Record that a cutover begins. If the block fails, find out which cluster serves clients."""
    sides.begin(UpgradePhase.CUT_OVER, state)
    try:
        yield
    except KbpgError as error:
        try:
            settle(sides)
        except KbpgError as problem:
            sides.report(f"the cutover failed: {error.message}")
            raise problem from error
        sides.report(f"the cutover failed; PostgreSQL {sides.state.serving} serves clients")
        raise


# --- In place ---


def upgrade_in_place(sides: Sides) -> Waits:
    """Convert the primary while clients wait. Patroni stays paused on the replicas, so that none is promoted."""
    old = sides.serving
    major = sides.state.new.major
    primary = await_primary(old)
    config = ConfigFact(old.context.inventory.ports.patroni)
    settings = old.refresh_facts({primary: (config,)}).require(config, primary)
    proxies = sides.with_all_proxies(sides.state.old.major)
    waits = Waits()
    with _settled_afterwards(sides, sides.state.with_host(primary, major)):
        new = sides.runtime(major)
        convert = nodes.prepare_conversion(old, new, primary, settings, replica=False)
        patroni_pause.pause(old)
        checkpoint(old, primary)
        doing = f"upgrade to PostgreSQL {major}"
        with pause_clients(proxies, primary, doing, PauseOptions(), replicas=old.context.db_names) as clients:
            route_to(sides, major)
            sides.begin(UpgradePhase.CONVERT_PRIMARY)
            convert()
            sides.begin(UpgradePhase.START_PRIMARY, seconds=time.monotonic() - clients.since)
            ends = max(clients.ends, time.monotonic() + WRITE_TIMEOUT)
            wake_patroni_while_paused(new, [primary], clients, ends, pause=0.1)
            resume_when_writable(sides.with_all_proxies(major), primary, clients, ends, waits)
    settle(sides)
    require_writes_through_proxies(sides.serving)
    return waits


def _settle_in_place(sides: Sides) -> None:
    state = sides.state
    (name,) = state.new.hosts
    if name not in sides.hosts or sides.hosts[name].connection_error():
        raise _unknown_outcome(name, state.new.major)
    new = sides.runtime(state.new.major)
    require_volumes_mounted(new, [name], "resolve the interrupted upgrade", "commits of the new version")
    found = nodes.end_conversion(new, name)
    if found not in (state.old.major, state.new.major):
        raise _unknown_outcome(name, state.new.major)
    if found == state.new.major:
        nodes.claim_host(new, name)
        programs = f"/usr/lib/postgresql/{state.new.major}"
        if not sides.hosts[name].run(["docker", "exec", PATRONI, "test", "-d", programs], check=False).ok:
            with remove_container_keeping_log(new.for_place(name), PATRONI, 10):
                pass  # the conversion was cut short before it replaced the container
        nodes.start_node(new, name)
        route_to(sides, state.new.major, name)
        if (status := read_node(new, name)) and status.timeline > 1:
            sides.report("warning: the new primary started with recovery, which empties unlogged tables")
        sides.begin(UpgradePhase.SERVE, replace(sides.state, serving=state.new.major))
        return
    sides.record(state.with_host(name, state.old.major), phase=PREPARING)
    resume_old_cluster(sides)


def resume_old_cluster(sides: Sides) -> None:
    """Let the old cluster serve clients again, after an upgrade in place has failed or is undone."""
    old = sides.serving
    node = NodeFact(old.context.inventory.ports.patroni)
    for name in (each for each in old.context.db_names if each in old.hosts):
        try:
            old.hosts[name].run(["docker", "start", PATRONI], check=False)
            if not old.wait_for(node, name, WRITE_TIMEOUT):
                sides.report(f"warning: Patroni on {name} is not responding")
        except KbpgError as error:  # the other nodes must not stay paused because of this one
            sides.report(f"warning: {error.message}")
    route_to(sides, sides.state.serving)
    patroni_pause.resume(old)
    if len(old.context.topology.promotable) == 1 or sides.state.lossy:
        _promote_most_advanced(old)
    require_writes_through_proxies(old)


def _promote_most_advanced(old: Runtime) -> None:
    """Patroni promotes no replica that is alone, or whose last leader responds as the new cluster's primary."""
    names = old.context.topology.promotable
    is_alone = len(names) == 1
    positions = None if is_alone and names[0] in old.hosts else read_wal_positions(old)
    # They confirm no commit, and the user has asked to return to the others' data
    given_up = old.context.inventory.topology.replica_only
    for _ in old.poll(WRITE_TIMEOUT):  # PostgreSQL may still be starting
        outage = read_outage(old, positions)
        if outage.primaries:
            return
        name = (outage.most_advanced_voter or outage.node(names[0])).name
        decision = authorize(outage, Promote(name), given_up)
        if isinstance(decision, Permit):
            if is_alone:
                allow_single_copy(old, name)
            with suppress(HostError):  # it may have been promoted meanwhile
                request_promotion(old, decision)
            return
        cause = decision.cause
        if decision.at_risk:
            break
    raise Refused(
        f"cannot promote {name} in the old cluster: {cause}",
        detail=describe_nodes(outage),
        hint="repair that, then run kbpg upgrade undo again",
    )


# --- After an interruption ---


def _unknown_outcome(hosts: str, major: int) -> Refused:
    return Refused(
        f"cannot determine whether PostgreSQL {major} on {hosts} accepted writes, so the other cluster stays fenced",
        hint="bring it back and run kbpg upgrade again; or lose those writes with kbpg upgrade undo --force",
    )


def _is_open(sides: Sides, major: int) -> bool | None:
    """Return whether a cluster accepts writes, or None if that is unknown."""
    with suppress(Refused, HostError):
        return sides.call(major, IsOpen(sides.server))
    return None


def settle(sides: Sides) -> None:
    """End an interrupted cutover, so that exactly one cluster serves clients. Raises `KbpgError`."""
    state = sides.state
    if state.phase != CUTTING_OVER:
        return
    if state.in_place:
        _settle_in_place(sides)
        return
    target = state.other_side
    serving = state.serving
    # The agent opens the target only while the source is closed
    if not _is_open(sides, serving):
        opened = _is_open(sides, target.major)
        if opened is None:
            raise _unknown_outcome(", ".join(target.hosts), target.major)
        serving = target.major if opened else serving
        sides.call(serving, OpenCluster(sides.server))
    route_to(sides, serving, await_primary(sides.runtime(serving)))
    sides.begin(UpgradePhase.SERVE, replace(sides.state, serving=serving))


def unfinished(context: Context, options: Options) -> UnfinishedWork:
    def settle_interrupted_cutover(opening: OpeningSession) -> None:
        runtime = opening.make_runtime()
        state = find_upgrade(context, read_state_files(runtime))
        if state and state.role != STANDBY and state.phase == CUTTING_OVER:
            sides = Sides(runtime, state)
            settle(sides)
            opening.report(
                f"resolved an interrupted cutover: PostgreSQL {sides.state.serving} serves clients"
            )
            if state.role:
                opening.report("the standby site and its proxies learn of that from kbpg upgrade")

    return UnfinishedWork(finish=settle_interrupted_cutover)
