"""Reboot one host while the others keep serving."""

import math
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace

from kbpg.cluster.client_pause import pause_proxy_clients
from kbpg.cluster.disruption import require_proxy_returns
from kbpg.cluster.pooler_route import await_local_routes
from kbpg.cluster.replica_drain import draining_replica
from kbpg.cluster.replicas import find_primary
from kbpg.cluster.shutdown import WAIT_FACTOR, try_checkpoint
from kbpg.common.errors import HostError, KbpgError, NotConverged, Refused
from kbpg.common.meter import StallTimer
from kbpg.common.wait import Poll
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.lock import HostLocks
from kbpg.engine.model import POLL_INTERVAL, Impact, Interruption, Runtime
from kbpg.engine.transport.host import Output
from kbpg.engine.transport.reconnecting import ReconnectingHosts
from kbpg.operations import package_setup
from kbpg.operations.patroni_pause import find_pause_mismatches
from kbpg.services.layout import PGBOUNCER
from kbpg.services.machine import read_system_info
from kbpg.services.state_file import PAUSE_STATE
from kbpg.steps import s03_haproxy, s04_pgbouncer
from kbpg.steps.resources import system
from kbpg.steps.resources.rolling import OneNodeAtATime

BOOT_TIMEOUT = 900.0
"""Seconds until SSH and Docker respond again, after the last checkpoint; a server's firmware takes minutes."""
BOOT_STALL_TIMEOUT = 120.0
"""The last part of `BOOT_TIMEOUT`, which starts again whenever systemd has fewer jobs left."""
SHUTDOWN_TIMEOUT = 10.0
"""Seconds for a reboot to close the SSH connection."""
MARKER = "/run/kbpg-rebooting"
"""/run is empty after a boot."""
_REBOOT = """
type reboot >&2 && touch "$1" || exit
setsid sh -c "sleep 1; reboot" </dev/null >/dev/null 2>&1 &
"""
_BOOTED = '[ ! -e "$1" ] && docker version >/dev/null 2>&1'
_BOOT_JOBS = '[ ! -e "$1" ] && systemctl list-jobs --no-legend'
_NOT_RETURNED_HINT = "check its console, then run kbpg diagnose"


def next_host_to_reboot(runtime: Runtime, remaining: list[str]) -> str:
    """Return the host to reboot next: replicas, then the primary, then the proxies."""
    primary = find_primary(runtime)
    db = runtime.context.db_names
    return min(remaining, key=lambda name: (name not in db, name == primary))


def require_not_paused(runtime: Runtime) -> None:
    paused_nodes, _ = find_pause_mismatches(runtime, paused=False)
    if paused_nodes:
        raise Refused("Patroni is paused, and would not start PostgreSQL again", hint="kbpg resume")


def reboot(
    runtime: Runtime,
    links: ReconnectingHosts,
    locks: HostLocks,
    *,
    upgrade: bool,
    heed_stop: Callable[[], None] = lambda: None,
) -> None:
    """Reboot the host of `runtime` if the cluster is healthy, and wait until it is again. Raises `KbpgError`.

    `heed_stop` raises a `KbpgError` to cancel the reboot, or to end the wait for the host.
    """
    context, name = runtime.context, runtime.place
    if upgrade and not ((found := read_system_info(runtime)) and found.is_debian_based):
        raise Refused(f"{name} has no apt", hint="upgrade its packages yourself, and omit --upgrade-packages")
    require_not_paused(runtime)
    with locks.yielding():
        package_setup.require_finished_setup(runtime)
        _await_proxies(runtime)
    if name in context.proxy_names:
        require_proxy_returns(runtime, name)
    rollout = OneNodeAtATime(context)
    if name in context.db_names:
        rollout.before_change(runtime, Impact.RESTART)
    with locks.yielding():
        if name in context.db_names:
            rollout.after_change(runtime, Impact.RESTART)  # a former primary must have rejoined
        if upgrade:
            runtime.report(f"{name}: upgrading packages")
            system.update_reachable_package_lists(runtime)
            package_setup.install_upgrades(runtime)
        shutdown_seconds = _shorten_shutdown(runtime) if name in context.db_names else 0.0
    heed_stop()
    _reboot_after_transactions(runtime)
    with locks.yielding(rebooting=[name]) as heed_locks:
        returned = _await_return(runtime, links, shutdown_seconds + BOOT_TIMEOUT, [heed_stop, heed_locks])
    if name in context.proxy_names:
        PAUSE_STATE.remove(context, returned.host)  # the guard has stopped with the host
        _reconnect_pgbouncer_to_local_haproxy(returned)


def interruption_by_reboots(runtime: Runtime, names: Collection[str]) -> Interruption:
    proxies = Interruption.of_proxies(filter(runtime.context.inventory.is_proxy, names))
    return replace(proxies, primary=find_primary(runtime) in names)


def _reboot_after_transactions(runtime: Runtime) -> None:
    """Keep new work away from the host until it is down."""
    name = runtime.place
    with ExitStack() as stack:
        if name in runtime.context.db_names:
            stack.enter_context(draining_replica(runtime, name))
        if runtime.context.inventory.is_proxy(name) or not runtime.context.inventory.has_failover:
            interruption = interruption_by_reboots(runtime, [name])
            stack.enter_context(pause_proxy_clients(runtime, interruption, "a reboot"))
        clients = "; its clients must reconnect" if runtime.context.inventory.is_proxy(name) else ""
        runtime.report(f"{name}: rebooting{clients}")
        runtime.host.run(["sh", "-c", _REBOOT, "reboot", MARKER])
        Poll(SHUTDOWN_TIMEOUT, POLL_INTERVAL).until(runtime.host.connection_error)


def _await_return(
    runtime: Runtime,
    links: ReconnectingHosts,
    boot_seconds: float,
    interruptions: Sequence[Callable[[], None]],
) -> Runtime:
    """Return a runtime with the new connection. An interruption is a failure: the host may never return."""
    name = runtime.place

    def heed() -> None:
        try:
            for check in interruptions:
                check()
        except KbpgError as error:
            raise NotConverged(
                f"{name} has not returned from its reboot yet",
                detail=[error.message],
                hint=_NOT_RETURNED_HINT,
            ) from error

    _await_boot(links, name, boot_seconds, heed)
    returned = make_cluster_runtime(
        runtime.context, links.connected_hosts, runtime.controller, lambda _, text: runtime.report(text)
    ).for_place(name)
    waiting = replace(returned, heed=heed)
    OneNodeAtATime(runtime.context).after_change(waiting, Impact.RESTART)
    _await_proxies(waiting)
    return returned


def _shorten_shutdown(runtime: Runtime) -> float:
    """Return the seconds to allow for the last checkpoint. It cannot be watched, because Docker stops first."""
    began = time.monotonic()
    try_checkpoint(runtime, runtime.place)
    return WAIT_FACTOR * (time.monotonic() - began)


def _reconnect_pgbouncer_to_local_haproxy(runtime: Runtime) -> None:
    """Restart a PgBouncer that has started before its HAProxy, if it stays with the proxy that reboots next."""
    if await_local_routes(runtime, [runtime.place]):
        s04_pgbouncer.stop_after_transactions(runtime, Interruption(pgbouncers=frozenset({runtime.place})))
        runtime.host.run(["docker", "start", PGBOUNCER])
        _await_proxies(runtime)


def _await_boot(links: ReconnectingHosts, name: str, seconds: float, heed: Callable[[], None]) -> None:
    def run(script: str) -> Output | None:
        argv = ["sh", "-c", script, "booted", MARKER]
        with suppress(HostError):
            return links.call_on_host(name, lambda host: host.run(argv, timeout=10, check=False))
        return None

    def has_booted() -> bool:
        output = run(_BOOTED)
        return bool(output and output.ok)

    began = time.monotonic()
    if Poll(seconds - BOOT_STALL_TIMEOUT, 1.0, after_miss=heed).until(has_booted):
        return
    stall = StallTimer(BOOT_STALL_TIMEOUT)
    fewest_jobs = math.inf
    for _ in Poll(math.inf, 1.0, over=stall.expired, after_miss=heed):
        if has_booted():
            return
        if (jobs := run(_BOOT_JOBS)) and jobs.ok:
            fewest_jobs = min(fewest_jobs, len(jobs.stdout.splitlines()))  # a failing unit adds jobs again
            stall.observe(fewest_jobs)
    raise NotConverged(
        f"timed out after {time.monotonic() - began:.0f} s waiting for {name} to boot and start Docker",
        hint=_NOT_RETURNED_HINT,
    )


def _await_proxies(runtime: Runtime) -> None:
    for name in runtime.context.proxy_names:
        s03_haproxy.primary_route_probe(runtime.context, name).wait_for_condition(runtime.for_place(name))
        s04_pgbouncer.pgbouncer_query_probe(runtime.context, name).wait_for_condition(runtime.for_place(name))
