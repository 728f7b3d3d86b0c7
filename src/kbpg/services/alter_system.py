"""Settings made with ALTER SYSTEM. They override the inventory on one node, and are not replicated."""

import re
import shlex
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from kbpg.common.errors import UsageError
from kbpg.common.secret import MASK, should_mask_setting_value
from kbpg.engine.context import Context
from kbpg.inventory.edit import parse_assignments
from kbpg.services.sql_facts import RowsFact
from kbpg.services.templates import sql_identifier

COMMAND_LINE_PARAMETERS = frozenset(
    {
        "cluster_name",
        "hot_standby",
        "listen_addresses",
        "max_connections",
        "max_locks_per_transaction",
        "max_prepared_transactions",
        "max_replication_slots",
        "max_wal_senders",
        "max_worker_processes",
        "port",
        "track_commit_timestamp",
        "wal_level",
        "wal_log_hints",
    }
)
"""Parameters that Patroni passes on PostgreSQL's command line, which overrides all files (CMDLINE_OPTIONS in
patroni/postgresql/config.py)."""
SAFE_SETTINGS = {"fsync": "on", "full_page_writes": "on", "password_encryption": "scram-sha-256"}

OVERRIDES_QUERY = """
select distinct on (1) lower(f.name), f.setting, s.context
  from pg_catalog.pg_file_settings f left join pg_catalog.pg_settings s on lower(s.name) = lower(f.name)
 where f.sourcefile like '%/postgresql.auto.conf'
   and f.name !~ '^(restore_command|recovery_target|primary_conninfo|primary_slot_name)'
 order by 1, f.seqno desc
"""
"""It reads the file, so no reload is needed. pgBackRest and pg_basebackup write the recovery settings there."""


@dataclass(frozen=True)
class Override:
    """`context` is that of pg_settings; None if no loaded library defines the parameter."""

    host: str
    name: str
    value: str = field(repr=False)
    context: str | None

    def __str__(self) -> str:
        return f"{self.name} is set to {self.shown_value or 'an empty string'} by ALTER SYSTEM"

    @property
    def needs_restart(self) -> bool:
        return self.context == "postmaster"

    @property
    def shown_value(self) -> str:
        may_be_secret = self.context is None or should_mask_setting_value(self.name, self.value)
        return MASK if may_be_secret else self.value

    @property
    def reset_statements(self) -> tuple[str, ...]:
        statements = (
            f"alter system reset {quote_parameter_name(self.name)}",
            "select pg_catalog.pg_reload_conf()",
        )
        if self.context is None:  # PostgreSQL 16 resets only a parameter that the session knows
            return (f"set {quote_parameter_name(self.name)} = ''", *statements)
        return statements

    def reset_command(self, kbpg: str) -> str:
        """`kbpg` is the program with its inventory option."""
        options = " ".join(f"-c {shlex.quote(each)}" for each in self.reset_statements)
        return f"{kbpg} psql --host {self.host} {options}"

    def keep_command(self, kbpg: str) -> str | None:
        """Return the command that moves it to the inventory; None if it is secret, unsafe or not allowed there."""
        if self.shown_value != self.value or self.name in SAFE_SETTINGS:
            return None
        assignment = f"{self.name}={self.value}"
        try:
            parse_assignments([assignment])
        except UsageError:
            return None
        return f"{kbpg} config set {shlex.quote(assignment)} && {self.reset_command(kbpg)}"

    def choices(self, kbpg: str) -> list[str]:
        lines = []
        if keep := self.keep_command(kbpg):
            lines.append(f"to keep it on every node: {keep}")
        elif self.shown_value != self.value:
            lines.append("to keep it on every node, first add it to postgresql.parameters in the inventory")
        return [*lines, f"to remove it: {self.reset_command(kbpg)}"]


def overrides_fact(context: Context) -> RowsFact:
    return RowsFact(context.superuser_login(), "overrides", OVERRIDES_QUERY, live=True)


def parse_overrides(host: str, rows: Iterable[Sequence[Any]] | None) -> list[Override]:
    """Leave out the settings that have no effect."""
    return [
        Override(host, str(name), str(value), context)
        for name, value, context in rows or ()
        if name not in COMMAND_LINE_PARAMETERS
    ]


def describe_overrides(overrides: Iterable[Override], kbpg: str) -> list[str]:
    lines = []
    for override in overrides:
        lines.append(f"{override.host}: {override}")
        lines += [f"  {line}" for line in override.choices(kbpg)]
    return lines


def quote_parameter_name(name: str) -> str:
    return name if re.fullmatch(r"[a-z_][a-z0-9_]*(\.[a-z_][a-z0-9_]*)?", name) else sql_identifier(name)
