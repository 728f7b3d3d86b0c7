"""Clients of PgBouncer: what one leaves in a session that others get, and what drivers send that a pool cannot do."""

from __future__ import annotations

import re
from collections.abc import Iterable

from kbpg.engine.model import CLUSTER
from kbpg.health.check import LEADERLESS, Check, Observation
from kbpg.health.finding import Action, Repair, Severity
from kbpg.health.queries import UnknownStatementsFact
from kbpg.health.snapshot import Snapshot

UNUSED = ("idle", "used")
"""What SHOW SERVERS calls a connection that no client has."""
SHOWN = 5
"""Lines of evidence: the last ones."""


def left_over(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the PgBouncers with an unused connection to the leader that still holds a client's lock or table."""
    held: dict[tuple[str, int], list[str]] = {}
    for fact in snapshot.ask.views.held:
        for pid, user, application, what in snapshot.facts.known(fact, snapshot.leader or "") or ():
            database = fact.login.database
            line = f"{user} in {database}{f' ({application})' if application else ''}: {what}"
            held.setdefault((str(user), int(pid)), []).append(line)
    for proxy in snapshot.proxies:
        pooler = snapshot.pooler(proxy)
        unused = {
            (str(row["user"]), int(row["remote_pid"]))
            for row in (pooler.servers if pooler else ())
            if row["state"] in UNUSED and int(row["port"]) == snapshot.inventory.ports.primary
        }
        lines = [line for session, found in held.items() if session in unused for line in found]
        if lines:
            yield Observation(
                proxy,
                f"connections of PgBouncer that no client uses hold what one has left: {len(lines)}",
                tuple(lines[-SHOWN:]),
                repair=Repair(
                    Action.RECONNECT_POOLER, proxy, f"RECONNECT on {proxy}: unused connections end at once"
                ),
            )


_MISSING = re.compile(
    r'\] (?P<user>[^@]+)@(?P<database>\S+) (?P<application>.*?) ?ERROR:  prepared statement "(?P<name>[^"]+)" '
    r"does not exist"
)
"""PostgreSQL's line with kbpg's log_line_prefix (services/postgres.py)."""
_PHP = "pdo_stmt_"
_OTHERS = re.compile(r"_pg3_\d+|a\d+")
"""Names by psycopg before 3.2 or with an older libpq, and by Rails."""


def lost_statements(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the applications whose driver ends its prepared statements by SQL, which a pool does not know by name."""
    found: dict[tuple[str, str, str, bool], list[str]] = {}
    for host in snapshot.db:
        for line in snapshot.facts.known(UnknownStatementsFact(), host) or ():
            match = _MISSING.search(line)
            if match and (match["name"].startswith(_PHP) or _OTHERS.fullmatch(match["name"])):
                who = match["user"], match["database"], match["application"], match["name"].startswith(_PHP)
                found.setdefault(who, []).append(line)
    for (user, database, application, php), lines in found.items():
        named = f" ({application})" if application else ""
        yield Observation(
            CLUSTER,
            f"{user}{named} in {database} ends prepared statements that its session does not have: "
            f"{len(lines)} in the log",
            tuple(lines[-SHOWN:]),
            ""
            if php
            else "switch prepared statements off in the application's driver (docs/applications.md)",
            subject=f"{user}@{database} {application}".strip(),
        )


CLIENT_CHECKS = (
    Check(
        "session-left-over",
        "a client left a lock or a table in a pooled session",
        Severity.WARNING,
        "others wait for the lock, or meet the table, until PgBouncer uses this connection again or closes it",
        "{kbpg} reconnect",
        left_over,
        explained_by=LEADERLESS,
    ),
    Check(
        "statement-unknown",
        "a driver ends prepared statements by SQL",
        Severity.WARNING,
        "PgBouncer gives them other names, so DEALLOCATE fails, and with it the transaction that it stands in: its "
        "rows are lost, and many applications do not notice",
        "connect with the options that {kbpg} uri --format php prints (docs/applications.md)",
        lost_statements,
    ),
)
