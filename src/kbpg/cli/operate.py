"""`kbpg switchover`, `failover`, `restart`, `reinit`, `reconnect`, `pause` and `resume`."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, replace
from typing import Annotated, Any

import typer

from kbpg.cli.console import Console, Line, Style, require_consent
from kbpg.cli.options import command_group
from kbpg.cli.session_setup import CONNECT_DEADLINE, working, workplace
from kbpg.cluster.pooler_pause import PauseOptions
from kbpg.cluster.replicas import candidates, leader
from kbpg.cluster.switchover import Handover
from kbpg.cluster.switchover import switchover as hand_over
from kbpg.engine.model import Site
from kbpg.engine.options import Options
from kbpg.errors import Exit, HostError, Refused, UsageError
from kbpg.inventory.load import load
from kbpg.inventory.model import Host, Inventory
from kbpg.operations import patroni_pause
from kbpg.operations.failover import (
    Leaderless,
    fail_over,
    look,
    refuse_loss,
    what_is_lost,
    what_may_be_lost,
    why_not_fail_over,
)
from kbpg.operations.position import most_advanced
from kbpg.operations.reinit import reinitialize
from kbpg.operations.restart import Restarted, restart_nodes
from kbpg.services import pgbouncer
from kbpg.services.patroni import NodeStatus
from kbpg.session import HAND_OVER, MEND, OPERATE, Needs, Session, read_context


def switch_leader(options: Options, to: str, without: Sequence[str], *, cut: bool) -> int:
    """Show the candidates, perform the switchover, print the result and return the exit code."""
    _proxies(load(options.inventory), without)
    with (
        Console.of(options) as console,
        _opened(options, console, "switchover", HAND_OVER) as (session, site),
    ):
        _all_proxies(session, without)
        leaving = leader(site)
        console.rest()
        console.say([Line(f"{leaving} is the primary", Style.TITLE)])
        console.say([Line(f"  {each.text()}") for each in candidates(site, leaving)])
        console.busy("switchover")
        done = hand_over(site, leaving=leaving, to=to, pause_options=PauseOptions(cut=cut, without=without))
        console.rest()
        if options.json:
            console.data(asdict(done))
        else:
            console.result(_shown(done))
    return int(Exit.FAILED if done.problems else Exit.OK)


def _shown(done: Handover) -> list[Line]:
    longest = max(done.waited.values(), default=0.0)
    waited = f"; clients waited up to {longest:.1f} s" if done.waited else "; no PgBouncer is running"
    first = Line(f"{done.leader} is now the primary, {done.leaving} is a replica{waited}", Style.GOOD)
    return [first, *_waiting(done.problems)]


def restart_hosts(options: Options, hosts: Sequence[str], without: Sequence[str], *, pending: bool) -> int:
    """Restart PostgreSQL on these db hosts, or on all, and return the exit code."""
    inventory = load(options.inventory)
    chosen = _chosen(inventory, hosts, options.limit)
    _proxies(inventory, without)
    with (
        Console.of(options) as console,
        _opened(options, console, "restart", HAND_OVER) as (session, site),
    ):
        _all_proxies(session, without)
        started = time.monotonic()
        done = restart_nodes(site, chosen, pending=pending, without=without)
        console.rest()
        seconds = time.monotonic() - started
        if options.json:
            shown = {"restarted": done.hosts, "seconds": round(seconds, 3), "problems": done.problems}
            console.data(shown)
        else:
            console.result(_restarted(done, seconds))
    return int(Exit.FAILED if done.problems else Exit.OK)


def _chosen(inventory: Inventory, hosts: Sequence[str], limit: Collection[str]) -> list[str]:
    """Return the db hosts selected by both --host and --limit; an option that is absent selects all."""
    for name in (*hosts, *sorted(limit)):
        _db_host(inventory, name)
    chosen = [n for n in _names(inventory.db) if n in (hosts or (n,)) and n in (limit or (n,))]
    if not chosen:
        raise UsageError(
            "--host and --limit have no host in common",
            hint="use only one of them; for restart they mean the same",
        )
    return chosen


def _db_host(inventory: Inventory, name: str) -> None:
    if name not in (names := _names(inventory.db)):
        raise UsageError(f"{name} is not a db host", hint=f"db hosts: {', '.join(names)}")


def _proxies(inventory: Inventory, without: Sequence[str]) -> None:
    names = _names(inventory.proxies)
    for name in without:
        if name not in names:
            raise UsageError(f"{name} is not a proxy", hint=f"proxies: {', '.join(names)}")


def _names(hosts: Iterable[Host]) -> list[str]:
    return [host.name for host in hosts]


def _restarted(done: Restarted, seconds: float) -> list[Line]:
    first = f"restarted: {', '.join(done.hosts)} ({seconds:.0f} s)" if done.hosts else "no restart is pending"
    return [Line(first, Style.GOOD), *_waiting(done.problems)]


def _waiting(problems: Mapping[str, str]) -> list[Line]:
    return [Line(f"{name}: {text}", Style.WARNING) for name, text in problems.items()]


def clone_replica(options: Options, host: str) -> int:
    """Reinitialize a replica after confirmation, and return the exit code."""
    _db_host(load(options.inventory), host)
    with (
        Console.of(options) as console,
        _opened(options, console, "reinit", replace(MEND, pauses=True)) as (session, site),
    ):
        if host not in session.hosts:
            raise session.unreachable[host]
        if leader(site) == host:
            raise Refused(
                f"cannot reinitialize {host}: it is the primary",
                hint="run kbpg switchover first, then kbpg reinit",
            )
        require_consent(options, console, f"replace the data on {host} with a new copy from the primary?")
        console.busy(f"reinit {host}")
        said = reinitialize(site, host)
        console.rest()
        if options.json:
            console.data({"host": host, "done": said})
        else:
            console.result([Line(said, Style.GOOD)])
    return int(Exit.OK)


@contextmanager
def _opened(options: Options, console: Console, doing: str, needs: Needs) -> Iterator[tuple[Session, Site]]:
    with working(options, console, doing, needs) as session:
        yield session, workplace(session, console)


def _all_proxies(session: Session, without: Sequence[str]) -> None:
    """Raise `Refused` if a proxy is unreachable and not excluded with --without."""
    proxies = session.context.proxy_names
    missing = [name for name in proxies if name not in session.hosts and name not in without]
    if missing:
        raise Refused(
            f"cannot pause PgBouncer on {', '.join(missing)}: unreachable",
            hint=f"bring it back, or continue with --without {' --without '.join(missing)}",
        )


# --- reconnect ---


def renew_connections(options: Options) -> int:
    """Make every PgBouncer reopen its server connections, print the result and return the exit code."""
    context, _ = read_context(options, credentials_exist=True)
    with Console.of(options) as console:
        with working(options, console, "reconnect", OPERATE, only=context.proxy_names) as session:
            problems = {name: error.reason for name, error in session.unreachable.items()}
            for name in (name for name in context.proxy_names if name in session.hosts):
                try:
                    pgbouncer.reconnect(session.context, session.hosts[name])
                except HostError as error:
                    problems[name] = error.reason
        done = [name for name in context.proxy_names if name not in problems]
        if options.json:
            console.data({"reconnected": done, "problems": problems})
        else:
            text = (
                f"replacing PgBouncer's server connections on {', '.join(done)}"
                if done
                else "no PgBouncer accepted RECONNECT"
            )
            console.result([Line(text, Style.GOOD if done else Style.BAD), *_waiting(problems)])
    return int(Exit.FAILED if problems else Exit.OK)


# --- failover, pause and resume ---


def set_pause(options: Options, *, paused: bool) -> int:
    """Turn Patroni's maintenance mode on or off, print which nodes confirm it and return the exit code."""
    with Console.of(options) as console:
        with _opened_site(options, console, "pause" if paused else "resume") as site:
            seen = patroni_pause.pause(site) if paused else patroni_pause.resume(site)
        if options.json:
            console.data(
                {
                    "paused": seen.paused,
                    "changed": seen.changed,
                    "confirmed": list(seen.confirmed),
                    "silent": list(seen.silent),
                }
            )
        else:
            console.result(_pause_lines(seen))
    return int(Exit.OK)


def _pause_lines(seen: patroni_pause.PauseObservation) -> list[Line]:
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


def make_leader(options: Options, to: str, *, accept_loss: bool) -> int:
    """Show what would be lost, promote `to` if the user agreed, and return the exit code."""
    context, _ = read_context(options, credentials_exist=True)
    if context.inventory.host(to).role != "db":
        raise UsageError(f"{to} is not a db host", hint=f"db hosts: {', '.join(context.db_names)}")
    with Console.of(options) as console:
        with _opened_site(options, console, "failover") as site:
            seen = look(site, to)
            console.rest()
            console.say(positions(seen))
            if refusal := why_not_fail_over(seen):
                raise refusal
            console.say(losses(seen, context.inventory.cluster.synchronous))
            if seen.farther and not accept_loss:
                raise refuse_loss(seen)
            if not options.yes:
                raise Refused("nothing was changed", hint="use --yes to proceed")
            console.busy(f"failover to {to}")
            timeline = fail_over(site, seen, accept_loss=accept_loss)
        if options.json:
            console.data(_document(seen, timeline))
        else:
            console.result(_failed_over(seen, timeline))
    return int(Exit.OK)


def positions(seen: Leaderless) -> list[Line]:
    """Return each node's WAL position and Patroni state, marking the most advanced node."""
    first = most_advanced(seen.positions)
    width = max(len(name) for name in seen.nodes)
    lines = [Line("WAL positions", Style.TITLE)]
    for name, position in seen.positions.items():
        node = seen.nodes[name]
        said = f"{node.role}, {node.state}" if isinstance(node, NodeStatus) else node
        best = ", the most advanced" if first and position == seen.positions[first] else ""
        lines.append(Line(f"  {name:<{width}}  {position}{best}; {said}"))
    return lines


def losses(seen: Leaderless, synchronous: str) -> list[Line]:
    """Return the certain and the possible data loss if `seen.host` is promoted."""
    certain = [Line(f"data loss: {text}", Style.BAD) for text in what_is_lost(seen)]
    possible = [
        Line(f"possible data loss: {text}", Style.WARNING) for text in what_may_be_lost(seen, synchronous)
    ]
    nothing = Line(f"no data loss: no node has more WAL than {seen.host}", Style.GOOD)
    other = Line(
        "Patroni is in maintenance mode: after kbpg resume, a replica is promoted automatically", Style.HINT
    )
    return [*([*certain, *possible] or [nothing]), *([other] if seen.paused else [])]


def _failed_over(seen: Leaderless, timeline: int) -> list[Line]:
    lines = [Line(f"{seen.host} is now the primary and accepts writes, on timeline {timeline}", Style.GOOD)]
    if seen.paused:
        lines.append(
            Line("Patroni is still in maintenance mode; run kbpg resume when you are done", Style.WARNING)
        )
    return [*lines, Line("check for remaining problems with kbpg diagnose", Style.HINT)]


def _document(seen: Leaderless, timeline: int) -> dict[str, Any]:
    return {
        "leader": seen.host,
        "timeline": timeline,
        "paused": seen.paused,
        "lost": what_is_lost(seen),
        "unknown": list(seen.unknown),
        "positions": {name: str(position) for name, position in seen.positions.items()},
    }


@contextmanager
def _opened_site(options: Options, console: Console, doing: str) -> Iterator[Site]:
    """Connect to the reachable db hosts and take the lock."""
    options.patience = CONNECT_DEADLINE
    context, _ = read_context(options, credentials_exist=True)
    with working(options, console, doing, MEND, only=context.db_names) as session:
        yield workplace(session, console)


# --- Commands ---


app = command_group()


@app.command("failover")
def failover(
    ctx: typer.Context,
    to: Annotated[str, typer.Option("--to", metavar="HOST", help="The db host to promote.")],
    accept_loss: Annotated[
        bool, typer.Option("--accept-loss", help="Continue even if another node has more WAL.")
    ] = False,
) -> None:
    """Promote a node in a cluster that has no primary.

    First shows each node's WAL position and what would be lost; continues only with --yes. Refused while there is
    a primary. If Raft has no quorum, use kbpg raft rebuild.
    """

    raise typer.Exit(make_leader(ctx.obj, to, accept_loss=accept_loss))


@app.command("pause")
def pause(ctx: typer.Context) -> None:
    """Disable automatic failover, for manual maintenance.

    Until kbpg resume, no replica is promoted if the primary fails, and apply-all refuses to run.
    """

    raise typer.Exit(set_pause(ctx.obj, paused=True))


@app.command("resume")
def resume(ctx: typer.Context) -> None:
    """Enable automatic failover again."""

    raise typer.Exit(set_pause(ctx.obj, paused=False))


Without = Annotated[
    list[str] | None,
    typer.Option(
        "--without",
        metavar="PROXY",
        help="Continue even if this proxy cannot be paused; its clients will see errors. May be repeated.",
    ),
]
Cut = Annotated[
    bool,
    typer.Option("--cut-transactions", help="Terminate long transactions instead of aborting."),
]


@app.command("switchover")
def switchover(
    ctx: typer.Context,
    to: Annotated[
        str, typer.Option("--to", metavar="HOST", help="The replica to promote; by default the best one.")
    ] = "",
    without: Without = None,
    cut_transactions: Cut = False,
) -> None:
    """Switch the primary role to a replica. PgBouncer clients wait and see no error.

    Clients that connect directly to HAProxy are disconnected.
    """

    raise typer.Exit(switch_leader(ctx.obj, to, tuple(without or ()), cut=cut_transactions))


@app.command("reconnect")
def reconnect(ctx: typer.Context) -> None:
    """Replace PgBouncer's server connections without disconnecting its clients.

    Each connection is replaced when its transaction ends. This fixes "cached plan must not change result type"
    after a migration, and clears locks and settings that clients left behind.
    """

    raise typer.Exit(renew_connections(ctx.obj))


@app.command("restart")
def restart(
    ctx: typer.Context,
    host: Annotated[
        list[str] | None, typer.Option("--host", metavar="HOST", help="Only this db host; may be repeated.")
    ] = None,
    pending: Annotated[bool, typer.Option("--pending", help="Only nodes with a pending restart.")] = False,
    without: Without = None,
) -> None:
    """Restart PostgreSQL one node at a time: the replicas, then the primary after a switchover.

    Before each restart, all other nodes must be streaming and have a quorum. PgBouncer clients see no error.
    """

    raise typer.Exit(restart_hosts(ctx.obj, tuple(host or ()), tuple(without or ()), pending=pending))


@app.command("reinit")
def reinit(
    ctx: typer.Context,
    host: Annotated[str, typer.Argument(metavar="HOST", help="The replica.")],
) -> None:
    """Reinitialize a replica from a new base backup of the primary.

    Refused for the primary, without a healthy primary of the same cluster, or without enough disk space.
    """

    raise typer.Exit(clone_replica(ctx.obj, host))
