"""The values of PostgreSQL's parameters that impair a function of kbpg, and their consequences.

tests/contract/test_parameters.py requires each parameter to be here, in `OWN_SETTINGS`, in `MANAGED_PARAMETERS`,
or on its list of harmless ones.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass

from kbpg.inventory.model import Inventory
from kbpg.inventory.types import DURATION_UNITS, POOLER_ROLE


@dataclass(frozen=True)
class Sessions:
    """Those that a setting applies to. None is every role, or every database."""

    role: str | None = None
    database: str | None = None


ValueTest = Callable[[str], bool]
"""It gets the value in lower case."""


@dataclass(frozen=True)
class Effect:
    is_harmful: ValueTest
    consequence: str
    applies: Callable[[Inventory, Sessions], bool] = lambda inventory, sessions: True


# --- Values ---


_SECONDS = {"us": 1e-6, **{unit: float(each) for unit, each in DURATION_UNITS.items()}}


def _is_off(value: str) -> bool:
    """PostgreSQL accepts any unambiguous prefix."""
    return value in ("0", "of", "off", "n", "no", "f", "fa", "fal", "fals", "false")


def _is_on(value: str) -> bool:
    return not _is_off(value)


def _one_of(*values: str) -> ValueTest:
    return lambda value: value in values


def _lacks(word: str) -> ValueTest:
    return lambda value: word not in value


def _number(test: Callable[[float], bool], default_unit: str = "s") -> ValueTest:
    """`test` gets a duration in seconds, and any other number as it is written."""

    def is_harmful(value: str) -> bool:
        found = re.fullmatch(r"([-+]?[0-9]*\.?[0-9]+) *([a-z]*)", value)
        return found is not None and test(float(found[1]) * _SECONDS.get(found[2] or default_unit, 1))

    return is_harmful


_is_zero = _number(lambda number: number == 0)
_is_positive = _number(lambda number: number > 0)
_is_unlimited = _number(lambda number: number < 0)


# --- Where they matter ---


def _with_backups(inventory: Inventory, sessions: Sessions) -> bool:
    return inventory.backup is not None


def _with_history(inventory: Inventory, sessions: Sessions) -> bool:
    return inventory.query_history is not None


def _with_replicas(inventory: Inventory, sessions: Sessions) -> bool:
    return len(inventory.db) > 1 or inventory.peer is not None


def _with_slots(inventory: Inventory, sessions: Sessions) -> bool:
    return bool(inventory.slot_names)


def _for_application(inventory: Inventory, sessions: Sessions) -> bool:
    return sessions.role in (None, inventory.cluster.app_user)


def _for_synchronous_application(inventory: Inventory, sessions: Sessions) -> bool:
    """The inventory allows asynchronous commits for other roles and databases."""
    in_its_database = sessions.database in (None, inventory.cluster.database)
    return (
        inventory.cluster.synchronous != "off" and in_its_database and _for_application(inventory, sessions)
    )


def _for_password_lookup(inventory: Inventory, sessions: Sessions) -> bool:
    """PgBouncer cannot send startup options."""
    return sessions.role in (None, POOLER_ROLE) and sessions.database in (None, "postgres")


def _in_database_postgres(inventory: Inventory, sessions: Sessions) -> bool:
    return sessions.role in (None, inventory.cluster.superuser) and sessions.database in (None, "postgres")


# --- The table ---


_LOG_IS_ELSEWHERE = "PostgreSQL's log does not reach kbpg logs, kbpg diagnose or log shipping"
_NO_STATEMENTS = "the query history does not record the calls and times of statements"

LOST_LOG_EFFECTS = {
    "logging_collector": Effect(_is_on, _LOG_IS_ELSEWHERE),
    "log_destination": Effect(_lacks("stderr"), _LOG_IS_ELSEWHERE),
    "log_min_messages": Effect(
        _one_of("log", "fatal", "panic"), "errors are not logged, so kbpg diagnose misses damaged pages"
    ),
}
EFFECTS = {
    # Logs
    **LOST_LOG_EFFECTS,
    "lc_messages": Effect(
        lambda value: not re.fullmatch(r"|(c|posix|en)([_.].*)?", value),
        "kbpg does not recognize translated errors and log levels",
    ),
    "log_error_verbosity": Effect(
        _one_of("verbose"), "kbpg logs and log shipping rank crashes and archiving failures as info"
    ),
    # Statistics
    "shared_preload_libraries": Effect(_lacks("pg_stat_statements"), _NO_STATEMENTS, _with_history),
    "pg_stat_statements.track": Effect(_one_of("none"), _NO_STATEMENTS, _with_history),
    "compute_query_id": Effect(_is_off, _NO_STATEMENTS, _with_history),
    "track_activities": Effect(
        _is_off, "kbpg top, kbpg diagnose and the query history do not see what sessions do"
    ),
    "track_counts": Effect(_is_off, "autovacuum misses changed tables, and indexes seem unused"),
    "autovacuum": Effect(_is_off, "tables are not vacuumed, nor analyzed after a failover"),
    # Backups
    "archive_mode": Effect(_lacks("always"), "WAL can be missing from the archive", _with_backups),
    "archive_command": Effect(
        _lacks("/etc/pgbackrest/archive.sh"), "WAL does not reach the repositories", _with_backups
    ),
    "archive_library": Effect(bool, "WAL does not reach the repositories", _with_backups),
    "archive_timeout": Effect(
        _is_zero, "commits are not archived until their segment is full", _with_backups
    ),
    **dict.fromkeys(
        ("ignore_checksum_failure", "ignore_invalid_pages", "zero_damaged_pages", "data_sync_retry"),
        Effect(_is_on, "damaged data causes no error, and can reach the backups"),
    ),
    # Replication
    "synchronous_commit": Effect(
        lambda value: value == "local" or _is_off(value),
        "a failover can lose acknowledged commits",
        _for_synchronous_application,
    ),
    "default_transaction_isolation": Effect(
        _one_of("serializable"),
        "replicas refuse queries that do not choose another isolation level",
        _with_replicas,
    ),
    **dict.fromkeys(
        ("wal_sender_timeout", "wal_receiver_timeout"),
        Effect(
            _number(lambda seconds: seconds < 1, "ms"),
            "replication cannot distinguish a lost connection from a slow one",
            _with_replicas,
        ),
    ),
    "wal_receiver_status_interval": Effect(
        _is_zero,
        "replicas stop reporting their position regularly, so synchronous commits wait",
        _with_replicas,
    ),
    "wal_retrieve_retry_interval": Effect(
        _number(lambda seconds: seconds > 5, "ms"), "a failover can take that much longer", _with_replicas
    ),
    **dict.fromkeys(
        ("max_standby_archive_delay", "max_standby_streaming_delay"),
        Effect(
            _is_unlimited, "one query can stop a replica's replay, and delay its promotion", _with_replicas
        ),
    ),
    "max_slot_wal_keep_size": Effect(
        _is_unlimited, "a replica that is down can fill the primary's disk", _with_replicas
    ),
    "idle_replication_slot_timeout": Effect(
        _is_positive, "the slots that Patroni keeps for a failover can be invalidated"
    ),
    "hot_standby_feedback": Effect(
        _is_off, "vacuum can invalidate the logical slots on replicas", _with_slots
    ),
    "sync_replication_slots": Effect(
        _is_on, "it conflicts with Patroni's copies of logical slots", _with_slots
    ),
    "synchronized_standby_slots": Effect(
        bool, "logical failover slots wait while a listed node is down or the primary"
    ),
    # Upgrades and imports
    **dict.fromkeys(
        (
            "max_logical_replication_workers",
            "max_sync_workers_per_subscription",
            "max_active_replication_origins",
        ),
        Effect(_is_zero, "upgrades and imports cannot replicate"),
    ),
    "event_triggers": Effect(_is_off, "kbpg upgrade cannot block schema changes"),
    "old_snapshot_threshold": Effect(
        _number(lambda number: number >= 0), "long reads of kbpg upgrade and of partial restores can fail"
    ),
    # Connections
    "idle_session_timeout": Effect(
        _is_positive,
        "it terminates PgBouncer's idle server connections, which can fail a query",
        _for_application,
    ),
    **dict.fromkeys(
        ("statement_timeout", "transaction_timeout"),
        Effect(
            _number(lambda seconds: 0 < seconds < 1, "ms"),
            "it can cancel PgBouncer's password lookup on a busy node",
            _for_password_lookup,
        ),
    ),
    "role": Effect(
        lambda value: value != "none",
        "PgBouncer's password lookup may run as that role",
        _for_password_lookup,
    ),
    "default_transaction_read_only": Effect(
        _is_on, "kbpg's test writes through the proxies fail", _in_database_postgres
    ),
    "restrict_nonsystem_relation_kind": Effect(
        lambda value: "view" in value, "kbpg cannot read pg_stat_statements", _in_database_postgres
    ),
    "superuser_reserved_connections": Effect(
        _number(lambda number: number < 3),
        "applications can take the connections that Patroni and backups need",
    ),
    **dict.fromkeys(
        ("pre_auth_delay", "post_auth_delay"), Effect(_is_positive, "health checks can time out")
    ),
    "log_hostname": Effect(_is_on, "logins and health checks wait for DNS"),
    "db_user_namespace": Effect(_is_on, "kbpg's roles cannot log in"),
    "ssl": Effect(_is_off, "replicas and proxies cannot connect with TLS"),
    **dict.fromkeys(
        ("ssl_ca_file", "ssl_cert_file", "ssl_key_file"),
        Effect(_lacks("/etc/patroni/tls/"), "replicas and proxies use only the cluster's certificates"),
    ),
    **dict.fromkeys(
        ("ssl_crl_file", "ssl_crl_dir"),
        Effect(bool, "the proxies' certificates are rejected: kbpg's CA issues no CRL"),
    ),
    "allow_alter_system": Effect(_is_off, "kbpg diagnose repair cannot reset a parameter"),
}


def find_consequence(inventory: Inventory, name: str, value: object, sessions: Sessions) -> str | None:
    """Return None if the value impairs nothing that this cluster uses."""
    effect = EFFECTS.get(name.lower())
    if effect and effect.is_harmful(str(value).strip().lower()) and effect.applies(inventory, sessions):
        return effect.consequence
    return None
