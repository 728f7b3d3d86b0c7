"""Limits that HAProxy's and PgBouncer's configuration files share with the code."""

from kbpg.inventory.model import Inventory

CHECK_CONNECTIONS = 40
"""Connections that HAProxy accepts beyond `haproxy.max_connections`, for its health checks and statistics."""
LONGEST_TIMEOUT = 24 * 86400
"""Seconds. HAProxy rejects a timeout of 2^31 milliseconds."""
MAX_LOGIN_WAIT = 180


def login_wait(inventory: Inventory) -> int:
    """Return the seconds for which HAProxy holds a new connection while there is no primary."""
    return min(inventory.pgbouncer.query_wait_timeout or MAX_LOGIN_WAIT, MAX_LOGIN_WAIT)
