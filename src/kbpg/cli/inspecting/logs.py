"""`kbpg logs`: the logs of all hosts and services, merged by time."""

import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from datetime import UTC, datetime
from functools import partial
from typing import Annotated, cast

import typer

from kbpg.cli.console import Console, until_pipe_closes
from kbpg.cli.declarations import declares
from kbpg.cli.inspecting.log_output import LogPrinter
from kbpg.cli.options import HostsOption, command_group, split_host_names
from kbpg.cli.session import Session, read_context
from kbpg.cli.session_setup import open_session_with_spinner, warning_printer
from kbpg.common.errors import KbpgError, UsageError
from kbpg.common.time_range import TIME_HELP, parse_time_option, parse_until
from kbpg.engine.needs import Access, Needs, Situation
from kbpg.engine.options import Options
from kbpg.engine.transport.command import MAX_SESSIONS
from kbpg.engine.transport.connect import connect_all, raise_if_unreachable
from kbpg.engine.transport.options import FULL_DEADLINE, SHORT_DEADLINE, ConnectDeadline
from kbpg.on_host.log_parsing.formats import Level
from kbpg.on_host.log_parsing.lines import EPOCH, to_timestamp
from kbpg.operations.logs import merge
from kbpg.operations.logs.filters import EntryFilter, Probes
from kbpg.operations.logs.reader import LogReader
from kbpg.operations.logs.sources import Source, select_sources
from kbpg.operations.logs.transfer import Transfer
from kbpg.services.layout import host_paths
lazy from kbpg.engine.transport.ssh import SshHost

LOGS_NEEDS = Needs(
    Access.DIAGNOSE,
    runs_despite={Situation.MISSING_CREDENTIALS, Situation.UNREACHABLE_HOST},
    secrets=frozenset(),
)
DEFAULT_ENTRIES = 100
_LEVEL_NAMES = ", ".join(map(str, Level))


def _parse_level(name: str) -> Level:
    try:
        return Level[name.upper()]
    except KeyError:
        raise UsageError(f"--level: unknown level {name}", hint=f"expected one of {_LEVEL_NAMES}") from None


def _parse_pattern(option: str, pattern: str | None) -> re.Pattern[str] | None:
    try:
        return re.compile(pattern, re.IGNORECASE | re.MULTILINE) if pattern else None
    except (re.error, OverflowError) as error:
        raise UsageError(f"{option}: invalid regular expression: {error}") from None


def _connections(
    options: Options, session: Session, name: str, stack: ExitStack, deadline: ConnectDeadline
) -> Iterator[SshHost]:
    """Yield a connection for each log of a host. sshd allows only so many commands on one."""
    host = cast("SshHost", session.hosts[name])
    while True:
        yield from [host] * MAX_SESSIONS
        hosts, errors = connect_all(
            session.context.inventory, options, session.journal, None, stack, [name], deadline=deadline
        )
        raise_if_unreachable(errors, frozenset())
        host = hosts[name]


def create_readers(
    options: Options,
    session: Session,
    sources: Sequence[Source],
    entry_filter: EntryFilter,
    warn: Callable[[str], None],
    *,
    stack: ExitStack,
    deadline: ConnectDeadline,
    waits_forever: bool = False,
) -> list[LogReader]:
    directory = host_paths(session.context).saved_logs_dir
    connections = {name: _connections(options, session, name, stack, deadline) for name in session.hosts}
    readers = []
    for source in sources:
        if source.host in connections:
            start = partial(Transfer, next(connections[source.host]), source.container, directory)
            readers.append(LogReader(source, start, entry_filter, warn, waits_forever=waits_forever))
    return readers


@contextmanager
def _open_readers(
    options: Options, console: Console, sources: Sequence[Source], entry_filter: EntryFilter
) -> Iterator[list[LogReader]]:
    """Yield a reader for each source on a reachable host. A slow host is waited for only if it is the only one."""
    names = {source.host for source in sources}
    waits_forever = len(names) == 1
    deadline = FULL_DEADLINE if waits_forever else SHORT_DEADLINE
    warn = warning_printer(console)
    with (
        open_session_with_spinner(
            options, console, "logs", LOGS_NEEDS.with_deadline(deadline), "reading logs", only=names
        ) as session,
        ExitStack() as stack,
    ):
        if not session.hosts:
            raise_if_unreachable(session.unreachable, frozenset())
        if session.found is None:
            warn("no credentials file: passwords are masked only where their context identifies them")
        yield create_readers(
            options,
            session,
            sources,
            entry_filter,
            warn,
            stack=stack,
            deadline=deadline,
            waits_forever=waits_forever,
        )


app = command_group()


@app.command("logs")
@declares(LOGS_NEEDS)
def logs(
    ctx: typer.Context,
    service: Annotated[
        str | None,
        typer.Argument(
            metavar="SERVICE[,SERVICE]",
            help="Such as postgresql, patroni (PostgreSQL too), haproxy, pgbouncer or pgbackrest; all by default.",
        ),
    ] = None,
    *,
    hosts: HostsOption = None,
    since: Annotated[str | None, typer.Option("--since", metavar="TIME", help=TIME_HELP)] = None,
    until: Annotated[
        str | None, typer.Option("--until", metavar="TIME", help="The end of the range.")
    ] = None,
    level: Annotated[
        str, typer.Option("--level", metavar="LEVEL", help=f"The lowest level: {_LEVEL_NAMES}.")
    ] = "debug",
    grep: Annotated[
        str | None, typer.Option("--grep", metavar="REGEX", help="Only entries that match, ignoring case.")
    ] = None,
    exclude: Annotated[
        str | None, typer.Option("--exclude", metavar="REGEX", help="Leave out entries that match.")
    ] = None,
    shows_all: Annotated[
        bool, typer.Option("--all", help="Include kbpg's own probes, and every repetition.")
    ] = False,
    count: Annotated[
        int | None,
        typer.Option(
            "--lines", "-n", metavar="N", min=0, help="The last N entries (100, or all with --since)."
        ),
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Follow the logs until Ctrl-C.")] = False,
) -> None:
    """Show the logs of all hosts and services, merged by time.

    Times are in UTC. Includes the logs of replaced containers, and masks passwords. Exit code 1 if a log could not be
    read; the others are still shown.
    """
    options: Options = ctx.obj
    now = datetime.now(UTC)
    since_time = None if since is None else parse_time_option("--since", since, now)
    start = to_timestamp(since_time) if since_time else EPOCH
    end = None if until is None else parse_until(until, since_time, now)
    if end and follow:
        raise UsageError("--until cannot be combined with --follow")
    if end and to_timestamp(end) <= start:
        raise UsageError("--since must be before --until")
    if count is None and since is None:
        count = DEFAULT_ENTRIES

    context, _ = read_context(options, secrets=LOGS_NEEDS.secrets)
    services = service.split(",") if service else []
    sources = select_sources(context, split_host_names(hosts), services)
    entry_filter = EntryFilter(
        since=start,
        until=to_timestamp(end) if end else None,
        level=_parse_level(level),
        services=services,
        include=_parse_pattern("--grep", grep),
        exclude=_parse_pattern("--exclude", exclude),
        hidden=None if shows_all else Probes(context.inventory),
    )
    names_one_log = bool(hosts and services) and len(sources) == 1

    with (
        suppress(KeyboardInterrupt) if follow else nullcontext(),  # the normal way to stop following
        until_pipe_closes(),
        Console.from_options(options) as console,
        _open_readers(options, console, sources, entry_filter) as readers,
        LogPrinter(options, sources, has_columns=not names_one_log, shows_all=shows_all) as printer,
    ):
        if count is None:
            entries = merge.entries_in_range(readers, start, end)
        else:
            entries = iter(merge.last_entries(readers, min(count, sys.maxsize), start, end))
        console.stop_spinner()
        printer.print(entries)
        if follow:
            for new_entries in merge.follow(readers):
                printer.print(new_entries)
        complete = {reader.source for reader in readers if not reader.has_failed}
        if incomplete := sorted({source.host for source in sources if source not in complete}):
            raise KbpgError(f"the logs of {', '.join(incomplete)} are missing or incomplete")
