"""Send the migration agent (`kbpg.migration.agent`) to a db host, and run its commands."""

from __future__ import annotations

import functools
import json
import zipfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from kbpg.errors import CommandFailed, HostError
from kbpg.migration import agent
from kbpg.services.agent_zip import build_agent_zip
from kbpg.services.layout import OWNER, PATRONI, host_paths

if TYPE_CHECKING:
    from kbpg.engine.context import Context
    from kbpg.hosts.host import Writer
    from kbpg.secret import Secret

TIMEOUT = 30 * 86400.0
"""Seconds. How long most commands take depends on the size of the data."""
PROGRAM = "/tmp/kbpg-migration.zip"  # noqa: S108 (private to the container)
CONTAINER_CONFIG_DIR = "/etc/patroni"
UPGRADE_PASSWORD_FILE = "upgrade.pgpass"  # noqa: S105 (a file name)


class AgentFailed(HostError):
    """The agent reported an error; the connection to the host is intact."""


@functools.cache
def _program() -> bytes:
    return build_agent_zip(
        agent, main=f"from {agent.__name__}.commands import main\nmain()\n", compression=zipfile.ZIP_DEFLATED
    )


def install_agent(host: Writer, container: str = PATRONI) -> list[str]:
    """Put the agent into the container's temporary directory, and return its command line."""
    inside = ["docker", "exec", "--interactive", container]
    host.run([*inside, "sh", "-c", 'cat > "$0.$$" && mv "$0.$$" "$0"', PROGRAM], stdin=_program())
    return [*inside, "python3", PROGRAM]


def parse_result(host: Writer, output: str, errors: str = "") -> Any:
    """Return the result in the agent's output. Raises `AgentFailed`, or `HostError` if there is none."""
    lines = [line.removeprefix(agent.MARKER) for line in output.splitlines() if line.startswith(agent.MARKER)]
    if not lines:
        raise HostError(
            host.name, "the migration agent was interrupted", detail=errors.strip().splitlines()[-3:]
        )
    found = json.loads(lines[-1])
    if "error" in found:
        raise AgentFailed(host.name, found["error"], detail=found["detail"], hint=found["hint"] or None)
    return found["result"]


def call_agent(host: Writer, command: str, container: str = PATRONI, /, **arguments: object) -> Any:
    """Run a command and return its result. The arguments may hold secrets. Raises `HostError`."""
    argv = [*install_agent(host, container), command]
    output = host.run(argv, stdin=json.dumps(arguments).encode(), timeout=TIMEOUT, check=False)
    return parse_result(host, output.stdout, output.stderr)


def call_with_progress(host: Writer, command: str, say: Callable[[str], None], /, **arguments: object) -> Any:
    """Like `call_agent`, and report the command's progress. The arguments must hold no secret."""
    output, rest, errors = "", "", ""
    try:
        for chunk in host.stream([*install_agent(host), command, json.dumps(arguments)], timeout=TIMEOUT):
            *lines, rest = (rest + chunk.decode(errors="replace")).split("\n")
            for line in lines:
                if line.startswith(agent.PROGRESS):
                    say(json.loads(line.removeprefix(agent.PROGRESS)))
                else:
                    output += f"{line}\n"
    except CommandFailed as error:
        errors = "\n".join(error.detail)
    return parse_result(host, output, errors)


def report_verification(found: Mapping[str, Any], say: Callable[[str], None]) -> None:
    for warning in found["warnings"]:
        say(f"warning: {warning}")
    rows = (
        "no rows were compared"
        if found["tables"] is None
        else f"all {found['tables']} tables have the same rows"
    )
    say(f"the schema and privileges are verified, and {rows}")


def local_server(context: Context) -> dict[str, str]:
    """Return the libpq parameters for the superuser on the agent's own node."""
    port, user = context.inventory.ports.postgresql, context.credentials.superuser
    return {"host": "/var/run/postgresql", "port": str(port), "user": user, "dbname": "postgres"}


def remote_primary(context: Context, hosts: Sequence[str]) -> dict[str, str]:
    """Return the libpq parameters for whichever of these hosts is the primary."""
    verified = {"sslmode": "verify-full", "sslrootcert": f"{CONTAINER_CONFIG_DIR}/tls/ca.crt"}
    return {
        **local_server(context),
        "host": ",".join(str(context.inventory.host(name).address) for name in hosts),
        "target_session_attrs": "primary",
        "connect_timeout": "3",
        "passfile": f"{CONTAINER_CONFIG_DIR}/{UPGRADE_PASSWORD_FILE}",
        **(verified if context.tls.mode == "require" else {}),
    }


def password_file(password: Secret) -> str:
    """Return the content of a libpq password file. With one, pg_subscription and backups hold no password."""
    return "*:*:*:*:" + password.reveal().replace("\\", "\\\\").replace(":", "\\:") + "\n"


def write_private_file(context: Context, hosts: Iterable[Writer], name: str, content: str) -> None:
    """Write a file that PostgreSQL and the agent find in `CONTAINER_CONFIG_DIR`."""
    for host in hosts:
        host.write(f"{host_paths(context).patroni_dir}/{name}", content.encode(), owner=OWNER, mode=0o600)


def remove_private_files(context: Context, hosts: Iterable[Writer], *names: str) -> None:
    for host in hosts:
        host.run(["rm", "-f", *(f"{host_paths(context).patroni_dir}/{name}" for name in names)])
