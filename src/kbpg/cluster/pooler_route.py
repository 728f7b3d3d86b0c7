"""While its own HAProxy is down, and for some seconds afterwards, a PgBouncer uses another proxy's (ADR 0038)."""

from collections.abc import Iterable

from kbpg.common.errors import HostError
from kbpg.common.wait import Poll
from kbpg.engine.model import Runtime
from kbpg.services import pgbouncer

RETURN_TIMEOUT = 15.0
"""Seconds for PgBouncer to return to its own HAProxy. That takes 3 s; open transactions add to it."""
POLL_INTERVAL = 0.5


def await_local_routes(runtime: Runtime, proxies: Iterable[str]) -> list[str]:
    """Wait until the PgBouncers of these proxies use no other proxy's HAProxy. Return those that still do."""
    remaining = [name for name in proxies if name in runtime.hosts]
    transaction_wait = runtime.context.inventory.pgbouncer.transaction_wait_seconds
    for _ in Poll(RETURN_TIMEOUT + transaction_wait, POLL_INTERVAL):
        remaining = [name for name in remaining if _uses_another_proxy(runtime, name)]
        if not remaining:
            break
    return remaining


def _uses_another_proxy(runtime: Runtime, name: str) -> bool:
    context = runtime.context
    try:
        databases = pgbouncer.run_show_command(context, runtime.hosts[name], "DATABASES")
        servers = pgbouncer.run_show_command(context, runtime.hosts[name], "SERVERS")
    except HostError:  # a PgBouncer that is down must not hold up the repair of another proxy
        return False
    configured = {row["host"].split(",")[0] for row in databases if row["host"]}
    connected = {row["addr"] for row in servers}
    others = {proxy.address for proxy in context.inventory.proxies if proxy.name != name}
    return not others.isdisjoint(configured | connected)
