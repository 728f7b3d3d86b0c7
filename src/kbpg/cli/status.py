"""`kbpg status`: show the cluster on one screen, once or continuously."""

from __future__ import annotations

import contextlib
import json
import math
import os
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from kbpg.cli.console import WIDTH, Console, Line, Row, Style, after_gap, columns, cut, screen, wrapped
from kbpg.cli.options import command_group
from kbpg.cli.session_setup import warns
from kbpg.credentials.certificate_store import too_open
from kbpg.credentials.model import PASSWORDS
from kbpg.engine.options import Options
from kbpg.errors import Exit, HostError, Unreachable, UsageError
from kbpg.health.status import (
    BackupSummary,
    ClusterStatus,
    ClusterVerdict,
    Endpoints,
    MemberStatus,
    Prediction,
    Proxy,
    Raft,
    StatusProblem,
    behind,
    take,
)
from kbpg.hosts.reconnecting import Links, connect_one
from kbpg.local import at_once
from kbpg.secret import masked
from kbpg.session import JUDGE, Session, Talk, open_session

WATCH_SECONDS = 2
"""Seconds between refreshes of `status --watch`, about the same as Patroni's loop interval."""


SERVED_AT = 8480
"""The default port of `status --serve`."""
_DEFAULTS = {"--watch": WATCH_SECONDS, "--serve": SERVED_AT}


class _Watching(typer.core.TyperCommand):
    """A command whose `--watch` and `--serve` options have optional values."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Insert the default value if the option is last or is followed by another option."""
        following = [*args[1:], "-"]
        words = [
            f"{word}={_DEFAULTS[word]}" if word in _DEFAULTS and after.startswith("-") else word
            for word, after in zip(args, following, strict=False)
        ]
        return super().parse_args(ctx, words)


app = command_group()


@app.command("status", cls=_Watching)
def status(
    ctx: typer.Context,
    watch: Annotated[
        float | None,
        typer.Option(
            metavar="[SECONDS]",
            min=0.1,
            help=f"Refresh at this interval ({WATCH_SECONDS}), until Ctrl-C.",
        ),
    ] = None,
    page: Annotated[
        Path | None,
        typer.Option("--html", metavar="FILE", help="Also write an HTML page; --watch keeps it current."),
    ] = None,
    serve: Annotated[
        int | None,
        typer.Option(
            metavar="[PORT]",
            min=0,
            max=65535,
            help=f"Serve a live HTML page on 127.0.0.1 (port {SERVED_AT}), until Ctrl-C.",
        ),
    ] = None,
) -> None:
    """Show the cluster on one screen.

    Exit code 0: there is a primary, or --watch was stopped; 1: there is none, or none responded in time.
    """

    if serve is None:
        raise typer.Exit(show_status(ctx.obj, every=watch, page=page))
    if page or ctx.obj.json:
        raise UsageError(f"--serve cannot be combined with {'--html' if page else '--json'}")
    raise typer.Exit(serve_status(ctx.obj, serve, watch or WATCH_SECONDS))


# --- Formatting (pure functions) ---


HEIGHT = 30
"""Screen height in lines, for five hosts. Problems that do not fit are only counted."""
_STYLES = {
    ClusterVerdict.HEALTHY: Style.GOOD,
    ClusterVerdict.DEGRADED: Style.WARNING,
    ClusterVerdict.DOWN: Style.BAD,
    ClusterVerdict.UNKNOWN: Style.WARNING,
}


def lines(status: ClusterStatus) -> list[Line]:
    """Return the status screen: a one-line summary first, the problems and notes last."""
    shown = [
        Line(_headline(status), _STYLES[status.verdict]),
        *(Line(text, Style.QUIET) for text in wrapped(_versions(status))),
        Line(),
        *columns([_MEMBER_HEAD, *(_member(member) for member in status.members)]),
        Line(),
        *columns([_PROXY_HEAD, *(_proxy(proxy) for proxy in status.proxies)]),
        *after_gap([Line(cut(f"{name:<9}  {text}")) for name, text in _facts(status)]),
    ]
    notes = [Line(cut(f"note: {note}"), Style.QUIET) for note in _notes(status)]
    problems = _problems(status.problems, HEIGHT - len(shown) - (len(notes) + 1 if notes else 0) - 1)
    if status.verdict is not ClusterVerdict.HEALTHY:
        problems.append(Line("hint: kbpg diagnose shows the cause and the fix", Style.HINT))
    return [*shown, *after_gap(problems), *after_gap(notes)]


def document(status: ClusterStatus) -> dict[str, Any]:
    """Return what `--json` prints; its keys are in docs/json.md."""
    found = asdict(status)
    found |= {
        "at": status.at.isoformat(timespec="milliseconds"),
        "status": status.verdict.value,
        "summary": status.summary,
        "serves": status.serves,
    }
    return found


def _headline(status: ClusterStatus) -> str:
    text = f"{status.verdict}: {status.summary}"
    titles = [problem.title for problem in status.problems]
    for count in range(len(titles), 0, -1):
        more = f" and {len(titles) - count} more" if count < len(titles) else ""
        whole = f"{text}; {'; '.join(titles[:count])}{more}"
        if len(whole) <= WIDTH:
            return whole
    return cut(f"{text}; {len(titles)} problems" if titles else text)


def _versions(status: ClusterStatus) -> list[str]:
    parts = [
        _version("PostgreSQL", [(m.name, m.postgresql) for m in status.members]),
        _version("Patroni", [(m.name, m.patroni) for m in status.members]),
        _version("PgBouncer", [(p.name, p.pgbouncer_version) for p in status.proxies]),
    ]
    # In the local time zone
    at = status.at.astimezone().strftime("%H:%M:%S")
    return [f"{status.cluster} at {at}", *(part for part in parts if part)]


def _version(what: str, found: Iterable[tuple[str, str | None]]) -> str:
    """Return the most common version and any hosts that differ: `PostgreSQL 16.11 (16.14 on db-3)`."""
    by_version: dict[str, list[str]] = {}
    for name, version in found:
        if version:
            by_version.setdefault(version, []).append(name)
    if not by_version:
        return ""
    first, *others = sorted(by_version, key=lambda version: -len(by_version[version]))
    differing = ", ".join(f"{version} on {', '.join(by_version[version])}" for version in others)
    return f"{what} {first}" + (f" ({differing})" if differing else "")


_MEMBER_HEAD: Row = (Style.TITLE, ("node", "address", "role", "state", "timeline", "lag"))
_PROXY_HEAD: Row = (
    Style.TITLE,
    ("proxy", "address", "haproxy", "pgbouncer", "clients", "waiting", "servers"),
)


def _member(member: MemberStatus) -> Row:
    unresponsive = member.answers is False and member.state in ("running", "streaming")
    state = "not responding" if unresponsive else member.state
    timeline = "-" if member.timeline is None else str(member.timeline)
    cells = (member.name, member.address, _role(member), state, timeline, behind(member))
    well = member.leads or member.state == "streaming"
    return (Style.PLAIN if well and member.answers is not False else Style.WARNING), cells


def _role(member: MemberStatus) -> str:
    return {
        "leader": "primary",
        "replica": "sync standby" if member.sync else "replica",
    }.get(member.role, "-")


def _proxy(proxy: Proxy) -> Row:
    haproxy, pgbouncer = _haproxy(proxy), _pgbouncer(proxy)
    well = bool(proxy.routes_to) and pgbouncer == "up"
    return (Style.PLAIN if well else Style.WARNING), (
        proxy.name,
        proxy.address,
        haproxy,
        pgbouncer,
        *_pools(proxy),
    )


def _haproxy(proxy: Proxy) -> str:
    if proxy.problem:
        return "unreachable"
    if proxy.haproxy is False:
        return "down"
    if proxy.routes_to is None:
        return "no answer"
    return f"up → {', '.join(proxy.routes_to) or 'no backend'}"


def _pgbouncer(proxy: Proxy) -> str:
    if proxy.problem:
        return "unreachable"
    if proxy.pgbouncer is False:
        return "down"
    if proxy.pools is None:
        return "no answer" if proxy.pgbouncer_problem or proxy.pgbouncer is None else "open"
    return "paused" if proxy.paused else "up"


def _pools(proxy: Proxy) -> tuple[str, str, str]:
    """Return clients, waiting clients and server connections of all pools."""
    if proxy.pools is None:
        return "-", "-", "-"
    active = sum(pool.clients_active for pool in proxy.pools)
    waiting = sum(pool.clients_waiting for pool in proxy.pools)
    used, idle = (sum(getattr(pool, name) for pool in proxy.pools) for name in _SERVERS)
    wait = f"{waiting}, {proxy.max_wait:.1f} s" if waiting else "0"
    return f"{active} active", wait, f"{used} active, {idle} idle"


_SERVERS = ("servers_active", "servers_idle")


def _facts(status: ClusterStatus) -> Iterable[tuple[str, str]]:
    if status.raft:
        yield "raft", _raft(status.raft)
    if status.endpoints:
        yield "endpoints", _endpoints(status.endpoints)
        yield from (("reads", text) for text in _reads(status.proxies, status.endpoints))
    if status.predicted:
        yield "predicted", _predicted(status.predicted)
    if status.backups:
        yield "backups", _backups(status.backups, status.at)
        if status.backups.newest:
            yield "recovery", _recovery_window(status.backups, stuck=bool(status.archive_problem))
        if status.backups.surviving:
            yield (
                "archived",
                f"writes until {status.backups.surviving[11:19]} would survive the loss of all db hosts",
            )


def _raft(raft: Raft) -> str:
    leader = f"leader {raft.leader}" if raft.leader else "no leader"
    quorum = "quorum" if raft.quorum else "no quorum"
    return f"{leader}, {quorum}, {raft.connected} of {raft.members} members connected, term {raft.term}"


def _endpoints(endpoints: Endpoints) -> str:
    ports = f"{endpoints.pooled} pooled, {endpoints.direct} direct, {endpoints.read_only} read-only"
    return f"{ports}; at {', '.join(endpoints.addresses)}"


def _reads(proxies: Sequence[Proxy], endpoints: Endpoints) -> Iterable[str]:
    """Yield one line with the nodes that serve reads, naming any proxies that route differently."""
    instead = (
        "the primary (no replica available)" if endpoints.fallback == "primary" else "no replica available"
    )
    by_nodes: dict[str, list[str]] = {}
    for proxy in proxies:
        if proxy.reads_from is not None:
            by_nodes.setdefault(", ".join(proxy.reads_from) or instead, []).append(proxy.name)
    if by_nodes:
        first, *others = sorted(by_nodes, key=lambda nodes: -len(by_nodes[nodes]))
        yield "; ".join([first, *(f"{', '.join(by_nodes[nodes])}: {nodes}" for nodes in others)])


def _notes(status: ClusterStatus) -> list[str]:
    restarts = [member.name for member in status.members if member.pending_restart]
    waiting = [f"changed settings need a restart on {', '.join(restarts)}"] if restarts else []
    return [*waiting, *status.notes]


def _backups(found: BackupSummary, now: datetime) -> str:
    if found.newest is None:
        return found.problem or "none yet"
    test = "no restore test yet"
    if found.proven:
        test = f"restore tested {ago(found.proven, now)} in {found.recovery_seconds or 0:.0f} s"
    return ", ".join(filter(None, (f"latest {ago(found.newest, now)}", test, found.problem)))


def _recovery_window(found: BackupSummary, *, stuck: bool) -> str:
    if found.earliest is None:
        return "ends at a gap in the WAL archive: kbpg backup list" if found.gaps else "not checked yet"
    start = f"{found.earliest[:19].replace('T', ' ')} UTC"
    window = f"from {start} until archiving stopped" if stuck else f"any point since {start}"
    return f"{window}; gaps: kbpg backup list" if found.gaps else window


def ago(moment: str, now: datetime) -> str:
    """Return the age of an ISO 8601 timestamp, such as `4 min ago`."""
    minutes = (now - datetime.fromisoformat(moment)).total_seconds() / 60
    if minutes < 60:
        return f"{max(minutes, 0):.0f} min ago"
    return f"{minutes / 60:.0f} h ago" if minutes < 48 * 60 else f"{minutes / 1440:.0f} d ago"


_FAULTS = {
    "postgresql-crash": "crash",
    "leader-power-cut": "power cut",
    "leader-network-cut": "network cut",
    "switchover": "switchover",
}
"""Short labels for the primary's fault types."""


def _predicted(found: Sequence[Prediction]) -> str:
    usual = [f"{_FAULTS.get(each.fault, each.fault)} {each.usual_seconds:.0f} s" for each in found]
    worst = [str(math.ceil(each.high_seconds)) for each in found]
    return f"RTO {', '.join(usual)} (up to {', '.join(worst)} s)"


def _problems(problems: Sequence[StatusProblem], room: int) -> list[Line]:
    """Return as many problems as fit in `room` lines, but at least one."""
    count = len(problems) if len(problems) <= room - 1 else max(1, room - 2)
    shown = [
        Line(cut(f"{problem.title}: {problem.detail}" if problem.detail else problem.title), Style.WARNING)
        for problem in problems[:count]
    ]
    if count < len(problems):
        shown.append(Line(f"and {len(problems) - count} more", Style.WARNING))
    return shown


# --- Showing, watching and serving the status ---


STATUS_CONNECT_DEADLINE = 2.5
"""Seconds for each stage of an SSH login, unless the inventory sets a timeout: a slow host must not delay others."""

Show = Callable[[ClusterStatus], None]


def show_status(options: Options, *, every: float | None = None, page: Path | None = None) -> int:
    """Show the cluster and return the exit code: 0 if a primary accepts writes, otherwise 1.

    With `every`, refresh at that interval in seconds until Ctrl-C, and return 0. `page` is an HTML file to write.
    """
    if page:
        from kbpg.report.files import prepare  # imports the template engine, which the screen does not need

        prepare(page.parent)
    options.patience = STATUS_CONNECT_DEADLINE
    try:
        with Console.of(options) as console:
            console.busy("connecting to the hosts")
            with open_session(options, "status", JUDGE, Talk(console.asking, warns(console))) as session:
                for path, mode in session.context.pki.exposed.items():
                    warns(console)(f"{too_open(path, mode)}; kbpg diagnose shows the fix")
                console.busy("reading the hosts")
                if every is None:
                    return _once(console, session, options, page)
                _watch(console, session, options, every, page)
    except KeyboardInterrupt:
        if every is None:
            raise
    except BrokenPipeError:
        if every is None:
            raise
        # The reader has closed the pipe; the interpreter's flush at exit must not fail
        sys.stdout = Path(os.devnull).open("w")  # noqa: SIM115
    return int(Exit.OK)


def serve_status(options: Options, port: int, every: float) -> int:
    """Serve the page until Ctrl-C, and return 0.

    The hosts are queried on each request, but at most once in `every` seconds.
    """
    from kbpg.report.http_server import serve
    from kbpg.report.status import html

    options.patience = STATUS_CONNECT_DEADLINE
    turn, made = threading.Lock(), [(-math.inf, "")]
    with contextlib.suppress(KeyboardInterrupt), Console.of(options) as console:
        console.busy("connecting to the hosts")
        with (
            open_session(options, "status --serve", JUDGE, Talk(console.asking, warns(console))) as session,
            _links(session, options) as links,
        ):

            def page() -> str:
                with turn:
                    at, text = made[0]
                    if time.monotonic() - at < every:
                        return text
                    status = take(session.context, *links.now(), missing=_missing(session))
                    text = options.masked(html(status, list(_facts(status)), every=every))
                    made[0] = time.monotonic(), text
                    return text

            serve(page, port, lambda address: console.result([Line(f"{address} (Ctrl-C to stop)")]))
    return int(Exit.OK)


def _links(session: Session, options: Options) -> Links:
    """Return connections that reconnect automatically, without prompting about host keys."""
    again = partial(connect_one, session.context.inventory, options, session.journal)
    return Links(again, session.hosts, session.unreachable)


def _write(page: Path | None, status: ClusterStatus, options: Options, every: float | None = None) -> None:
    """Write the HTML page, if one was requested. Raises `KbpgError`."""
    if page:
        from kbpg.report.files import write
        from kbpg.report.status import html

        text = html(status, list(_facts(status)), every=every)
        write(page.parent, {}, {page.name: lambda _: options.masked(text)})


def _with_full_timeout(session: Session, options: Options) -> ClusterStatus:
    """Return the status after waiting `ssh.connect_timeout` for slow hosts."""
    options.patience = None
    with _links(session, options) as links:

        def connect(name: str) -> None:
            with contextlib.suppress(HostError):
                links.ask(name, lambda host: None)

        at_once(
            connect, [name for name, error in session.unreachable.items() if isinstance(error, Unreachable)]
        )
        hosts, timeout = links.connected, session.context.inventory.ssh.connect_timeout
        lost = {name: error for name, error in session.unreachable.items() if name not in hosts}
        return take(session.context, hosts, lost, missing=_missing(session), deadline=timeout)


def _once(console: Console, session: Session, options: Options, page: Path | None) -> int:
    status = take(session.context, session.hosts, session.unreachable, missing=_missing(session))
    inventory = session.context.inventory
    if status.verdict is ClusterVerdict.UNKNOWN and not all(
        map(inventory.sets_connect_timeout, inventory.hosts)
    ):
        console.busy("waiting for slow hosts")
        status = _with_full_timeout(session, options)
    _write(page, status, options)
    if options.json:
        console.data(document(status))
    else:
        console.result(lines(status))
    return int(Exit.OK if status.serves else Exit.FAILED)


def _watch(console: Console, session: Session, options: Options, every: float, page: Path | None) -> None:
    with _links(session, options) as links, _output(console, options) as show:
        while True:
            started = time.monotonic()
            connected, lost = links.now()
            status = take(session.context, connected, lost, missing=_missing(session))
            _write(page, status, options, every)
            show(status)
            time.sleep(max(0.0, started + every - time.monotonic()))


@contextmanager
def _output(console: Console, options: Options) -> Iterator[Show]:
    """Yield a function that prints one refresh: in place on a terminal, otherwise as a block or a line of JSON."""
    console.rest()
    if options.json:
        yield lambda status: print(
            json.dumps(masked(document(status), options.masked), ensure_ascii=False), flush=True
        )
    elif sys.stdout.isatty() and os.environ.get("TERM") != "dumb":
        with screen(color=options.color and not os.environ.get("NO_COLOR")) as draw:
            yield lambda status: draw(Line(options.masked(line.text), line.style) for line in lines(status))
    else:
        yield lambda status: console.result([*lines(status), Line()])


def _missing(session: Session) -> Collection[str]:
    """Return the names of the passwords that were just generated in memory and so are not the cluster's."""
    if session.unknown is not None:
        return session.unknown
    return session.found.missing if session.found else PASSWORDS.keys()
