"""Transactions with so many subtransactions that a replica cannot finish starting while they are open.

A standby accepts connections once it has replayed a complete list of the primary's running transactions. A backend
keeps only 64 subtransaction IDs in that list (PostgreSQL manual, "Hot Standby", "Caveats"). Meanwhile the standby
streams and replays, and Patroni reports `starting`. A former primary is not affected by a switchover: it starts from
its shutdown checkpoint, when no transaction was running.
"""

from collections.abc import Sequence

from kbpg.cluster.assessment.queries import PostgresFact
from kbpg.common.errors import KbpgError
from kbpg.common.local import format_kbpg_command
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import Runtime
from kbpg.services.patroni import NodeFact, member_name
from kbpg.services.psql_command import kbpg_psql_command
from kbpg.services.sessions import SESSIONS_QUERY, Backend, terminate_statement
from kbpg.services.sql_facts import RowsFact

OVERFLOWED_QUERY = f"""{SESSIONS_QUERY}
   and pid in (select pg_stat_get_backend_pid(id)
                 from pg_stat_get_backend_idset() as id, pg_stat_get_backend_subxact(id) where subxact_overflowed)
 order by xact_start
"""  # noqa: S608 (constants)
MAX_REPLAY_LAG = 16 << 20
"""Bytes. A replica that lags further is still replaying, whatever it may wait for afterwards."""
LISTED = 5


class ReplicaAwaitsTransaction(KbpgError):
    """Unlike `NotConverged`, it is no fault of the node or of a change: neither a rollback nor a clone helps."""


def overflowed_fact(context: Context) -> RowsFact:
    return RowsFact(context.superuser_login(), "overflowed transactions", OVERFLOWED_QUERY, live=True)


def is_starting(context: Context, facts: Facts, host: str) -> bool:
    """A delayed replica never counts: it would wait for transactions that ended long ago."""
    status = facts.get_or_none(NodeFact(context.inventory.ports.patroni), host)
    return bool(status and status.state == "starting" and not context.topology.delay_of(host))


def awaited_transactions(context: Context, facts: Facts, replica: str, primary: str) -> list[Backend]:
    """Return the transactions that a replica waits for, oldest first; none while it has WAL to replay."""
    fact = overflowed_fact(context)
    if not (is_starting(context, facts, replica) and facts.was_queried(fact, primary)):
        return []
    postgres = facts.get_or_none(PostgresFact(context.superuser_login()), primary)
    name = member_name(facts, NodeFact(context.inventory.ports.patroni), replica)
    has_replayed = any(
        (each.name, each.state) == (name, "streaming")
        and each.lag_bytes is not None
        and each.lag_bytes < MAX_REPLAY_LAG
        for each in (postgres.followers if postgres else ())
    )
    return [Backend(*row) for row in facts.get_or_none(fact, primary) or ()] if has_replayed else []


def read_awaited_transactions(runtime: Runtime, replica: str, primary: str) -> list[Backend]:
    """The primary is queried only if the replica was `starting` when last read."""
    context = runtime.context
    if not is_starting(context, runtime.facts, replica):
        return []
    queries = (PostgresFact(context.superuser_login()), overflowed_fact(context))
    return awaited_transactions(context, runtime.refresh_facts({primary: queries}), replica, primary)


def describe_transactions(primary: str, sessions: Sequence[Backend]) -> str:
    which = "a transaction" if len(sessions) == 1 else f"{len(sessions)} transactions"
    names = ", ".join(map(str, sessions[:LISTED])) + (", ..." if len(sessions) > LISTED else "")
    return f"{which} with more than 64 subtransactions on {primary}: {names}"


def release_command(primary: str, sessions: Sequence[Backend]) -> str:
    """Without the last statement, the primary would send its next list of transactions up to 15 s later."""
    statements = map(terminate_statement, sessions)
    return kbpg_psql_command(*statements, "select pg_log_standby_snapshot()", host=primary)


def release_hint(context: Context, primary: str, sessions: Sequence[Backend]) -> str:
    command = release_command(primary, sessions).replace(
        "{kbpg}", format_kbpg_command(context.inventory.path)
    )
    return f"wait for the commit, or roll back with: {command}"


def warn_before_replica_restart(runtime: Runtime, primary: str) -> None:
    """It may start all the same, if its last restartpoint is older than the transaction."""
    context = runtime.context
    if sessions := [Backend(*row) for row in runtime.read(overflowed_fact(context), primary) or ()]:
        runtime.report(
            f"warning: after its restart, {runtime.place} may accept no connections until the end of "
            f"{describe_transactions(primary, sessions)}"
        )
        runtime.report(release_hint(context, primary, sessions))
