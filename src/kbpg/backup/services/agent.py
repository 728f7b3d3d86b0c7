"""Run commands and jobs of the backup agent (`kbpg.backup.agent`) on a db host."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from kbpg.backup.agent.catalog import format_time
from kbpg.backup.agent.planner import Target
from kbpg.backup.services.pgbackrest import AGENT_LAUNCHER, CONTAINER_CONFIG_DIR
from kbpg.credentials import scram
from kbpg.errors import HostError
from kbpg.services.layout import PGBACKREST, POOLER_USER, REPLICATION_USER, REWIND_USER

if TYPE_CHECKING:
    from kbpg.credentials.model import Credentials
    from kbpg.hosts.host import Writer

LONG_COMMAND_TIMEOUT = 7 * 86400.0
"""Seconds for a command whose duration depends on the size of the data."""
TIMEOUT = 180.0
RELATIVE_REUSE = 3600.0
"""Seconds for which repeating a relative target such as `10m` still means the same point in time."""
OnProgress = Callable[[str, float], None]
"""Receives a job's phase and its percentage."""


class AgentFailed(HostError):
    """The agent reported an error; the connection to the host is intact."""

    def __init__(self, host: str, message: str) -> None:
        message = re.sub(
            r"\[Errno \d+\] ([^:]+): '([^']*)'( -> '[^']*')?", r'could not access "\2": \1', message
        )
        hint = "kbpg diagnose --repair restores file owners" if "Permission denied" in message else None
        super().__init__(host, re.sub(r"\[Errno -?\d+\] ", "", message), hint=hint)


def agent_command_line(*words: str, container: str = PGBACKREST) -> list[str]:
    return ["docker", "exec", "-i", container, "python3", f"{CONTAINER_CONFIG_DIR}/{AGENT_LAUNCHER}", *words]


def call_agent(
    host: Writer, *words: str, data: object = None, timeout: float = TIMEOUT, container: str = PGBACKREST
) -> Any:
    """Run a command with `data` on its standard input, and return its result. Raises `HostError`."""
    stdin = b"" if data is None else json.dumps(data).encode()
    output = host.run(
        agent_command_line(*words, container=container), stdin=stdin, timeout=timeout, check=False
    )
    if not output.ok:
        lines = (output.stderr.strip() or output.stdout.strip()).splitlines()
        if lines and "invalid choice" in lines[-1]:
            raise outdated_agent_error(host)
        raise AgentFailed(host.name, lines[-1] if lines else "the backup agent was killed")
    lines = output.stdout.strip().splitlines()
    return json.loads(lines[-1]) if lines else None


def outdated_agent_error(host: Writer) -> HostError:
    """Return the error for an agent that another version of kbpg installed."""
    return HostError(host.name, "the backup agent is from another version of kbpg", hint="kbpg apply-all")


def run_job(
    host: Writer, name: str, request: object, progress: OnProgress, container: str = PGBACKREST
) -> Any:
    """Start a job, or attach to it if `request` is None, and return its result. Raises `HostError`."""
    state = call_agent(
        host, "wait-job" if request is None else "start-job", name, data=request, container=container
    )
    while state.get("status") == "running":
        if "phase" in state:
            progress(state["phase"], state["percent"])
        state = call_agent(host, "wait-job", name, container=container)
    if state.get("status") != "done":
        raise AgentFailed(host.name, state.get("error") or f"the {name} job was cancelled")
    return state["result"]


def is_job_reusable_for_target(job: Mapping[str, Any], text: str, target: Target) -> bool:
    """Return whether an earlier restore job can stand in for one to `target`, which the user wrote as `text`."""
    earlier = Target(**job["request"]["target"])
    if replace(earlier, value=target.value) != target:
        return False
    if earlier == target and target.kind not in ("latest", "name"):
        return True
    # What the other targets mean changes with time: reuse the copy until it has waited as long as it took to make
    limit = max(job["seconds"], RELATIVE_REUSE if target.kind == "time" else 0)
    return bool(job["request"]["text"] == text and job["idle"] <= limit)


def login_roles(credentials: Credentials, live: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, str]]:
    """Return the roles whose passwords kbpg manages, for a restored copy.

    The verifiers of the `live` cluster are reused: PgBouncer can only log in with the exact one that it knows.
    """
    roles = {
        **{name: (password, "login") for name, password in credentials.roles.items()},
        credentials.superuser: (credentials.superuser_password, "login superuser"),
        credentials.app_user: (credentials.app_password, "login"),
        REPLICATION_USER: (credentials.replication_password, "login replication"),
        REWIND_USER: (credentials.rewind_password, "login"),
        POOLER_USER: (credentials.pgbouncer_password, "login"),
    }
    return {
        name: {
            "verifier": live.get(name, {}).get("verifier") or scram.make_verifier(password),
            "attributes": attributes,
        }
        for name, (password, attributes) in roles.items()
    }


def describe_recovery(recovered: Mapping[str, Any]) -> list[str]:
    """Return where recovery stopped, and any warnings, from the result of a restore job."""
    line = f"recovered to LSN {recovered['lsn']} on timeline {recovered['timeline']}"
    if recovered["last_commit"]:
        line += (
            f"; last commit: {format_time(datetime.fromisoformat(recovered['last_commit']).astimezone(UTC))}"
        )
    invalid = recovered["invalid_databases"]
    return [line, *(f"database {name} was being dropped at that point, and is unusable" for name in invalid)]
