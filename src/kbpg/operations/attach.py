"""Build the commands for psql on a host.

It runs in the Patroni container: over the socket as the superuser, or through PgBouncer as the application. The
socket needs no password (`peer`, see templates/patroni/patroni.yml.j2). The password for PgBouncer is passed on
standard input into a file in the container's memory, which is removed once psql has had time to read it.
"""

import re
from collections.abc import Sequence
from itertools import zip_longest

from kbpg.common.secret import Secret
from kbpg.credentials.certificate_store import CA_FILE
from kbpg.engine.context import Context
from kbpg.engine.transport.host import Writer
from kbpg.engine.transport.trust import TLS_DIRECTORY
from kbpg.services.layout import OWNER, PATRONI

CONNECT_TIMEOUT = 5
"""Seconds psql waits for each proxy."""
SUPERUSER_OPTIONS = "-c pg_stat_statements.track_utility=off -c role=none"
"""A typed statement may set a password, which members of pg_monitor could read. Another default role would lack the
privileges for the remedies that kbpg prints."""
_ONLY_DATABASE = re.compile(r"[\w-]+|dbname=('([^'\\]|\\.)*'|[^'\s]\S*)")
_DOCKER_EXEC = ("docker", "exec", "--interactive")
_WRITE_PASSWORD_FILE_SCRIPT = """\
umask 077
file=$(mktemp /run/postgresql/kbpg-pass.XXXXXX) && cat >"$file" && printf %s "$file"
"""  # noqa: S105
_PSQL_WITH_PASSWORD_FILE_SCRIPT = """\
file=$1; seconds=$2; shift 2
(trap '' HUP; sleep "$seconds"; rm -f -- "$file") </dev/null >/dev/null 2>&1 &
PGPASSFILE=$file exec psql "$@"
"""  # noqa: S105


def superuser_psql_command(
    context: Context, words: Sequence[str], *, terminal: str | None, application: str = "psql"
) -> list[str]:
    """Return the command for psql as the superuser, over the node's socket.

    `words` are psql's own arguments. `terminal` is the value of TERM, or None without a terminal.
    """
    settings = {**_superuser_settings(context), "PGAPPNAME": application}
    # Only a superuser may set these, and PgBouncer rejects them
    if all(_keeps_login(*pair) for pair in zip_longest(words[::2], words[1::2], fillvalue="")):
        settings["PGOPTIONS"] = SUPERUSER_OPTIONS
    return [*_docker_exec_prefix(settings, terminal), "psql", *words]


def superuser_command(context: Context, argv: Sequence[str]) -> list[str]:
    """Return the command for a program that starts psql as the superuser."""
    settings = {**_superuser_settings(context), "PGOPTIONS": SUPERUSER_OPTIONS}
    return [*_docker_exec_prefix(settings, None), *argv]


def _superuser_settings(context: Context) -> dict[str, str]:
    return {
        "PGUSER": context.credentials.superuser,
        "PGDATABASE": context.inventory.cluster.database,
        "PGPORT": str(context.inventory.ports.postgresql),
    }


def _keeps_login(option: str, value: str) -> bool:
    if option == "-d":  # it also takes a connection string
        return bool(_ONLY_DATABASE.fullmatch(value))
    return option in ("--command", "-c", "-v")


def pooled_psql_command(
    context: Context,
    words: Sequence[str],
    *,
    terminal: str | None,
    password_file: str,
    application: str = "psql",
) -> list[str]:
    """Return the command for psql as the application, through PgBouncer. See `write_password_file`."""
    proxies = context.inventory.proxies
    settings = {
        "PGUSER": context.credentials.app_user,
        "PGDATABASE": context.inventory.cluster.database,
        "PGHOST": ",".join(str(proxy.address) for proxy in proxies),
        "PGPORT": str(context.inventory.ports.pgbouncer),
        "PGCONNECT_TIMEOUT": str(CONNECT_TIMEOUT),
        "PGAPPNAME": application,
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
    escaped = password.reveal().replace("\\", "\\\\").replace(":", "\\:")
    return f"*:*:*:*:{escaped}\n"
