"""Let only nodes that can be promoted confirm a commit with `synchronous: strict`.

Without a synchronous standby, Patroni before 5.0 sets `synchronous_standby_names` to `*`. That matches any WAL
receiver, such as a delayed replica, the other site or pg_receivewal. So PostgreSQL is given a name that matches none,
and Patroni still sees `*`.
"""

from __future__ import annotations

NO_STANDBY = "kbpg_no_standby"
"""No host has this name, because host names have no underscore."""
PARAMETER = "synchronous_standby_names"


def without_wildcard(names: str | None) -> str | None:
    """After initdb, Patroni 4 omits the number, and PostgreSQL would ignore the setting."""
    return names and names.replace("ANY None ", "ANY 1 ").replace("*", NO_STANDBY)


def with_wildcard(names: str) -> str:
    return names.replace(NO_STANDBY, "*")
