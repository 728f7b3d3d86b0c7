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

from kbpg.cli.console import (
    WIDTH,
    Console,
    Line,
    Row,
    Style,
    align_columns,
    join_and_wrap,
    live_screen,
    truncate,
    with_leading_blank_line,
)
from kbpg.cli.options import command_group
from kbpg.cli.session_setup import warning_printer
from kbpg.credentials.certificate_store import describe_insecure_mode
from kbpg.credentials.model import PASSWORDS
from kbpg.engine.options import Options
from kbpg.errors import Exit, HostError, Unreachable, UsageError
from kbpg.health.status import (
    BackupSummary,
    ClusterStatus,
    ClusterVerdict,
    ConsensusSummary,
    DowntimePrediction,
    Endpoints,
    MemberStatus,
    ProxyStatus,
    StatusProblem,
    collect_status,
    format_replication_lag,
)
from kbpg.hosts.reconnecting import ReconnectingHosts, connect_one
from kbpg.inventory.external_etcd import EXTERNAL_ETCD
from kbpg.local import parallel_map
from kbpg.secret import mask_json_strings
from kbpg.session import READ_FOR_DIAGNOSIS, Session, UserInteraction, open_session

WATCH_SECONDS = 2
"""Seconds between refreshes of `status --watch`, about the same as Patroni's loop interval."""


DEFAULT_SERVE_PORT = 8480
"""The default port of `status --serve`."""
_OPTIONAL_VALUE_DEFAULTS = {"--watch": WATCH_SECONDS, "--serve": DEFAULT_SERVE_PORT}


class _CommandWithOptionalValues(typer.core.TyperCommand):
    """A command whose `--watch` and `--serve` options have optional values."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Insert the default value if the option is last or is followed by another option."""
        following = [*args[1:], "-"]
        words = [
            f"{word}={_OPTIONAL_VALUE_DEFAULTS[word]}"
            if word in _OPTIONAL_VALUE_DEFAULTS and after.startswith("-")
            else word
            for word, after in zip(args, following, strict=False)
        ]
        return super().parse_args(ctx, words)


app = command_group()


@app.command("status", cls=_CommandWithOptionalValues)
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
            help=f"Serve a live HTML page on 127.0.0.1 (port {DEFAULT_SERVE_PORT}), until Ctrl-C.",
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


SCREEN_HEIGHT = 30
"""Screen height in lines, for five hosts. Problems that do not fit are only counted."""
_VERDICT_STYLES = {
    ClusterVerdict.HEALTHY: Style.GOOD,
    ClusterVerdict.DEGRADED: Style.WARNING,
    ClusterVerdict.DOWN: Style.BAD,
    ClusterVerdict.UNKNOWN: Style.WARNING,
}


def format_status_screen(status: ClusterStatus) -> list[Line]:
    """Return the status screen: a one-line summary first, the problems and notes last."""
    shown = [
        Line(_format_headline(status), _VERDICT_STYLES[status.verdict]),
        *(Line(text, Style.QUIET) for text in join_and_wrap(_format_time_and_versions(status))),
        Line(),
        *align_columns([_MEMBER_HEAD, *(_member_table_row(member) for member in status.members)]),
        Line(),
        *align_columns([_PROXY_HEAD, *(_proxy_table_row(proxy) for proxy in status.proxies)]),
        *with_leading_blank_line(
            [Line(truncate(f"{name:<9}  {text}")) for name, text in _labelled_summary_lines(status)]
        ),
    ]
    notes = [Line(truncate(f"note: {note}"), Style.QUIET) for note in _collect_notes(status)]
    problems = _format_problems(
        status.problems, SCREEN_HEIGHT - len(shown) - (len(notes) + 1 if notes else 0) - 1
    )
    if status.verdict is not ClusterVerdict.HEALTHY:
        problems.append(Line("hint: kbpg diagnose shows the cause and the fix", Style.HINT))
    return [*shown, *with_leading_blank_line(problems), *with_leading_blank_line(notes)]


def status_to_json(status: ClusterStatus) -> dict[str, Any]:
    """Return what `--json` prints; its keys are in docs/json.md."""
    found = asdict(status)
    found |= {
        "at": status.at.isoformat(timespec="milliseconds"),
        "status": status.verdict.value,
        "summary": status.summary,
        "serves": status.accepts_writes,
    }
    return found


def _format_headline(status: ClusterStatus) -> str:
    text = f"{status.verdict}: {status.summary}"
    titles = [problem.title for problem in status.problems]
    for count in range(len(titles), 0, -1):
        more = f" and {len(titles) - count} more" if count < len(titles) else ""
        whole = f"{text}; {'; '.join(titles[:count])}{more}"
        if len(whole) <= WIDTH:
            return whole
    counted = f"{text}; {len(titles)} problem{'s' * (len(titles) > 1)}"
    return counted if titles and len(counted) <= WIDTH else truncate(text)


def _format_time_and_versions(status: ClusterStatus) -> list[str]:
    parts = [
        _format_component_version("PostgreSQL", [(m.name, m.postgresql) for m in status.members]),
        _format_component_version("Patroni", [(m.name, m.patroni) for m in status.members]),
        _format_component_version("PgBouncer", [(p.name, p.pgbouncer_version) for p in status.proxies]),
    ]
    # In the local time zone
    at = status.at.astimezone().strftime("%H:%M:%S")
    return [f"{status.cluster} at {at}", *(part for part in parts if part)]


def _format_component_version(what: str, found: Iterable[tuple[str, str | None]]) -> str:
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


def _member_table_row(member: MemberStatus) -> Row:
    unresponsive = member.answers is False and member.state in ("running", "streaming")
    state = "not responding" if unresponsive else member.state
    timeline = "-" if member.timeline is None else str(member.timeline)
    cells = (
        member.name,
        member.address,
        _role_label(member),
        state,
        timeline,
        format_replication_lag(member),
    )
    well = member.is_primary or member.state == "streaming"
    return (Style.PLAIN if well and member.answers is not False else Style.WARNING), cells


def _role_label(member: MemberStatus) -> str:
    return {
        "leader": "primary",
        "replica": "sync standby" if member.sync else "replica",
    }.get(member.role, "-")


def _proxy_table_row(proxy: ProxyStatus) -> Row:
    haproxy, pgbouncer = _describe_haproxy_state(proxy), _describe_pgbouncer_state(proxy)
    well = bool(proxy.routes_to) and pgbouncer == "up"
    return (Style.PLAIN if well else Style.WARNING), (
        proxy.name,
        proxy.address,
        haproxy,
        pgbouncer,
        *_format_pool_totals(proxy),
    )


def _describe_haproxy_state(proxy: ProxyStatus) -> str:
    if proxy.problem:
        return "unreachable"
    if proxy.haproxy is False:
        return "down"
    if proxy.routes_to is None:
        return "no answer"
    return f"up → {', '.join(proxy.routes_to) or 'no backend'}"


def _describe_pgbouncer_state(proxy: ProxyStatus) -> str:
    if proxy.problem:
        return "unreachable"
    if proxy.pgbouncer is False:
        return "down"
    if proxy.pools is None:
        return "no answer" if proxy.pgbouncer_problem or proxy.pgbouncer is None else "open"
    return "paused" if proxy.paused else "up"


def _format_pool_totals(proxy: ProxyStatus) -> tuple[str, str, str]:
    """Return clients, waiting clients and server connections of all pools."""
    if proxy.pools is None:
        return "-", "-", "-"
    active = sum(pool.clients_active for pool in proxy.pools)
    waiting = sum(pool.clients_waiting for pool in proxy.pools)
    used, idle = (sum(getattr(pool, name) for pool in proxy.pools) for name in _SERVER_COUNT_FIELDS)
    wait = f"{waiting}, {proxy.longest_client_wait:.1f} s" if waiting else "0"
    return f"{active} active", wait, f"{used} active, {idle} idle"


_SERVER_COUNT_FIELDS = ("servers_active", "servers_idle")


def _labelled_summary_lines(status: ClusterStatus) -> Iterable[tuple[str, str]]:
    if status.migration:
        kind, _, progress = status.migration.partition(" ")
        yield kind, progress
    if status.raft:
        yield status.raft.store.removeprefix("external-"), _describe_consensus(status.raft)
    if status.endpoints:
        yield "endpoints", _describe_endpoints(status.endpoints)
        if found := status.virtual_ip:
            nobody = "no responding proxy" if found.unchecked else "no proxy"
            yield "address", f"{found.address} is on {', '.join(found.holders) or nobody}"
        yield from (("reads", text) for text in _describe_read_routing(status.proxies, status.endpoints))
    if status.predicted:
        yield "predicted", _describe_predicted_rto(status.predicted)
    if status.backups:
        yield "backups", _describe_backups(status.backups, status.at)
        if status.backups.newest:
            yield "recovery", _describe_recovery_window(status.backups, stuck=bool(status.archive_problem))
        if status.backups.surviving:
            yield (
                "archived",
                f"writes until {status.backups.surviving[11:19]} would survive the loss of all db hosts",
            )


def _describe_consensus(summary: ConsensusSummary) -> str:
    if summary.store == EXTERNAL_ETCD:
        return f"external, {summary.connected} of {summary.members} endpoints usable"
    leader = f"leader {summary.leader}" if summary.leader else "no leader"
    quorum = "quorum" if summary.quorum else "no quorum"
    return (
        f"{leader}, {quorum}, {summary.connected} of {summary.members} members connected, term {summary.term}"
    )


def _describe_endpoints(endpoints: Endpoints) -> str:
    ports = f"{endpoints.pooled} pooled, {endpoints.direct} direct, {endpoints.read_only} read-only"
    return f"{ports}; at {', '.join(endpoints.addresses)}"


def _describe_read_routing(proxies: Sequence[ProxyStatus], endpoints: Endpoints) -> Iterable[str]:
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


def _collect_notes(status: ClusterStatus) -> list[str]:
    restarts = [member.name for member in status.members if member.pending_restart]
    waiting = [f"changed settings need a restart on {', '.join(restarts)}"] if restarts else []
    return [*waiting, *status.notes]


def _describe_backups(found: BackupSummary, now: datetime) -> str:
    if found.newest is None:
        return found.problem or "none yet"
    test = "no restore test yet"
    if found.proven:
        test = f"restore tested {format_time_ago(found.proven, now)} in {found.recovery_seconds or 0:.0f} s"
    return ", ".join(filter(None, (f"latest {format_time_ago(found.newest, now)}", test, found.problem)))


def _describe_recovery_window(found: BackupSummary, *, stuck: bool) -> str:
    if found.earliest is None:
        return "ends at a gap in the WAL archive: kbpg backup list" if found.gaps else "not checked yet"
    start = f"{found.earliest[:19].replace('T', ' ')} UTC"
    window = f"from {start} until archiving stopped" if stuck else f"any point since {start}"
    return f"{window}; gaps: kbpg backup list" if found.gaps else window


def format_time_ago(moment: str, now: datetime) -> str:
    """Return the age of an ISO 8601 timestamp, such as `4 min ago`."""
    minutes = (now - datetime.fromisoformat(moment)).total_seconds() / 60
    if minutes < 60:
        return f"{max(minutes, 0):.0f} min ago"
    return f"{minutes / 60:.0f} h ago" if minutes < 48 * 60 else f"{minutes / 1440:.0f} d ago"


_FAULT_LABELS = {
    "postgresql-crash": "crash",
    "leader-power-cut": "power cut",
    "leader-network-cut": "network cut",
    "switchover": "switchover",
}
"""Short labels for the primary's fault types."""


def _describe_predicted_rto(found: Sequence[DowntimePrediction]) -> str:
    usual = [f"{_FAULT_LABELS.get(each.fault, each.fault)} {each.usual_seconds:.0f} s" for each in found]
    worst = [str(math.ceil(each.high_seconds)) for each in found]
    return f"RTO {', '.join(usual)} (up to {', '.join(worst)} s)"


def _format_problems(problems: Sequence[StatusProblem], room: int) -> list[Line]:
    """Return as many problems as fit in `room` lines, but at least one."""
    count = len(problems) if len(problems) <= room - 1 else max(1, room - 2)
    shown = [
        Line(
            truncate(f"{problem.title}: {problem.detail}" if problem.detail else problem.title), Style.WARNING
        )
        for problem in problems[:count]
    ]
    if count < len(problems):
        shown.append(Line(f"and {len(problems) - count} more", Style.WARNING))
    return shown


# --- Showing, watching and serving the status ---


STATUS_CONNECT_DEADLINE = 2.5
"""Seconds for each stage of an SSH login, unless the inventory sets a timeout: a slow host must not delay others."""

StatusPrinter = Callable[[ClusterStatus], None]


def show_status(options: Options, *, every: float | None = None, page: Path | None = None) -> int:
    """Show the cluster and return the exit code: 0 if a primary accepts writes, otherwise 1.

    With `every`, refresh at that interval in seconds until Ctrl-C, and return 0. `page` is an HTML file to write.
    """
    if page:
        from kbpg.report.files import (
            prepare_report_directory,  # imports the template engine, which the screen does not need
        )

        prepare_report_directory(page.parent)
    options.patience = STATUS_CONNECT_DEADLINE
    try:
        with Console.from_options(options) as console:
            console.show_spinner("connecting to the hosts")
            with open_session(
                options,
                "status",
                READ_FOR_DIAGNOSIS,
                UserInteraction(console.prompter, warning_printer(console)),
            ) as session:
                for path, mode in session.context.pki.exposed.items():
                    warning_printer(console)(
                        f"{describe_insecure_mode(path, mode)}; kbpg diagnose shows the fix"
                    )
                console.show_spinner("reading the hosts")
                if every is None:
                    return _show_status_once(console, session, options, page)
                _watch_status(console, session, options, every, page)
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
    from kbpg.report.http_server import serve_page
    from kbpg.report.status import render_html

    options.patience = STATUS_CONNECT_DEADLINE
    turn, made = threading.Lock(), [(-math.inf, "")]
    with contextlib.suppress(KeyboardInterrupt), Console.from_options(options) as console:
        console.show_spinner("connecting to the hosts")
        with (
            open_session(
                options,
                "status --serve",
                READ_FOR_DIAGNOSIS,
                UserInteraction(console.prompter, warning_printer(console)),
            ) as session,
            _reconnecting_hosts(session, options) as links,
        ):

            def render_page() -> str:
                with turn:
                    at, text = made[0]
                    if time.monotonic() - at < every:
                        return text
                    status = collect_status(
                        session.context,
                        *links.connected_and_lost_hosts(),
                        missing=_unknown_password_names(session),
                    )
                    text = options.mask_secrets(
                        render_html(status, list(_labelled_summary_lines(status)), every=every)
                    )
                    made[0] = time.monotonic(), text
                    return text

            serve_page(
                render_page, port, lambda address: console.print_result([Line(f"{address} (Ctrl-C to stop)")])
            )
    return int(Exit.OK)


def _reconnecting_hosts(session: Session, options: Options) -> ReconnectingHosts:
    """Return connections that reconnect automatically, without prompting about host keys."""
    again = partial(connect_one, session.context.inventory, options, session.journal)
    return ReconnectingHosts(again, session.hosts, session.unreachable)


def _write_html_page(
    page: Path | None, status: ClusterStatus, options: Options, every: float | None = None
) -> None:
    """Write the HTML page, if one was requested. Raises `KbpgError`."""
    if page:
        from kbpg.report.files import write_report_files
        from kbpg.report.status import render_html

        text = render_html(status, list(_labelled_summary_lines(status)), every=every)
        write_report_files(page.parent, {}, {page.name: lambda _: options.mask_secrets(text)})


def _collect_status_with_full_timeout(session: Session, options: Options) -> ClusterStatus:
    """Return the status after waiting `ssh.connect_timeout` for slow hosts."""
    options.patience = None
    with _reconnecting_hosts(session, options) as links:

        def connect(name: str) -> None:
            with contextlib.suppress(HostError):
                links.call_on_host(name, lambda host: None)

        parallel_map(
            connect, [name for name, error in session.unreachable.items() if isinstance(error, Unreachable)]
        )
        hosts, timeout = links.connected_hosts, session.context.inventory.ssh.connect_timeout
        lost = {name: error for name, error in session.unreachable.items() if name not in hosts}
        return collect_status(
            session.context, hosts, lost, missing=_unknown_password_names(session), deadline=timeout
        )


def _show_status_once(console: Console, session: Session, options: Options, page: Path | None) -> int:
    status = collect_status(
        session.context, session.hosts, session.unreachable, missing=_unknown_password_names(session)
    )
    inventory = session.context.inventory
    if status.verdict is ClusterVerdict.UNKNOWN and not all(
        map(inventory.has_explicit_connect_timeout, inventory.hosts)
    ):
        console.show_spinner("waiting for slow hosts")
        status = _collect_status_with_full_timeout(session, options)
    _write_html_page(page, status, options)
    if options.json:
        console.print_json(status_to_json(status))
    else:
        console.print_result(format_status_screen(status))
    return int(Exit.OK if status.accepts_writes else Exit.FAILED)


def _watch_status(
    console: Console, session: Session, options: Options, every: float, page: Path | None
) -> None:
    with _reconnecting_hosts(session, options) as links, _open_status_printer(console, options) as show:
        while True:
            started = time.monotonic()
            connected, lost = links.connected_and_lost_hosts()
            status = collect_status(
                session.context, connected, lost, missing=_unknown_password_names(session)
            )
            _write_html_page(page, status, options, every)
            show(status)
            time.sleep(max(0.0, started + every - time.monotonic()))


@contextmanager
def _open_status_printer(console: Console, options: Options) -> Iterator[StatusPrinter]:
    """Yield a function that prints one refresh: in place on a terminal, otherwise as a block or a line of JSON."""
    console.stop_spinner()
    if options.json:
        yield lambda status: print(
            json.dumps(mask_json_strings(status_to_json(status), options.mask_secrets), ensure_ascii=False),
            flush=True,
        )
    elif sys.stdout.isatty() and os.environ.get("TERM") != "dumb":
        with live_screen(color=options.color and not os.environ.get("NO_COLOR")) as draw:
            yield lambda status: draw(
                Line(options.mask_secrets(line.text), line.style) for line in format_status_screen(status)
            )
    else:
        yield lambda status: console.print_result([*format_status_screen(status), Line()])


def _unknown_password_names(session: Session) -> Collection[str]:
    """Return the names of the passwords that were just generated in memory and so are not the cluster's."""
    if session.unknown is not None:
        return session.unknown
    return session.found.missing_names if session.found else PASSWORDS.keys()
