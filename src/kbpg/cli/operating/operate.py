"""`kbpg switchover`, `failover`, `restart`, `reinit`, `reconnect`, `pause` and `resume`."""

import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Annotated, Any

import typer

from kbpg.cli.console import Console, Line, Style, require_confirmation
from kbpg.cli.declarations import declares
from kbpg.cli.options import (
    DbHostsOption,
    IgnoreUnfinishedOption,
    command_group,
    command_with_subcommands,
    defers_to_subcommand,
    single_host_name,
    split_host_names,
)
from kbpg.cli.recovering.fence import (
    FAILOVER_NEEDS,
    FENCE_AND_SWITCH_NEEDS,
    fence_primary,
    format_possible_loss,
)
from kbpg.cli.session import Session
from kbpg.cli.session_setup import (
    confirm_switchover,
    open_command,
)
from kbpg.cli.single_copy import format_single_copy_warning
from kbpg.cluster import pooler_reconnect
from kbpg.cluster.client_pause import PauseOptions
from kbpg.cluster.disruption import require_node_returns
from kbpg.cluster.outage.permit import Permit, Promote
from kbpg.cluster.outage.refusals import require_permit
from kbpg.cluster.outage.state import Node, Outage
from kbpg.cluster.patroni_change import require_movable_lock
from kbpg.cluster.replica_drain import draining_replica
from kbpg.cluster.replicas import find_primary, list_switchover_candidates
from kbpg.cluster.shutdown import require_not_stalled
from kbpg.cluster.single_copy import allow_single_copy, is_only_standby
from kbpg.cluster.switchover import SwitchoverResult, await_former_primary
from kbpg.cluster.switchover import switchover as hand_over
from kbpg.common.errors import Exit, HostError, Refused, UsageError
from kbpg.credentials.model import NODE_SECRETS, SERVICE_SECRETS
from kbpg.engine.model import Runtime
from kbpg.engine.needs import ANY_OUTAGE, ANY_SITE, READ_RESPONSIVE_HOSTS, Access, Effect, Needs, Situation
from kbpg.engine.options import Options
from kbpg.engine.transport.options import SHORT_DEADLINE
from kbpg.inventory.load import load
from kbpg.inventory.model import Inventory
from kbpg.operations import patroni_pause, split_brain
from kbpg.operations.failover import (
    await_commit,
    fail_over,
    leaves_one_node,
    read_failover_state,
    read_state_if_waiting_alone,
    require_may_resume,
)
from kbpg.operations.hooks import OperationHooks
from kbpg.operations.reinit import reinitialize
from kbpg.operations.restart import RestartResult, restart_nodes
from kbpg.services.divergence import describe_divergence

SWITCHOVER_NEEDS = Needs(
    Access.OPERATE,
    runs_despite={Situation.UNREACHABLE_HOST, Situation.STANDBY_SITE, Situation.UPGRADE},
    effects={Effect.PAUSES_CLIENTS},
    secrets=SERVICE_SECRETS,
)
RECONNECT_NEEDS = Needs(
    Access.OPERATE,
    runs_despite={*ANY_SITE, Situation.UNREACHABLE_HOST, Situation.UPGRADE},
    secrets=frozenset({"PGBOUNCER_AUTH_PASS"}),
)
MAINTENANCE_NEEDS = Needs(
    Access.OPERATE,
    runs_despite={*ANY_SITE, Situation.UNREACHABLE_HOST, Situation.UPGRADE, Situation.PASSWORD_ROTATION},
    secrets=NODE_SECRETS,
    connect_deadline=SHORT_DEADLINE,
)
RESUME_NEEDS = MAINTENANCE_NEEDS.also_despite(*ANY_OUTAGE)
REINIT_NEEDS = SWITCHOVER_NEEDS.also_despite(*ANY_OUTAGE)


def _format_switchover_result(done: SwitchoverResult, *, rejoined: bool) -> list[Line]:
    longest = max(done.waited.values(), default=0.0)
    waited = f"; clients waited up to {longest:.1f} s" if done.waited else "; no PgBouncer is running"
    if rejoined:
        lines = [Line(f"{done.leader} is now the primary, {done.leaving} is a replica{waited}", Style.GOOD)]
    else:
        lines = [
            Line(f"{done.leader} is now the primary{waited}", Style.GOOD),
            Line(f"warning: {done.leaving} is not streaming yet; check it with kbpg diagnose", Style.WARNING),
        ]
    return [*lines, *_format_proxy_problems(done.problems)]


def _select_db_hosts(inventory: Inventory, hosts: Sequence[str]) -> list[str]:
    """Return these db hosts, or all if there are none, in the inventory's order."""
    for name in hosts:
        inventory.require_db_host(name)
    return [name for name in map(str, inventory.db) if not hosts or name in hosts]


def _require_known_proxies(inventory: Inventory, without: Sequence[str]) -> None:
    names = [host.name for host in inventory.proxies]
    for name in without:
        if name not in names:
            raise UsageError(f"{name} is not a proxy", hint=f"proxies: {', '.join(names)}")


def _format_restart_result(done: RestartResult, seconds: float) -> list[Line]:
    first = f"restarted: {', '.join(done.hosts)} ({seconds:.0f} s)" if done.hosts else "no restart is pending"
    return [Line(first, Style.GOOD), *_format_proxy_problems(done.problems)]


def _format_proxy_problems(problems: Mapping[str, str]) -> list[Line]:
    return [Line(f"{name}: {text}", Style.WARNING) for name, text in problems.items()]


def _require_proxies_reachable(session: Session, without: Sequence[str]) -> None:
    proxies = session.context.proxy_names
    missing = [name for name in proxies if name not in session.hosts and name not in without]
    if missing:
        raise Refused(
            f"cannot pause PgBouncer on {', '.join(missing)}: unreachable",
            hint=f"bring it back, or continue with --without {' --without '.join(missing)}",
        )


# --- failover, pause and resume ---


def set_maintenance_mode(options: Options, *, paused: bool, accept_loss: bool = False) -> None:
    """Turn Patroni's maintenance mode on or off, and print which nodes confirm it."""
    needs = MAINTENANCE_NEEDS if paused else RESUME_NEEDS
    doing = "pause" if paused else "resume"
    # Without a primary in reach, only the proxies show whether one still serves clients
    only = [host.name for host in load(options.inventory_path).db] if paused else []
    with open_command(options, doing, needs, only=only) as (console, _, runtime):
        if not paused:
            permit = require_may_resume(runtime, given_up=runtime.context.db_names if accept_loss else ())
            console.log(format_possible_loss(permit.at_risk))
        seen = patroni_pause.pause(runtime) if paused else patroni_pause.resume(runtime)
    console.report({**asdict(seen), "silent": list(seen.silent)}, _format_maintenance_mode(seen))


def _format_maintenance_mode(seen: patroni_pause.PauseObservation) -> list[Line]:
    already = "" if seen.changed else "already "
    where = ", ".join(seen.confirmed)
    lines = [
        Line(
            f"maintenance mode is {already}{'on' if seen.paused else 'off'}, confirmed by {where}", Style.GOOD
        )
    ]
    lines += [Line(f"not confirmed by {why}", Style.WARNING) for why in seen.silent.values()]
    if seen.paused:
        lines.append(Line("automatic failover is disabled until you run kbpg resume", Style.WARNING))
    return lines


def _require_yes(options: Options) -> None:
    if not options.yes:
        raise Refused("nothing was changed", hint="use --yes to proceed")


def _continue_alone(options: Options, console: Console, runtime: Runtime, outage: Outage) -> None:
    (primary,) = outage.primaries
    console.stop_spinner()
    console.log(format_single_copy_warning(runtime.context.inventory, primary))
    _require_yes(options)
    allow_single_copy(runtime, primary)
    await_commit(runtime, primary)
    node = outage.node(primary)
    document = _failover_result_to_json(outage, node, node.position.timeline if node.position else 0)
    lines = [
        Line(f"{primary} accepts writes; strict mode returns when a replica follows", Style.GOOD),
        Line("bring a replica back with kbpg diagnose", Style.HINT),
    ]
    console.report(document, lines)


def format_wal_positions(outage: Outage) -> list[Line]:
    return [Line("WAL positions", Style.TITLE), *(Line(f"  {node}") for node in outage.nodes)]


def describe_certain_loss(outage: Outage, candidate: Node) -> list[str]:
    """Return one line for each node that is ahead of `candidate`."""
    own = candidate.position
    return [
        f"{node.name} has {other.lsn - own.lsn} bytes of WAL that {candidate.name} does not have"
        if other.timeline == own.timeline
        else f"{node.name} is on timeline {other.timeline}; all that was written on that timeline is lost"
        for node in outage.nodes_ahead_of(candidate)
        if own and (other := node.position)
    ]


def format_data_loss(outage: Outage, permit: Permit) -> list[Line]:
    candidate = outage.node(permit.node)
    ahead = [node.name for node in outage.nodes_ahead_of(candidate)]
    lines = [Line(f"data loss: {text}", Style.BAD) for text in describe_certain_loss(outage, candidate)]
    lines += format_possible_loss(name for name in permit.at_risk if name not in ahead)
    if not lines and not all(map(candidate.has_all_wal_of, outage.voters_with_data)):
        reason = f"Patroni's /sync key shows that {candidate.name} has every synchronous commit"
        lines.append(Line(f"no data loss: {reason}", Style.GOOD))
    elif not lines:
        lines.append(Line(f"no data loss: no node has more WAL than {candidate.name}", Style.GOOD))
    if names := ", ".join(node.name for node in outage.possible_paused_primaries):
        risk = f"{names} must stay powered off until kbpg resume: a paused Patroni demotes no primary"
        lines.append(Line(risk, Style.WARNING))
    if outage.is_paused and not permit.at_risk:
        hint = "Patroni is in maintenance mode: after kbpg resume, a replica is promoted automatically"
        lines.append(Line(hint, Style.HINT))
    return lines


def _format_failover_result(outage: Outage, host: str, timeline: int) -> list[Line]:
    lines = [Line(f"{host} is now the primary and accepts writes, on timeline {timeline}", Style.GOOD)]
    if outage.is_paused:
        lines.append(
            Line("Patroni is still in maintenance mode; run kbpg resume when you are done", Style.WARNING)
        )
    return [*lines, Line("check for remaining problems with kbpg diagnose", Style.HINT)]


def _failover_result_to_json(outage: Outage, candidate: Node, timeline: int) -> dict[str, Any]:
    return {
        "leader": candidate.name,
        "timeline": timeline,
        "paused": outage.is_paused,
        "lost": describe_certain_loss(outage, candidate),
        "unknown": [node.name for node in outage.unread_voters],
        "positions": {node.name: str(node.position or node.problem) for node in outage.nodes},
    }


# --- Commands ---


app = command_group()
failover_app = command_with_subcommands()
app.add_typer(failover_app, name="failover")

AcceptLossOption = Annotated[
    bool, typer.Option("--accept-loss", help="Continue even if acknowledged commits may be lost.")
]


@failover_app.callback()
@declares(FAILOVER_NEEDS)
def failover(
    ctx: typer.Context,
    to: Annotated[str | None, typer.Option("--to", metavar="HOST", help="The db host to promote.")] = None,
    accept_loss: AcceptLossOption = False,
    ignore_unfinished: IgnoreUnfinishedOption = False,
) -> None:
    """Promote a node in a cluster that has no primary.

    First shows each node's WAL position and what would be lost; continues only with --yes. Refused while there is
    a primary. If there is no quorum, use kbpg consensus rebuild.
    """
    if defers_to_subcommand(ctx):
        return
    if not to:
        raise UsageError(
            "missing option --to",
            hint="name the db host to promote; if the primary hangs, use kbpg failover fence",
        )
    options: Options = replace(ctx.obj, ignore_unfinished=ignore_unfinished)
    inventory = load(options.inventory_path)
    inventory.require_db_host(inventory.host(to).name)
    inventory.topology.require_promotable(to)
    with open_command(options, "failover", FAILOVER_NEEDS) as (console, _, runtime):
        if accept_loss and (waiting := read_state_if_waiting_alone(runtime, to)):
            _continue_alone(options, console, runtime, waiting)
            return
        outage = read_failover_state(runtime)
        console.stop_spinner()
        action = Promote(to)
        permit = require_permit(outage, action, given_up=runtime.context.db_names if accept_loss else ())
        candidate = outage.node(to)
        console.log([*format_wal_positions(outage), *format_data_loss(outage, permit)])
        is_alone = leaves_one_node(outage, to)
        if is_alone:
            console.log(format_single_copy_warning(inventory, to))
        _require_yes(options)
        console.show_spinner(f"failover to {to}")
        timeline = fail_over(runtime, outage, action, permit)
        if is_alone:
            allow_single_copy(runtime, to)
        await_commit(runtime, to)
    document = _failover_result_to_json(outage, candidate, timeline)
    console.report(document, _format_failover_result(outage, to, timeline))


@failover_app.command("fence")
@declares(READ_RESPONSIVE_HOSTS, FAILOVER_NEEDS)
@declares(READ_RESPONSIVE_HOSTS, FENCE_AND_SWITCH_NEEDS, FAILOVER_NEEDS, when="--to HOST")
def fence(
    ctx: typer.Context,
    to: Annotated[
        str,
        typer.Option("--to", metavar="HOST", show_default=False, help="The replica to promote; optional."),
    ] = "",
    accept_loss: AcceptLossOption = False,
    ignore_unfinished: IgnoreUnfinishedOption = False,
) -> None:
    """Kill a primary that hangs, and promote a replica."""
    options: Options = replace(ctx.obj, ignore_unfinished=ignore_unfinished)
    fence_primary(options, to, accept_loss=accept_loss)


@failover_app.command("demote-others")
@declares(FAILOVER_NEEDS)
def demote_others(
    ctx: typer.Context,
    to: Annotated[str, typer.Option("--to", metavar="HOST", help="The db host that stays the primary.")],
    ignore_unfinished: IgnoreUnfinishedOption = False,
) -> None:
    """Resolve a split brain by keeping one primary.

    The data of the other primaries is set aside, and they are cloned again.
    """
    options: Options = replace(ctx.obj, ignore_unfinished=ignore_unfinished)
    inventory = load(options.inventory_path)
    inventory.require_db_host(to)
    with open_command(options, "failover", FAILOVER_NEEDS) as (console, _, runtime):
        plan = split_brain.plan_resolution(runtime, to)
        lines = describe_divergence(plan.branches)
        lines += [f"{name}: rename its data directory, and clone {to}" for name in plan.replaced]
        if split_brain.needs_new_timeline(runtime, plan):
            lines.append(f"{to}: restart on a new timeline, which empties unlogged tables")
        console.stop_spinner()
        console.log([Line(text) for text in lines])
        console.log(format_possible_loss(name for name in plan.at_risk if name not in plan.replaced))
        if plan.leaves_one_node:
            console.log(format_single_copy_warning(inventory, to))
        require_confirmation(options, console, f"continue with only the writes that {to} has?")
        console.show_spinner(f"failover to {to}")
        kept = split_brain.resolve(runtime, plan)
    places = [Line(f"{name}: its former data is in {', '.join(paths)}") for name, paths in kept.items()]
    document = {"leader": to, "kept": kept}
    console.report(document, [Line(f"{to} is the only primary", Style.GOOD), *places])


@app.command("pause")
@declares(MAINTENANCE_NEEDS)
def pause(ctx: typer.Context) -> None:
    """Disable automatic failover, for manual maintenance.

    Until kbpg resume, no replica is promoted if the primary fails, and apply-all refuses to run.
    """

    set_maintenance_mode(ctx.obj, paused=True)


@app.command("resume")
@declares(RESUME_NEEDS)
def resume(ctx: typer.Context, accept_loss: AcceptLossOption = False) -> None:
    """Enable automatic failover again."""

    set_maintenance_mode(ctx.obj, paused=False, accept_loss=accept_loss)


WithoutProxyOption = Annotated[
    list[str] | None,
    typer.Option(
        "--without",
        metavar="PROXY",
        help="Continue even if this proxy cannot be paused; its clients will see errors. May be repeated.",
    ),
]


@app.command("switchover")
@declares(SWITCHOVER_NEEDS)
def switchover(
    ctx: typer.Context,
    to: Annotated[
        str, typer.Option("--to", metavar="HOST", help="The replica to promote; by default the best one.")
    ] = "",
    without: WithoutProxyOption = None,
    skip_verification: Annotated[
        bool,
        typer.Option("--skip-verification", help="Continue even if a node would not rejoin afterwards."),
    ] = False,
) -> None:
    """Switch the primary role to a replica. PgBouncer clients wait and see no error.

    Clients that connect directly to HAProxy are disconnected.
    """
    options: Options = ctx.obj
    without = without or []
    _require_known_proxies(load(options.inventory_path), without)
    with open_command(options, "switchover", SWITCHOVER_NEEDS) as (console, session, runtime):
        _require_proxies_reachable(session, without)
        leaving = find_primary(runtime)
        console.stop_spinner()
        console.log_line(f"{leaving} is the primary", Style.TITLE)
        console.log([Line(f"  {each.describe()}") for each in list_switchover_candidates(runtime, leaving)])
        require_not_stalled(runtime, leaving)  # the probes would hang there
        require_movable_lock(runtime)
        if not skip_verification:
            require_node_returns(runtime, leaving)
        confirm_switchover(options, console, runtime)
        console.show_spinner("switchover")
        done = hand_over(runtime, leaving=leaving, to=to, pause_options=PauseOptions(without=without))
        console.show_spinner(f"waiting for {leaving} to restart as a replica")
        rejoined = await_former_primary(runtime, done)
        document = {**asdict(done), "rejoined": rejoined}
        lines = _format_switchover_result(done, rejoined=rejoined)
        has_other_primary = to not in ("", done.leader)
        if has_other_primary:
            lines.append(Line(f"{to} was not promoted: kbpg logs --host {to} patroni shows why", Style.BAD))
        console.report(document, lines)
    raise typer.Exit(int(Exit.FAILED if done.problems or has_other_primary else Exit.OK))


@app.command("reconnect")
@declares(RECONNECT_NEEDS)
def reconnect(ctx: typer.Context) -> None:
    """Replace PgBouncer's server connections without disconnecting its clients.

    Each connection is replaced when its transaction ends. This fixes "cached plan must not change result type"
    after a migration, and clears locks and settings that clients left behind.
    """
    options: Options = ctx.obj
    proxies = [host.name for host in load(options.inventory_path).proxies]
    with open_command(options, "reconnect", RECONNECT_NEEDS, only=proxies) as (console, session, _):
        problems = {name: error.reason for name, error in session.unreachable.items()}
        for name in (name for name in proxies if name in session.hosts):
            try:
                pooler_reconnect.reconnect_servers(session.context, session.hosts[name])
            except HostError as error:
                problems[name] = error.reason
    done = [name for name in proxies if name not in problems]
    text = (
        f"replacing PgBouncer's server connections on {', '.join(done)}"
        if done
        else "no PgBouncer accepted RECONNECT"
    )
    document = {"reconnected": done, "problems": problems}
    console.report(
        document, [Line(text, Style.GOOD if done else Style.BAD), *_format_proxy_problems(problems)]
    )
    raise typer.Exit(int(Exit.FAILED if problems else Exit.OK))


@app.command("restart")
@declares(SWITCHOVER_NEEDS)
def restart(
    ctx: typer.Context,
    host: DbHostsOption = None,
    pending: Annotated[bool, typer.Option("--pending", help="Only nodes with a pending restart.")] = False,
    without: WithoutProxyOption = None,
) -> None:
    """Restart PostgreSQL one node at a time: the replicas, then the primary after a switchover.

    Before each restart, all other nodes must be streaming and have a quorum. PgBouncer clients see no error.
    """

    options: Options = ctx.obj
    skipped = tuple(without or ())
    inventory = load(options.inventory_path)
    chosen = _select_db_hosts(inventory, split_host_names(host))
    _require_known_proxies(inventory, skipped)
    with open_command(options, "restart", SWITCHOVER_NEEDS) as (console, session, runtime):
        _require_proxies_reachable(session, skipped)
        started = time.monotonic()
        confirm = partial(confirm_switchover, options, console)
        done = restart_nodes(runtime, chosen, pending=pending, without=skipped, before_switchover=confirm)
        seconds = time.monotonic() - started
        document = {"restarted": done.hosts, "seconds": round(seconds, 3), "problems": done.problems}
        console.report(document, _format_restart_result(done, seconds))
    raise typer.Exit(int(Exit.FAILED if done.problems else Exit.OK))


def _reinitialize_from_backup(runtime: Runtime, host: str) -> str:
    for hooks in runtime.context.capabilities.hooks(OperationHooks):
        if hooks.reinitialize_from_backup:
            return hooks.reinitialize_from_backup(runtime, host)
    raise Refused("this cluster has no backups")


@app.command("reinit")
@declares(REINIT_NEEDS)
def reinit(
    ctx: typer.Context,
    hosts: Annotated[list[str], typer.Option("--host", metavar="HOST", help="The replica.")],
    from_backup: Annotated[
        bool,
        typer.Option(
            "--from-backup",
            help="Restore the files that differ from the newest backup. Clone the primary only if that fails.",
        ),
    ] = False,
) -> None:
    """Reinitialize a replica from the primary, or from a backup.

    Refused for the primary, without a healthy primary of the same cluster, or without enough disk space.
    """
    options: Options = ctx.obj
    host = single_host_name(hosts)
    load(options.inventory_path).require_db_host(host)
    with open_command(options, "reinit", REINIT_NEEDS) as (console, session, runtime):
        if host not in session.hosts:
            raise session.unreachable[host]
        primary = find_primary(runtime)
        if primary == host:
            raise Refused(
                f"cannot reinitialize {host}: it is the primary",
                hint="run kbpg switchover first, then kbpg reinit",
            )
        source = "a backup" if from_backup else "the primary"
        is_last_standby = is_only_standby(runtime, primary, host)
        if is_last_standby:
            console.log(format_single_copy_warning(runtime.context.inventory, primary))
        require_confirmation(options, console, f"replace the data on {host} with a new copy from {source}?")
        console.show_spinner(f"reinit {host}")
        with draining_replica(runtime, host):
            if is_last_standby:
                allow_single_copy(runtime, primary)
            summary = _reinitialize_from_backup(runtime, host) if from_backup else reinitialize(runtime, host)
        console.report({"host": host, "done": summary}, [Line(summary, Style.GOOD)])
