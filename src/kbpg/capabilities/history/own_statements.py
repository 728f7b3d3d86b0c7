"""Recognize the statements of kbpg, Patroni, the exporters and PgBouncer."""

import re

from kbpg.engine.transport.sql import PROBE_MARK
from kbpg.inventory.types import DRILL_DATABASE, METRICS_ROLE, POOLER_ROLE
from kbpg.on_host.history.model import Statement
from kbpg.services.layout import REPLICATION_USER, REWIND_USER

_SERVICE_ROLES = (POOLER_ROLE, METRICS_ROLE, REPLICATION_USER, REWIND_USER)
_ADMINISTRATIVE = re.compile(r"(?i)\Wpg_|^(set|show) ")
_SESSION_RESET = re.compile(
    r"((CLOSE|DEALLOCATE|RESET) ALL|UNLISTEN \*|DISCARD TEMP|DISCARD SEQUENCES)$"
    r"|(RE)?SET SESSION AUTHORIZATION( DEFAULT)?$"
    r"|SELECT pg_catalog\.(pg_advisory_unlock_all|set_config|current_setting|pg_terminate_backend)\("
    r"|SET (application_name|exit_on_error|default_transaction_read_only)=|set default_transaction_read_only to "
)
"""PgBouncer runs these as each client's role."""
_PROBES = (
    PROBE_MARK,
    "select substring(query_to_xml(\n         format($1, n.nspname),",
    "select pg_logical_emit_message($1, $2, $3) where current_setting(",
    "select pg_is_in_recovery(), host(inet_server_addr())",
    "select current_user::text, pg_is_in_recovery()",
    "select current_schema(), n.nspname\n  from pg_catalog.pg_extension e",
    "show transaction_read_only",
)
"""How the statements begin that kbpg runs as an application's role. Begin a new one with `PROBE_MARK`."""
_NESTED_PROBE = re.compile(r"select \(\$1::\S+\.vector operator\(\S+\.<->\) \$2\)::text as n$")
_TEST_TABLE = re.compile(r"\bkbpg_validate_[0-9a-f]{12}")


def is_internal(statement: Statement, superuser: str) -> bool:
    text = (statement.text or "").strip()
    if statement.role in _SERVICE_ROLES or statement.database == DRILL_DATABASE or _SESSION_RESET.match(text):
        return True
    if text.startswith(_PROBES) or _NESTED_PROBE.match(text) or _TEST_TABLE.search(text):
        return True
    is_administrative = statement.database == "postgres" or bool(_ADMINISTRATIVE.search(text))
    return statement.role == superuser and is_administrative
