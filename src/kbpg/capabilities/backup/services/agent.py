"""Run commands and jobs of the backup agent (`kbpg.on_host.backup`) on a db host."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from kbpg.capabilities.backup.services.pgbackrest import AGENT_LAUNCHER, CONTAINER_CONFIG_DIR
from kbpg.credentials import scram
from kbpg.credentials.model import Credentials
from kbpg.engine.transport.host import Writer
from kbpg.inventory.types import POOLER_ROLE
from kbpg.on_host.backup.catalog import format_time
from kbpg.on_host.backup.messages import (
    DONE,
    RUNNING,
    BackupRequest,
    ExistingCopy,
    JobRequest,
    LoginRole,
    Recovered,
    StartJob,
    WaitForJob,
)
from kbpg.on_host.backup.planner import Target
from kbpg.on_host.protocol import Failure, Reply
from kbpg.services.agent_client import AgentFailed
from kbpg.services.compat_backup_agent import AnyReleaseAgentClient
from kbpg.services.layout import PGBACKREST, REPLICATION_USER, REWIND_USER

RELATIVE_REUSE = 3600.0
"""Seconds for which repeating a relative target such as `10m` still means the same point in time."""
MOVING_TARGETS = ("latest", "name")
"""The kinds of target that mean a later position after another commit or restore point."""
OnProgress = Callable[[str, float], None]
"""Receives a job's phase and its percentage."""


class BackupAgentClient(AnyReleaseAgentClient):
    def __init__(self, host: Writer, container: str = PGBACKREST) -> None:
        launcher = f"{CONTAINER_CONFIG_DIR}/{AGENT_LAUNCHER}"
        super().__init__("backup agent", host, ["docker", "exec", "-i", container, "python3", launcher])

    def failure_error(self, failure: Failure) -> AgentFailed:
        if "Permission denied" in failure.message:
            failure = replace(failure, hint="kbpg diagnose repair restores file owners")
        return super().failure_error(failure)


def call_agent(host: Writer, request: BackupRequest[Reply], container: str = PGBACKREST) -> Reply:
    """Raises `HostError`."""
    return BackupAgentClient(host, container).call(request)


def run_job(
    host: Writer,
    job: JobRequest[Reply],
    progress: OnProgress,
    container: str = PGBACKREST,
    *,
    attach: bool = False,
) -> Reply:
    """Start a job, or `attach` to the one that an earlier command started, and wait for it. Raises `HostError`."""
    wait = WaitForJob(job.command)
    state = call_agent(host, wait if attach else StartJob(job.command, job), container)
    while state.status == RUNNING:
        if state.phase:
            progress(state.phase, state.percent)
        state = call_agent(host, wait, container)
    client = BackupAgentClient(host, container)
    if state.status != DONE:
        raise client.failure_error(Failure(state.error or f"the {job.command} job was cancelled"))
    return client.parse_reply(type(job), state.result)


def is_copy_reusable_for_target(copy: ExistingCopy, text: str, target: Target) -> bool:
    """Return whether an earlier copy can stand in for a restore to `target`, which the user wrote as `text`.

    False for the `MOVING_TARGETS`, whose recovery plans the caller must compare.
    """
    earlier = copy.request.target
    if target.kind in MOVING_TARGETS or replace(earlier, value=target.value) != target:
        return False
    is_repeated_relative_time = copy.request.text == text and copy.idle <= max(copy.seconds, RELATIVE_REUSE)
    return earlier == target or is_repeated_relative_time


def login_roles(credentials: Credentials, live: Mapping[str, Mapping[str, Any]]) -> dict[str, LoginRole]:
    """Return the roles whose passwords kbpg manages, for a restored copy.

    The verifiers of the `live` cluster are reused: PgBouncer can only log in with the exact one that it knows.
    """
    roles = {
        **{name: (password, "login") for name, password in credentials.roles.items()},
        credentials.superuser: (credentials.superuser_password, "login superuser"),
        credentials.app_user: (credentials.app_password, "login"),
        REPLICATION_USER: (credentials.replication_password, "login replication"),
        REWIND_USER: (credentials.rewind_password, "login"),
        POOLER_ROLE: (credentials.pgbouncer_password, "login"),
    }
    return {
        name: LoginRole(live.get(name, {}).get("verifier") or scram.make_verifier(password), attributes)
        for name, (password, attributes) in roles.items()
    }


def describe_recovery(recovered: Recovered) -> list[str]:
    line = f"recovered to LSN {recovered.lsn} on timeline {recovered.timeline}"
    if recovered.last_commit:
        line += f"; last commit: {format_time(datetime.fromisoformat(recovered.last_commit).astimezone(UTC))}"
    invalid = recovered.invalid_databases
    return [line, *(f"database {name} was being dropped at that point, and is unusable" for name in invalid)]
