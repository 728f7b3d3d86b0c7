"""Reboot one host while the others keep serving."""

from __future__ import annotations

import time
from contextlib import suppress

from kbpg.cluster.pooler_route import await_local_routes
from kbpg.cluster.replicas import find_primary
from kbpg.cluster.shutdown import WAIT_FACTOR, try_checkpoint
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.model import Impact, Runtime
from kbpg.errors import HostError, NotConverged, Refused
from kbpg.hosts.reconnecting import ReconnectingHosts
from kbpg.resources import system
from kbpg.resources.rolling import OneNodeAtATime
from kbpg.services.layout import PGBOUNCER
from kbpg.services.machine import read_system_info
from kbpg.services.patroni import NodeFact
from kbpg.steps import s03_haproxy, s04_pgbouncer
from kbpg.wait import Poll

BOOT_TIMEOUT = 900.0
"""Seconds until SSH and Docker respond again, after the last checkpoint; a server's firmware takes minutes."""
MARKER = "/run/kbpg-rebooting"
"""/run is empty after a boot."""
_REBOOT = """
type reboot >&2 && touch "$1" || exit
setsid sh -c "sleep 1; reboot" </dev/null >/dev/null 2>&1 &
"""
_BOOTED = '[ ! -e "$1" ] && docker version >/dev/null 2>&1'


def next_host_to_reboot(runtime: Runtime, remaining: list[str]) -> str:
    """Return the host to reboot next: replicas, then the primary, then the proxies."""
    primary, db = find_primary(runtime), runtime.context.db_names
    return min(remaining, key=lambda name: (name not in db, name == primary))


def reboot(runtime: Runtime, links: ReconnectingHosts, *, upgrade: bool) -> None:
    """Reboot the host of `runtime` if the cluster is healthy, and wait until it is again. Raises `KbpgError`."""
    context, name = runtime.context, runtime.place
    if upgrade and not ((found := read_system_info(runtime)) and found.is_debian_based):
        raise Refused(f"{name} has no apt", hint="upgrade its packages yourself, and omit --upgrade-packages")
    node = NodeFact(context.inventory.ports.patroni)
    facts = runtime.refresh_facts(dict.fromkeys(context.db_names, (node,)))
    if any((status := facts.get_or_none(node, each)) and status.paused for each in context.db_names):
        raise Refused("Patroni is paused, and would not start PostgreSQL after a reboot", hint="kbpg resume")
    rollout = OneNodeAtATime(context)
    _await_proxies(runtime)
    if name in context.db_names:
        rollout.before_change(runtime, Impact.RESTART)
        rollout.after_change(
            runtime, Impact.RESTART
        )  # a former primary must have rejoined before it shuts down
    if upgrade:
        runtime.say(f"{name}: upgrading packages")
        system.upgrade_packages(runtime)
    shutdown_seconds = _shorten_shutdown(runtime) if name in context.db_names else 0.0
    runtime.say(f"{name}: rebooting")
    runtime.host.run(["sh", "-c", _REBOOT, "reboot", MARKER])
    _await_boot(links, name, shutdown_seconds + BOOT_TIMEOUT)
    again = make_cluster_runtime(
        context, links.connected_hosts, runtime.controller, lambda _, text: runtime.say(text)
    ).for_place(name)
    rollout.after_change(again, Impact.RESTART)
    _await_proxies(again)
    if name in context.proxy_names:
        _reconnect_pgbouncer_to_local_haproxy(again)


def _shorten_shutdown(runtime: Runtime) -> float:
    """Return the seconds to allow for the last checkpoint. It cannot be watched, because Docker stops first."""
    began = time.monotonic()
    try_checkpoint(runtime, runtime.place)
    return WAIT_FACTOR * (time.monotonic() - began)


def _reconnect_pgbouncer_to_local_haproxy(runtime: Runtime) -> None:
    """Restart a PgBouncer that has started before its HAProxy, if it stays with the proxy that reboots next."""
    if await_local_routes(runtime, [runtime.place]):
        runtime.host.run(["docker", "restart", PGBOUNCER], timeout=s04_pgbouncer.STOP_TIMEOUT + 60)
        _await_proxies(runtime)


def _await_boot(links: ReconnectingHosts, name: str, seconds: float) -> None:
    argv = ["sh", "-c", _BOOTED, "booted", MARKER]
    for _ in Poll(seconds, 1.0):
        with suppress(HostError):
            if links.call_on_host(name, lambda host: host.run(argv, timeout=10, check=False).ok):
                return
    raise NotConverged(
        f"timed out after {seconds:.0f} s waiting for {name} to boot and start Docker",
        hint="check its console, then run kbpg diagnose",
    )


def _await_proxies(runtime: Runtime) -> None:
    for name in runtime.context.proxy_names:
        s03_haproxy.primary_route_probe(runtime.context, name).wait_for_condition(runtime.for_place(name))
        s04_pgbouncer.pgbouncer_query_probe(runtime.context, name).wait_for_condition(runtime.for_place(name))
