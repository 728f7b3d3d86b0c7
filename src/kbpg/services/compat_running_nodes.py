"""How a node that kbpg 0.1 to 0.5 started differs, until `apply-all` replaces its container."""

from collections.abc import Mapping

from kbpg.engine.context import Context
from kbpg.services.patroni import NodeStatus
from kbpg.services.sql_facts import RowsFact

LOGIN_IN_LOG_PREFIX = r"(?P<user>[^@\s]+)@(?P<database>\S+)"
"""Up to kbpg 0.5, `log_line_prefix` has this in place of the backend type."""


def slots_patch_fact(context: Context) -> RowsFact:
    """Whether the image has a patch in place of the hook for logical slots, like those of kbpg 0.3 to 0.5."""
    query = "select (pg_stat_file('/usr/local/share/kbpg/logical-slots.patch', true)).size is not null"
    return RowsFact(context.superuser_login(), "slots patch", query)


def safe_without_guard(statuses: Mapping[str, NodeStatus]) -> set[str]:
    """Up to kbpg 0.3, a node has no guard. It may see an empty store only if it is the primary, or follows it."""
    serving = any(each.is_primary for each in statuses.values())
    return {name for name, each in statuses.items() if serving and (each.is_primary or each.receiving)}
