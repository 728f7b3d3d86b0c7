"""`kbpg status`: show the cluster on one screen, once or continuously."""

import contextlib
import json
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from kbpg.cli.console import Console, Line, live_screen, until_pipe_closes
from kbpg.cli.declarations import declares
from kbpg.cli.inspecting.status_screen import format_status_screen, labelled_summary_lines, status_to_json
from kbpg.cli.options import command_group
from kbpg.cli.report.page_sections import PageSection, PageSections
from kbpg.cli.session import Session
from kbpg.cli.session_setup import open_cli_session, warning_printer
from kbpg.cluster.assessment.verdict import ClusterVerdict
from kbpg.common.errors import Exit, HostError, Unreachable, UsageError
from kbpg.common.parallel import parallel_map
from kbpg.common.secret import mask_json_strings
from kbpg.common.wait import periodically
from kbpg.credentials.certificate_store import describe_insecure_mode
from kbpg.credentials.model import PASSWORDS
from kbpg.engine.context import Context
from kbpg.engine.needs import READ_FOR_DIAGNOSIS
from kbpg.engine.options import Options
from kbpg.engine.preparation import Preparation
from kbpg.engine.transport.host import Reader
from kbpg.engine.transport.options import ConnectDeadline
from kbpg.engine.transport.reconnecting import ReconnectingHosts, connect_one
from kbpg.health.slowness import STATUS_TIMEOUTS
from kbpg.health.status import ClusterStatus, collect_status
from kbpg.health.status_hooks import StatusHooks
from kbpg.services.hooks import ServiceHooks
lazy from kbpg.cli.report.files import prepare_report_directory, write_report_files
lazy from kbpg.cli.report.http_server import serve_page
lazy from kbpg.cli.report.status import render_html

WATCH_SECONDS = 2
"""Seconds between refreshes of `status --watch`, about the same as Patroni's loop interval."""


DEFAULT_SERVE_PORT = 8480
_OPTIONAL_VALUE_DEFAULTS = {"--watch": WATCH_SECONDS, "--serve": DEFAULT_SERVE_PORT}


class _CommandWithOptionalValues(typer.core.TyperCommand):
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
@declares(READ_FOR_DIAGNOSIS)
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

    if serve is not None and (page or ctx.obj.json):
        raise UsageError(f"--serve cannot be combined with {'--html' if page else '--json'}")
    if page:
        prepare_report_directory(page.parent)
    if serve is not None:
        serve_status(ctx.obj, serve, watch or WATCH_SECONDS)
    elif watch is not None:
        _watch_status(ctx.obj, watch, page)
    else:
        raise typer.Exit(_show_status_once(ctx.obj, page))


STATUS_CONNECT_DEADLINE = ConnectDeadline(2.5)
"""A slow host must not delay the others."""

SECTIONS_TIMEOUT = 20.0
"""Seconds that `--html` waits for the capabilities' sections, once the status is printed and written."""

StatusPrinter = Callable[[ClusterStatus], None]


class _LoadStatusHooks(Preparation):
    def preload(self, context: Context) -> None:
        context.capabilities.hooks(StatusHooks)
        context.capabilities.hooks(ServiceHooks)


@contextmanager
def _open_status_session(
    options: Options, doing: str, deadline: ConnectDeadline
) -> Iterator[tuple[Console, Session]]:
    with Console.from_options(options) as console:
        console.show_spinner("connecting to the hosts")
        needs = READ_FOR_DIAGNOSIS.with_deadline(deadline)
        with open_cli_session(options, console, doing, needs, preparation=_LoadStatusHooks()) as session:
            yield console, session


@contextmanager
def _open_screen_session(options: Options, deadline: ConnectDeadline) -> Iterator[tuple[Console, Session]]:
    with _open_status_session(options, "status", deadline) as (console, session):
        for path, mode in session.context.pki.exposed.items():
            warning_printer(console)(f"{describe_insecure_mode(path, mode)}; kbpg diagnose shows the fix")
        console.show_spinner("reading the hosts")
        yield console, session


def serve_status(options: Options, port: int, every: float) -> None:
    """Serve the page until Ctrl-C. The hosts are queried on each request, but at most once in `every` seconds."""
    turn = threading.Lock()
    status: ClusterStatus | None = None
    collected_at = 0.0
    with (
        contextlib.suppress(KeyboardInterrupt),
        _open_status_session(options, "status --serve", STATUS_CONNECT_DEADLINE) as (console, session),
        _reconnecting_hosts(session, options) as links,
    ):
        sections = PageSections(session.context)

        def render_page(has_token: bool) -> str:
            nonlocal status, collected_at
            with turn:
                if status is None or time.monotonic() - collected_at >= every:
                    status = _collect(session, *links.connected_and_lost_hosts())
                    collected_at = time.monotonic()
                shown = sections.latest(links.connected_hosts) if has_token else sections.withheld()
                return _render_page(status, shown, options, every)

        serve_page(
            render_page,
            port,
            lambda address: console.print_result([Line(f"{address} (Ctrl-C to stop)")]),
            sections.names,
        )


def _reconnecting_hosts(
    session: Session, options: Options, deadline: ConnectDeadline = STATUS_CONNECT_DEADLINE
) -> ReconnectingHosts:
    """Return connections that reconnect automatically, without prompting about host keys."""
    reconnect = partial(connect_one, session.context.inventory, options, session.journal, deadline=deadline)
    return ReconnectingHosts(reconnect, session.hosts, session.unreachable)


def _render_page(
    status: ClusterStatus, sections: Sequence[PageSection], options: Options, every: float | None = None
) -> str:
    facts = list(labelled_summary_lines(status))
    return options.mask_secrets(render_html(status, facts, every=every, sections=sections))


def _write_page(page: Path, text: str) -> None:
    """Raises `KbpgError`."""
    write_report_files(page.parent, {}, {page.name: lambda _: text})


def _add_sections_to_page(page: Path, status: ClusterStatus, session: Session, options: Options) -> None:
    if sections := PageSections(session.context).latest(session.hosts, timeout=SECTIONS_TIMEOUT):
        _write_page(page, _render_page(status, sections, options))


def _collect_status_with_full_timeout(session: Session, options: Options) -> ClusterStatus:
    """Return the status after waiting `ssh.connect_timeout` for slow hosts."""
    with _reconnecting_hosts(session, options, ConnectDeadline(slow_login=STATUS_TIMEOUTS.silence)) as links:

        def connect(name: str) -> None:
            with contextlib.suppress(HostError):
                links.call_on_host(name, lambda host: None)

        parallel_map(
            connect, [name for name, error in session.unreachable.items() if isinstance(error, Unreachable)]
        )
        hosts = links.connected_hosts
        timeout = session.context.inventory.ssh.connect_timeout
        lost = {name: error for name, error in session.unreachable.items() if name not in hosts}
        return _collect(session, hosts, lost, deadline=timeout)


def _show_status_once(options: Options, page: Path | None) -> int:
    deadline = replace(STATUS_CONNECT_DEADLINE, slow_login=STATUS_TIMEOUTS.silence)
    with _open_screen_session(options, deadline) as (console, session):
        status = _collect(session, session.hosts, session.unreachable)
        inventory = session.context.inventory
        if status.health.verdict is ClusterVerdict.UNKNOWN and not all(
            map(inventory.has_explicit_connect_timeout, inventory.hosts)
        ):
            console.show_spinner("waiting for slow hosts")
            status = _collect_status_with_full_timeout(session, options)
        if page:
            _write_page(page, _render_page(status, (), options))
        console.report(status_to_json(status), format_status_screen(status))
        if page:
            _add_sections_to_page(page, status, session, options)
    return int(Exit.OK if status.health.state.is_serving else Exit.FAILED)


def _watch_status(options: Options, every: float, page: Path | None) -> None:
    """Refresh every `every` seconds until Ctrl-C. Slow hosts are connected in the background."""
    with (
        contextlib.suppress(KeyboardInterrupt),
        until_pipe_closes(),
        _open_screen_session(options, STATUS_CONNECT_DEADLINE) as (console, session),
        _reconnecting_hosts(session, options) as links,
        _open_status_printer(console, options) as show,
    ):
        sections = PageSections(session.context)
        for _ in periodically(lambda: every):
            connected, lost = links.connected_and_lost_hosts()
            status = _collect(session, connected, lost)
            if page:
                _write_page(page, _render_page(status, sections.latest(connected), options, every))
            show(status)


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


def _collect(
    session: Session,
    hosts: Mapping[str, Reader],
    lost: Mapping[str, HostError],
    deadline: float | None = None,
) -> ClusterStatus:
    """Skip the queries whose passwords were just generated in memory, and so are not the cluster's."""
    not_in_file = session.found.missing_names if session.found else PASSWORDS.keys()
    missing = not_in_file if session.unknown is None else session.unknown
    return collect_status(session.context, hosts, lost, missing=missing, deadline=deadline)
