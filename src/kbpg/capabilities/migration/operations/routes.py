"""Route the proxies, a standby site's too, to one of the two clusters of an upgrade."""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

from kbpg.capabilities.migration.operations.sides import Sides, await_primary
from kbpg.cluster.switchover import ProxyWriteProbe
from kbpg.common.errors import HostError, NotConverged
from kbpg.common.local import detached_script, load_host_script
from kbpg.common.parallel import parallel_map
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import BackgroundProcess
from kbpg.services.haproxy import ROUTING_MAP, routing_map_entry
from kbpg.services.layout import HAPROXY, OWNER, host_paths
from kbpg.steps.resources.certificate_names import HAPROXY_CONFIG_MODE

WRITE_TIMEOUT = 30.0
_SWITCH_ROUTES = load_host_script("switch-routes.sh")


def _map_command(major: int) -> str:
    return f"set map /etc/haproxy/{ROUTING_MAP} {routing_map_entry(major)}"


def _route_commands(sides: Sides, major: int, primary: str, proxy: str) -> str:
    """Return the commands that make this proxy route to the cluster without waiting for health checks."""
    others = [host.name for host in sides.inventory.db if host.name not in sides.state.side(major).hosts]
    other_replicas = others
    if sides.standby and not sides.inventory.is_proxy(proxy):
        other_replicas = sides.standby.runtime.context.db_names if major == sides.state.new.major else []
    servers = [*(f"primary/{name}" for name in others), *(f"replicas/{name}" for name in other_replicas)]
    commands = [_map_command(major)]
    for server in servers:
        commands += [f"set server {server} health down", f"shutdown sessions server {server}"]
    if primary:
        commands.append(f"set server primary/{primary} health up")
    return ";".join(commands)


def _map_path(runtime: Runtime) -> str:
    return f"{host_paths(runtime.context).haproxy_dir}/{ROUTING_MAP}"


def _connected_proxies(runtime: Runtime) -> list[str]:
    return [name for name in runtime.context.proxy_names if name in runtime.hosts]


def route_to(sides: Sides, major: int, primary: str = "") -> None:
    """Route every reachable proxy to the cluster of this version. Raises `HostError` only if that works on none."""
    _route(sides.with_all_proxies(major), major, partial(_route_commands, sides, major, primary))


def route_to_own_version(runtime: Runtime) -> None:
    """Like `route_to`, when the other version is lost. The health checks find the primary."""
    major = runtime.context.inventory.versions.postgresql
    _route(runtime, major, lambda proxy: _map_command(major))


def _route(runtime: Runtime, major: int, commands_for: Callable[[str], str]) -> None:
    entry = f"{routing_map_entry(major)}\n".encode()
    script = 'echo "$0" | socat -t 2 - /run/haproxy/admin.sock'

    def route(name: str) -> HostError | None:
        commands = commands_for(name)
        try:
            runtime.hosts[name].write(_map_path(runtime), entry, owner=OWNER, mode=HAPROXY_CONFIG_MODE)
            runtime.hosts[name].run(["docker", "exec", HAPROXY, "sh", "-c", script, commands])
        except HostError as error:
            runtime.report(f"{error.message}; once it is back, run kbpg step 03")
            return error
        return None

    errors = parallel_map(route, _connected_proxies(runtime))
    if errors and all(errors):
        raise next(filter(None, errors))


@contextmanager
def armed_routes(sides: Sides, major: int, primary: str) -> Iterator[list[BackgroundProcess]]:
    """Yield a process on each reachable proxy that routes it to this cluster when it is sent a line."""
    runtime = sides.with_all_proxies(major)
    entry = routing_map_entry(major)
    with ExitStack() as stack:
        armed = []
        for name in _connected_proxies(runtime):
            commands = _route_commands(sides, major, primary, name)
            argv = detached_script(_SWITCH_ROUTES, "kbpg-routes", _map_path(runtime), entry, commands)
            armed.append(
                runtime.hosts[name].start_background(
                    argv, shown="prepare the routes", marker="kbpg-routes:", timeout=10.0, guarded=True
                )
            )
            stack.callback(armed[-1].release)
        yield armed


def require_writes_through_proxies(runtime: Runtime) -> None:
    primary = await_primary(runtime)
    probe = ProxyWriteProbe(runtime, primary, lambda name: None)
    if failing := probe.wait_for_writes(_connected_proxies(runtime), time.monotonic() + WRITE_TIMEOUT):
        detail = [f"{name}: {probe.describe_failure(name)}" for name in failing]
        raise NotConverged(
            "writes do not reach the cluster that serves clients", detail=detail, hint="kbpg diagnose"
        )
