"""Build the commands for interactive use on a host: container logs and psql."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from kbpg.credentials.certificate_store import CA_FILE
from kbpg.engine.context import Context
from kbpg.errors import UsageError
from kbpg.hosts.host import Writer
from kbpg.hosts.trust import TLS_DIRECTORY
from kbpg.local import load_host_script
from kbpg.operations.hooks import Component, OperationHooks
from kbpg.secret import Secret
from kbpg.services.consensus import STORES
from kbpg.services.layout import HAPROXY, KEEPALIVED, OWNER, PATRONI, PGBOUNCER
from kbpg.services.saved_logs import READ_SAVED_LOGS_SCRIPT

DEFAULT_LINES = 100
"""Number of lines shown without `--since`."""
MAX_LINE_BYTES = 1 << 16
"""Maximum line length in bytes. A longer line is replaced by its length, because truncation could split a secret."""
_SINCE = re.compile(r"(\d+[hms])+|\d{4}-\d\d-\d\d(T\d\d:\d\d(:\d\d(\.\d+)?)?(Z|[+-]\d\d:\d\d)?)?")
_ENDS_WITH_PASSWORD_KEYWORD = re.compile(r"\bPASSWORD\s*$", re.IGNORECASE)
_UNITS = {"h": "hour", "m": "min", "s": "sec"}
_LOGS_SCRIPT = READ_SAVED_LOGS_SCRIPT + load_host_script("logs.sh")


def container_for_component(context: Context, host: str, component: str) -> str:
    """Return the container of a component. Raises `UsageError` if the host does not have it."""
    known, name = {each.name: each for each in _components(context)}, context.inventory.host(host).name
    there = [each.name for each in known.values() if name in each.hosts]
    if component in there:
        return component
    if found := known.get(component):
        runs = f"runs on {', '.join(found.hosts)}" if found.hosts else f"is not installed: {found.why_absent}"
        raise UsageError(
            f"{host} has no {component}", hint=f"{component} {runs}; {host} has {' and '.join(there)}"
        )
    hint = f"on {host}: {' or '.join(there)}; PostgreSQL's messages are in the {PATRONI} log"
    raise UsageError(f"unknown component {component}", hint=hint)


def _components(context: Context) -> Iterator[Component]:
    db, proxies = [host.name for host in context.inventory.db], context.proxy_names
    yield from (Component(PATRONI, db), Component(HAPROXY, proxies), Component(PGBOUNCER, proxies))
    for key, store in STORES.items():
        hosts = context.inventory.topology.voters if key == context.inventory.consensus else []
        for name in store.own_containers:
            yield Component(name, hosts, f"the inventory has no `consensus: {key}`")
    holders = proxies if context.inventory.cluster.virtual_ip else []
    yield Component(KEEPALIVED, holders, "the inventory has no `cluster.virtual_ip`")
    for hooks in context.capabilities.hooks(OperationHooks):
        yield from hooks.components(context)


@dataclass(frozen=True)
class LogRequest:
    """A selection of lines from the log of a container and of its predecessors.

    `since` is a duration before now ("90s", "10m", "1h30m") or an ISO 8601 time. `lines` is the number of last lines;
    None means all since `since`, or `DEFAULT_LINES` without it.
    """

    container: str
    follow: bool = False
    since: str | None = None
    lines: int | None = None

    def __post_init__(self) -> None:
        if self.since is not None and not _SINCE.fullmatch(self.since):
            raise UsageError(
                f"--since: not a duration or time: {self.since}",
                hint="such as 10m, 2h, 2026-11-23T15:00:00Z",
            )

    def command(self, directory: str) -> list[str]:
        """Return the command that prints the lines and exits when its standard input is closed.

        `directory` holds the logs of former containers.
        """
        ago = re.sub(r"(\d+)([hms])", lambda found: f"-{found[1]} {_UNITS[found[2]]} ", self.since or "")
        since = self.since if self.since and "-" in self.since else ago.strip()
        follow = "--follow" if self.follow else ""
        last = self._tail_line_count()
        words = (directory, self.container, since, "" if last is None else str(last), follow)
        return ["sh", "-c", _LOGS_SCRIPT, "logs", *words, *self._docker_logs_arguments()]

    def command_for_journal(self) -> tuple[str, ...]:
        """Return the simplified command for the journal, which covers only the current container."""
        return ("docker", "logs", *(["--follow"] if self.follow else []), *self._docker_logs_arguments())

    def _tail_line_count(self) -> int | None:
        return DEFAULT_LINES if self.lines is None and self.since is None else self.lines

    def _docker_logs_arguments(self) -> list[str]:
        last = self._tail_line_count()
        words = ["--since", self.since] if self.since else []
        return [*words, *([] if last is None else ["--tail", str(last)]), self.container]


def masked_lines(chunks: Iterator[bytes], mask: Callable[[str], str]) -> Iterator[str]:
    """Yield the masked lines of `chunks`. Only whole lines are masked, so a chunk boundary never splits a secret.

    A password may be on the line after the PASSWORD keyword, so such lines are masked together. A line longer than
    `MAX_LINE_BYTES` is replaced by its length, and is assumed to end with that keyword.
    """
    before = ""
    for line in _split_into_lines(chunks):
        if isinstance(line, int):
            yield f"… one line of {line} bytes not shown"
            before = "PASSWORD"
            continue
        yield mask(f"{before}\n{line}").rpartition("\n")[2]
        before = line if _ENDS_WITH_PASSWORD_KEYWORD.search(line) else ""


def _split_into_lines(chunks: Iterator[bytes]) -> Iterator[str | int]:
    """Yield each line, or only the length in bytes of one that exceeds `MAX_LINE_BYTES`."""
    line, dropped = b"", 0
    for chunk in chunks:
        for number, piece in enumerate(chunk.split(b"\n")):
            if number:
                yield dropped or line.decode(errors="replace")
                line, dropped = b"", 0
            line += piece
            if dropped or len(line) > MAX_LINE_BYTES:
                line, dropped = b"", dropped + len(line)
    if line or dropped:
        yield dropped or line.decode(errors="replace")


# --- psql ---
# It runs in the Patroni container: over the socket as the superuser, or through PgBouncer as the application. The
# socket needs no password (`peer`, see templates/patroni/patroni.yml.j2). The password for PgBouncer is passed on
# standard input into a file in the container's memory, which is removed once psql has had time to read it.


CONNECT_TIMEOUT = 5
"""Seconds psql waits for each proxy."""
NO_UTILITY_TRACKING = "-c pg_stat_statements.track_utility=off"
"""libpq options for the superuser: a typed statement may set a password, which members of pg_monitor could read."""
_DOCKER_EXEC = ("docker", "exec", "--interactive")
_WRITE_PASSWORD_FILE_SCRIPT = """\
umask 077
file=$(mktemp /run/postgresql/kbpg-pass.XXXXXX) && cat >"$file" && printf %s "$file"
"""  # noqa: S105
_PSQL_WITH_PASSWORD_FILE_SCRIPT = """\
file=$1; seconds=$2; shift 2
(sleep "$seconds"; rm -f -- "$file") </dev/null >/dev/null 2>&1 &
PGPASSFILE=$file exec psql "$@"
"""  # noqa: S105


def superuser_psql_command(context: Context, words: Sequence[str], *, terminal: str | None) -> list[str]:
    """Return the command for psql as the superuser, over the node's socket.

    `words` are psql's own arguments. `terminal` is the value of TERM, or None without a terminal.
    """
    settings = {
        "PGUSER": context.credentials.superuser,
        "PGDATABASE": context.inventory.cluster.database,
        "PGPORT": str(context.inventory.ports.postgresql),
    }
    # Other arguments may change the connection: only a superuser may set this option, and PgBouncer rejects it
    if all(word == "--command" for word in words[::2]):
        settings["PGOPTIONS"] = NO_UTILITY_TRACKING
    return [*_docker_exec_prefix(settings, terminal), "psql", *words]


def pooled_psql_command(
    context: Context, words: Sequence[str], *, terminal: str | None, password_file: str
) -> list[str]:
    """Return the command for psql as the application, through PgBouncer. See `write_password_file`."""
    proxies = context.inventory.proxies
    settings = {
        "PGUSER": context.credentials.app_user,
        "PGDATABASE": context.inventory.cluster.database,
        "PGHOST": ",".join(str(proxy.address) for proxy in proxies),
        "PGPORT": str(context.inventory.ports.pgbouncer),
        "PGCONNECT_TIMEOUT": str(CONNECT_TIMEOUT),
    }
    if context.inventory.tls.mode == "require":
        settings |= {"PGSSLMODE": "verify-full", "PGSSLROOTCERT": f"/etc/patroni/{TLS_DIRECTORY}/{CA_FILE}"}
    seconds = CONNECT_TIMEOUT * len(proxies) + CONNECT_TIMEOUT
    return [
        *_docker_exec_prefix(settings, terminal),
        "sh",
        "-c",
        _PSQL_WITH_PASSWORD_FILE_SCRIPT,
        "psql",
        password_file,
        str(seconds),
        *words,
    ]


def _docker_exec_prefix(settings: dict[str, str], terminal: str | None) -> list[str]:
    """Return the `docker exec` prefix. History is disabled, because a statement may contain a password."""
    more = {"PSQL_HISTORY": "/dev/null", **({"TERM": terminal} if terminal else {})}
    named = [word for name, value in {**settings, **more}.items() for word in ("--env", f"{name}={value}")]
    start = [*_DOCKER_EXEC, *(["--tty"] if terminal else []), "--user", OWNER]
    return [*start, *named, PATRONI]


def write_password_file(context: Context, host: Writer) -> str:
    """Write the application's password file for `pooled_psql_command` and return its path. Raises `HostError`."""
    argv = [*_DOCKER_EXEC, "--user", OWNER, PATRONI, "sh", "-c", _WRITE_PASSWORD_FILE_SCRIPT]
    return host.run(argv, stdin=_format_pgpass_line(context.credentials.app_password).encode()).stdout


def _format_pgpass_line(password: Secret) -> str:
    """Return a libpq password file line that matches every server."""
    escaped = password.reveal().replace("\\", "\\\\").replace(":", "\\:")
    return f"*:*:*:*:{escaped}\n"
