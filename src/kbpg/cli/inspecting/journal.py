"""`kbpg journal`: show who ran what on which hosts, from the journal files next to the inventory."""

import shlex
from collections.abc import Collection, Iterator
from datetime import datetime
from typing import Annotated, Any

import typer

from kbpg.cli.console import Console, Line, Style
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_with_subcommands, defers_to_subcommand, split_host_names
from kbpg.cli.output import format_count, format_table, shorten_command
from kbpg.common.errors import UsageError
from kbpg.engine import journal
from kbpg.engine.journal import JournalEntry, RunRecord, matching_runs
from kbpg.engine.needs import NO_SESSION
from kbpg.engine.options import Options

SERVICE_REQUEST_PREFIXES = frozenset(("SQL", "PgBouncer", "Raft", "etcd", "POST", "PUT", "PATCH", "DELETE"))
"""First words of entries that are requests to a service rather than shell commands."""
MAX_COMMAND_LINE_WIDTH = 60
"""Maximum width of a command line in the list of runs."""
MAX_HOSTS_LISTED = 3
"""Maximum number of hosts listed by name; above that, only their number is shown."""


def show_runs(options: Options, *, last: int, hosts: Collection[str], changes: bool) -> None:
    """List the `last` runs that used `hosts` (empty: any); with `changes`, skip read-only runs."""
    with Console.from_options(options) as console:
        names = _journal_file_names(options)
        found = []
        for record in _read_run_records(console, options, names):
            kept = record.filter_entries(hosts, acts=changes)
            if kept.entries or not (hosts or changes):
                found.append(record.filter_entries(hosts))
            if len(found) == last:
                break
        if options.json:
            listed = [_run_to_json(record) for record in found]
            console.print_json({"directory": str(options.journal_directory), "runs": listed})
        elif found:
            console.print_result(_format_run_list(found, names))
        else:
            missing = "no matching runs" if names else "nothing has run yet: no journal"
            console.log_line(f"{missing} in {options.journal_directory}")


def _journal_file_names(options: Options) -> list[str]:
    """Return the journal file names, newest first. Raises `UsageError` if there are none and no inventory."""
    names = journal.list_journal_files(options.journal_directory)
    if not names and not options.inventory_path.exists():
        hint = "specify the inventory with -i PATH; the journal is stored next to it"
        raise UsageError(f"{options.inventory_path}: no such file, and no journal next to it", hint=hint)
    return names


def _read_run_records(console: Console, options: Options, names: list[str]) -> Iterator[RunRecord]:
    for name in names:
        try:
            yield journal.read_journal(options.journal_directory, name)
        except journal.UnreadableJournal as problem:
            console.log_line(f"skipping {problem}", Style.WARNING)


def _format_run_list(found: list[RunRecord], names: list[str]) -> list[Line]:
    rows = [("run", "user", "command", "hosts", "changes", "result", "duration")]
    for record in found:
        hosts = (
            ", ".join(record.hosts) if len(record.hosts) <= MAX_HOSTS_LISTED else f"{len(record.hosts)} hosts"
        )
        row = (
            _short_run_name(record, names),
            _format_user(record),
            shorten_command(_format_command_line(record), MAX_COMMAND_LINE_WIDTH),
            hosts,
            str(record.modifying_command_count),
            _format_exit_status(record, briefly=True),
            f"{record.duration_seconds:.1f} s",
        )
        rows.append(row)
    return format_table(rows)


def _short_run_name(record: RunRecord, names: list[str]) -> str:
    """Return the run's name for `journal show`: its start time, or the full id if that is ambiguous."""
    stamp = record.id.partition("-")[0]
    if sum(name.startswith(stamp) for name in names) > 1:
        return record.id
    return f"{datetime.strptime(stamp, '%Y%m%dT%H%M%SZ'):%Y-%m-%dT%H:%M:%SZ}"


def _format_user(record: RunRecord) -> str:
    if record.who is None:
        return "?"
    return f"{record.who} (sudo: {record.sudo_user})" if record.sudo_user else record.who


def _format_command_line(record: RunRecord) -> str:
    words = record.arguments
    return (
        f"kbpg {shlex.join(words).replace(shlex.quote('***'), '***')}" if words else f"kbpg {record.command}"
    )


def _format_exit_status(record: RunRecord, *, briefly: bool = False) -> str:
    if record.code is not None:
        why = f": {record.ending}" if record.ending and not briefly else ""
        return f"exit {record.code}{why}"
    if record.running:
        return "running"
    if record.who is None:
        return "?" if briefly else "unknown: not recorded by that version of kbpg"
    return "killed" if briefly else "no exit recorded: kbpg was killed, or the machine went down"


def _format_run_header(record: RunRecord) -> list[Line]:
    version = f" (kbpg {record.kbpg})" if record.kbpg else ""
    ended = f"{_format_exit_status(record)} (ran for {record.duration_seconds:.1f} s)"
    values = {
        "run": record.id,
        "started": f"{record.started:%Y-%m-%d %H:%M:%S} UTC",
        "user": _collapse_whitespace(f"{_format_user(record)}{version}"),
        "command": _collapse_whitespace(_format_command_line(record)),
        "inventory": _collapse_whitespace(record.inventory or "?"),
        "hosts": _collapse_whitespace(", ".join(record.hosts) or "none"),
        "commands": f"{len(record.entries)}, {record.modifying_command_count} of them may have changed something",
        "result": _collapse_whitespace(ended),
    }
    lines = [Line(f"{name:<10} {value}") for name, value in values.items()]
    if record.damaged:
        lines.append(
            Line(f"damaged    {format_count(record.damaged, 'line')} could not be read", Style.WARNING)
        )
    return lines


def _format_entries(record: RunRecord, *, whole: bool) -> list[Line]:
    width = max((len(entry.host) for entry in record.entries), default=0)
    lines = []
    for entry in record.entries:
        status = f"exit {entry.status}" if isinstance(entry.status, int) else entry.status
        ended = "" if entry.status == 0 else f"  → {_collapse_whitespace(status)}"
        text = _format_entry_command(entry.command)
        shown = text if whole else shorten_command(text)
        head = (
            f"{entry.time:%H:%M:%S.%f}"[:-3]
            + f"  {_collapse_whitespace(entry.host):<{width}}  {entry.seconds:7.2f} s"
        )
        style = Style.BAD if ended else Style.QUIET if entry.is_read_only else Style.PLAIN
        lines.append(Line(f"{head}  {shown}{ended}", style))
    return lines


def _format_entry_command(command: tuple[str, ...]) -> str:
    """Return a command with shell quoting, or a request to a service verbatim."""
    plain = len(command) < 2 or command[0] in SERVICE_REQUEST_PREFIXES
    return _collapse_whitespace(" ".join(command) if plain else shlex.join(command))


def _collapse_whitespace(text: str) -> str:
    return " ".join(text.split())


def _run_to_json(record: RunRecord) -> dict[str, Any]:
    return {
        "id": record.id,
        "started": _format_iso_time(record.started),
        "who": record.who,
        "sudo_user": record.sudo_user,
        "kbpg": record.kbpg,
        "command": record.command,
        "arguments": None if record.arguments is None else list(record.arguments),
        "inventory": record.inventory,
        "hosts": list(record.hosts),
        "commands": len(record.entries),
        "acts": record.modifying_command_count,
        "exit": record.code,
        "ending": record.ending,
        "running": record.running,
        "seconds": round(record.duration_seconds, 3),
        "damaged": record.damaged,
    }


def _entry_to_json(entry: JournalEntry) -> dict[str, Any]:
    return {
        "time": _format_iso_time(entry.time),
        "host": entry.host,
        "command": list(entry.command),
        "looks": entry.is_read_only,
        "status": entry.status,
        "seconds": entry.seconds,
        "sent": entry.sent,
        "received": entry.received,
    }


def _format_iso_time(time: datetime) -> str:
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z")


# --- Commands ---


app = command_with_subcommands()

DEFAULT_RUN_COUNT = 20

Hosts = Annotated[
    list[str] | None,
    typer.Option("--host", metavar="HOST[,HOST]", help="Only what ran on these hosts; may be repeated."),
]
Changes = Annotated[bool, typer.Option("--changes", help="Only commands that may have changed something.")]


@app.callback()
@declares(NO_SESSION)
def list_runs(
    ctx: typer.Context,
    last: Annotated[
        int, typer.Option("--last", metavar="N", min=1, help="Number of recent runs to list.")
    ] = DEFAULT_RUN_COUNT,
    host: Hosts = None,
    changes: Changes = False,
) -> None:
    """Show the history of kbpg runs, newest first: who ran what, and the result. No host is contacted.

    The changes column counts the commands that may have changed something.
    """
    if defers_to_subcommand(ctx):
        return

    hosts = frozenset(split_host_names(host))
    show_runs(ctx.obj, last=last, hosts=hosts, changes=changes)


@app.command()
@declares(NO_SESSION)
def show(
    ctx: typer.Context,
    which: Annotated[
        str, typer.Argument(metavar="RUN", help="A run's name from the list, its file name, or last.")
    ],
    host: Hosts = None,
    changes: Changes = False,
) -> None:
    """Show the commands of one run in the order they started.

    Secrets are masked, and standard input is never recorded. Long commands are truncated unless -v is given.
    """

    hosts = frozenset(split_host_names(host))
    options: Options = ctx.obj
    names = _journal_file_names(options)
    ids = [name.removesuffix(".jsonl") for name in names]
    meant = matching_runs(which, ids)
    if not meant:
        raise UsageError(
            f"run {which} not found in {options.journal_directory}", hint="kbpg journal lists the runs"
        )
    if len(meant) > 1:
        raise UsageError(f"{which} matches {len(meant)} runs", detail=meant[:10], hint="specify one of them")
    record = journal.read_journal(options.journal_directory, f"{meant[0]}.jsonl")
    kept = record.filter_entries(hosts, acts=changes)
    lines = [*_format_run_header(record), Line(), *_format_entries(kept, whole=bool(options.verbose))]
    if omitted := len(record.entries) - len(kept.entries):
        lines.append(Line(f"{format_count(omitted, 'command')} not shown", Style.QUIET))
    document = {**_run_to_json(record.filter_entries(hosts)), "entries": [*map(_entry_to_json, kept.entries)]}
    Console.from_options(options).report(document, lines)
