"""Stop a psql that kbpg has started, and its statement. `docker exec` passes on neither a signal nor a hangup."""

import secrets
from enum import StrEnum

from kbpg.common.local import load_host_script
from kbpg.engine.context import Context
from kbpg.engine.transport.host import Writer
from kbpg.operations.attach import superuser_command
from kbpg.services.templates import sql_literal

START_TIMEOUT = 2
"""Seconds to wait for a psql that Docker may still be starting."""
STOP_TIMEOUT = 20.0
_STOP_SCRIPT = load_host_script("stop-psql.sh")
_TERMINATE_QUERY = """
select case when state = 'idle' then 'idle'
            when not pg_terminate_backend(pid, 5000) then 'in progress'
            else coalesce(pg_xact_status((near + (backend_xid::text::int8 - near)::bit(32)::int)::text::xid8),
                          'aborted') end
  from pg_stat_activity, cast(pg_snapshot_xmax(pg_current_snapshot())::text as int8) as near
 where application_name = {name} and backend_type = 'client backend'
 order by state = 'idle' limit 1
"""
"""An idle session is spared, because PgBouncer may give it to another client. `near` supplies the ID's epoch."""


class StopOutcome(StrEnum):
    """What became of psql's transaction. The values are the output of stop-psql.sh."""

    EXITED = "exited"
    IDLE = "idle"
    ABORTED = "aborted"
    COMMITTED = "committed"
    IN_PROGRESS = "in progress"
    UNKNOWN = "unknown"


def new_application_name() -> str:
    """Return a name by which `stop_psql` finds one psql and its session."""
    return f"psql {secrets.token_hex(4)}"


def stop_psql(context: Context, host: Writer, application: str, *, has_started: bool) -> StopOutcome:
    """Raises `HostError`."""
    query = _TERMINATE_QUERY.format(name=sql_literal(application))
    tenths_to_start = 0 if has_started else 10 * START_TIMEOUT
    script = ["sh", "-c", _STOP_SCRIPT, "stop-psql", application, query, str(tenths_to_start)]
    result = host.run(superuser_command(context, script), timeout=STOP_TIMEOUT).stdout.strip()
    return StopOutcome(result) if result in StopOutcome else StopOutcome.UNKNOWN
