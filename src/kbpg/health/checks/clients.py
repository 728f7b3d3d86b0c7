"""Health checks for PgBouncer clients: leaked session state, and driver behavior that breaks with pooling."""

import re
from collections.abc import Iterable

from kbpg.engine.model import CLUSTER
from kbpg.health.check import NO_SINGLE_PRIMARY, Check, Observation
from kbpg.health.checks.sessions import sessions_on
from kbpg.health.finding import Action, Repair, Severity
from kbpg.health.queries import MATCHED_LINES, ChangedPathsFact, UnknownStatementsFact
from kbpg.health.snapshot import Snapshot
from kbpg.services.compat_running_nodes import LOGIN_IN_LOG_PREFIX

UNLINKED_SERVER_STATES = ("idle", "used")
"""The SHOW SERVERS states of a server connection that is not linked to a client."""
EVIDENCE_LINES = 5


def check_leaked_session_state(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the PgBouncers with an idle connection to the primary that still holds a client's lock or temp table."""
    held: dict[tuple[str, int], list[str]] = {}
    for fact in snapshot.ask.views.held:
        for pid, user, application, what in snapshot.on_primary(fact) or ():
            database = fact.login.database
            line = f"{user} in {database}{f' ({application})' if application else ''}: {what}"
            held.setdefault((str(user), int(pid)), []).append(line)
    for proxy in snapshot.connected_proxies:
        pooler = snapshot.pgbouncer_status(proxy)
        unused = {
            (str(row["user"]), int(row["remote_pid"]))
            for row in (pooler.servers if pooler else ())
            if row["state"] in UNLINKED_SERVER_STATES and int(row["port"]) == snapshot.inventory.ports.primary
        }
        lines = [line for session, found in held.items() if session in unused for line in found]
        if lines:
            yield Observation(
                proxy,
                f"locks or temporary tables that clients left on idle PgBouncer server connections: {len(lines)}",
                tuple(lines[-EVIDENCE_LINES:]),
                repair=Repair(
                    Action.RECONNECT_POOLER,
                    proxy,
                    f"run RECONNECT on {proxy} to close idle server connections at once",
                ),
            )


_MISSING_STATEMENT_PATTERN = re.compile(
    rf"\d[^[]*\[(?P<pid>\d+)\] (\(client backend\)|{LOGIN_IN_LOG_PREFIX}) (?P<application>[^\t]*)[\t ]"
    r'ERROR:  prepared statement "((?P<pdo>pdo_stmt_\w+)|_pg3_\d+|a\d+)" does not exist'
)
"""The statement names are those of PHP's PDO, psycopg (before 3.2, or with an older libpq) and Rails."""


def check_unknown_prepared_statements(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the applications whose driver sends DEALLOCATE for statements that PgBouncer has renamed."""
    found: dict[tuple[str | None, str | None, str, bool], list[str]] = {}
    for host in snapshot.connected_db_hosts:
        for line in snapshot.facts.get_or_none(UnknownStatementsFact(), host) or ():
            if match := _MISSING_STATEMENT_PATTERN.fullmatch(line):
                logins = {each.pid: (each.role, each.database) for each in sessions_on(snapshot, host)}
                user, database = logins.get(int(match["pid"])) or match.group("user", "database")
                found.setdefault((user, database, match["application"], bool(match["pdo"])), []).append(line)
    for (user, database, application, php), lines in found.items():
        named = f" ({application})" if application else ""
        client = f"{user}{named} in {database}" if user else f"a client{named}"
        yield Observation(
            CLUSTER,
            f"{client} deallocates prepared statements that do not exist in its session "
            f"(errors in the log: {len(lines)})",
            tuple(lines[-EVIDENCE_LINES:]),
            "" if php else "disable prepared statements in the application's driver (docs/applications.md)",
            subject=f"{user}@{database} {application}".strip() if user else application,
        )


def check_changed_search_paths(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the nodes on which the session reset often closes a connection because its search_path changed."""
    for host, lines in snapshot.on_nodes(ChangedPathsFact()).items():
        if len(lines) >= MATCHED_LINES:
            yield Observation(
                host,
                f"a changed search_path closed at least {len(lines)} server connections in the last minute",
                lines[-EVIDENCE_LINES:],
            )


CLIENT_CHECKS = (
    Check(
        "session-left-over",
        "a client left a lock or temporary table in a pooled session",
        Severity.WARNING,
        "other clients wait for the lock or see the table until PgBouncer reuses or closes this connection",
        "{kbpg} reconnect",
        check_leaked_session_state,
        explained_by=NO_SINGLE_PRIMARY,
    ),
    Check(
        "statement-unknown",
        "a driver releases prepared statements with DEALLOCATE",
        Severity.WARNING,
        "PgBouncer renames prepared statements, so DEALLOCATE fails and aborts the enclosing transaction: its "
        "changes are lost, and many applications do not notice",
        "connect with the options that {kbpg} uri --format php prints (docs/applications.md)",
        check_unknown_prepared_statements,
    ),
    Check(
        "search-path-changed",
        "PgBouncer clients set or reset search_path",
        Severity.WARNING,
        "before PostgreSQL 18, each such transaction costs a new server connection, so that no client gets another's "
        "schema; the causes are a search_path in the connection string, SET without LOCAL, RESET ALL and DISCARD ALL",
        "put the path in the role's settings in the inventory and run {kbpg} apply-all; then remove the cause from "
        "the application (docs/applications.md#search_path)",
        check_changed_search_paths,
    ),
)
