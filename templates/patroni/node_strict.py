"""Let only nodes that can be promoted confirm a commit with `synchronous: strict`.

Without a synchronous standby, Patroni sets `synchronous_standby_names` to `*`. That matches any WAL receiver, such as
a delayed replica, the other site or pg_receivewal. So PostgreSQL is given a name that matches none, and Patroni
still sees `*`.
"""

from __future__ import annotations

from typing import Any

NO_STANDBY = "kbpg_no_standby"
"""No host has this name, because host names have no underscore."""
PARAMETER = "synchronous_standby_names"


def without_wildcard(names: str | None) -> str | None:
    """After initdb, Patroni 4 omits the number, and PostgreSQL would ignore the setting."""
    return names and names.replace("ANY None ", "ANY 1 ").replace("*", NO_STANDBY)


def extend_postgresql(postgresql: Any, config_handler: Any) -> None:
    """The arguments are Patroni's classes `Postgresql` and `ConfigHandler`."""
    read_names = postgresql.synchronous_standby_names
    set_names, get_parameters = (
        config_handler.set_synchronous_standby_names,
        config_handler.get_server_parameters,
    )

    def get_parameters_without_wildcard(handler: Any, config: Any) -> Any:
        parameters = get_parameters(handler, config)
        if PARAMETER in parameters:
            parameters[PARAMETER] = without_wildcard(parameters[PARAMETER])
        return parameters

    postgresql.synchronous_standby_names = lambda node: read_names(node).replace(NO_STANDBY, "*")
    config_handler.set_synchronous_standby_names = lambda handler, names: set_names(
        handler, without_wildcard(names)
    )
    config_handler.get_server_parameters = get_parameters_without_wildcard
