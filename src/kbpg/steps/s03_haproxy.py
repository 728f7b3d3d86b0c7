"""Step 03: HAProxy on each proxy, with port 5432 to the primary and 5433 to the replicas."""

import math
import time
from collections.abc import Iterator
from functools import partial

from kbpg.cluster import pooler_reconnect
from kbpg.cluster.client_pause import pause_proxy_clients
from kbpg.cluster.pooler_route import await_local_routes
from kbpg.common.errors import HostError, LockLost
from kbpg.common.local import load_host_script
from kbpg.common.wait import Poll
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import (
    Change,
    Impact,
    Interruption,
    Resource,
    Runtime,
    Stage,
    StartFailed,
    State,
)
from kbpg.engine.transport.trust import TlsState
from kbpg.inventory.hosts import Host
from kbpg.inventory.rules.proxy_limits import haproxy_memory_limit
from kbpg.inventory.types import LOOPBACK
from kbpg.services import pgbouncer
from kbpg.services.docker import PROXY_CONTAINERS, is_container_running
from kbpg.services.haproxy import ROUTING_MAP, CheckedFact, routing_map_entry
from kbpg.services.layout import HAPROXY, PGBOUNCER, host_paths
from kbpg.services.scripts import SUPERVISOR
from kbpg.services.sql_facts import RowsFact
from kbpg.services.templates import render
from kbpg.steps.images import haproxy_image, proxy_images
from kbpg.steps.node import ConfigDirectory
from kbpg.steps.resources.certificate_names import HAPROXY_CONFIG_MODE
from kbpg.steps.resources.connection_budget import DirectLimit
from kbpg.steps.resources.container import (
    ONE_OFF_OPTIONS,
    Container,
    ContainerSpec,
    DockerHealthCheck,
    LoadedConfiguration,
    MemoryLimit,
    read_log_tail,
    tmpfs_mount,
)
from kbpg.steps.resources.image import Images
from kbpg.steps.resources.probe import Probe
from kbpg.steps.resources.rolling import OneProxyAtATime
from kbpg.steps.stage_list import on_controller, per_host, probes, stage_list

HEALTH_CHECKS_DONE = CheckedFact()
ROUTE_DEADLINE = 30.0
"""Seconds for HAProxy to find the primary. It needs two successful health checks, about a second."""
PAUSED_CHECK_TIMEOUT = 5.0
"""Seconds that PgBouncer clients wait at most for a new HAProxy to find the primary."""
RELOAD_DEADLINE = 20.0
"""Seconds for a newly started HAProxy to accept commands."""
STOP_TIMEOUT = 10
"""Seconds; HAProxy closes its connections immediately on SIGTERM."""
HEALTH = DockerHealthCheck(
    'echo "show info" | socat -t 2 - UNIX-CONNECT:/run/haproxy/admin.sock | grep -q "^Name: HAProxy"'
)
"""Checks that the running worker responds on its socket, not that it has found a primary."""
CONFIGURATION = "/etc/haproxy/haproxy.cfg"
"""The path in the container."""
SCRIPTS = (
    "await_leader.lua",
    "cancel.lua",
    "close_sessions.lua",
    "direct.lua",
    "nodes.lua",
    "pooler.lua",
    "session_loss.lua",
)
"""Loaded from the same directory as the configuration."""
RELOAD_SCRIPT = load_host_script("reload-haproxy.sh")


@stage_list
def stages(context: Context) -> Iterator[Stage]:
    names = context.proxy_names
    rollout = OneProxyAtATime(partial(primary_route_probe, context))
    yield Stage("images", on_controller(Images("proxies", proxy_images(context), names)))
    yield Stage("nodes", per_host(context, context.inventory.proxies, _haproxy_resources), rollout)
    yield Stage("routes", probes(context, names, primary_route_probe))


def _haproxy_resources(context: Context, host: Host) -> list[Resource]:
    paths = host_paths(context)
    text = render(
        "haproxy/haproxy.cfg.j2",
        inventory=context.inventory,
        host=host,
        tls=context.tls,
        routing_map=ROUTING_MAP if context.sibling else "",
    ).encode()
    scripts = {name: render(f"haproxy/{name}").encode() for name in SCRIPTS}
    directory = ConfigDirectory(
        context, host, HAPROXY, paths.haproxy_dir, Impact.RELOAD, mode=HAPROXY_CONFIG_MODE, bundle=True
    )
    files = [
        *directory.tls_files(),
        *(directory.file(name, script) for name, script in (scripts | _routing_map(context)).items()),
        directory.file(SUPERVISOR.name, SUPERVISOR.content),
        DirectLimit(context),
        directory.file("haproxy.cfg", text, check=partial(_validate_config, context)),
    ]
    config = directory.configuration(text, *scripts.values())
    spec = _container_spec(context)
    container = HaproxyContainer(spec, PROXY_CONTAINERS, config)
    limit = MemoryLimit(spec, PROXY_CONTAINERS)
    loaded = LoadedConfiguration(config, PROXY_CONTAINERS, partial(reload_haproxy_config, context), files)
    return [*files, container, limit, loaded]


def _routing_map(context: Context) -> dict[str, bytes]:
    """A cutover changes the map without a reload, so it is not part of the configuration's digest."""
    return {ROUTING_MAP: f"{routing_map_entry(context.serving_major)}\n".encode()} if context.sibling else {}


class HaproxyContainer(Container):
    """HAProxy's container. The PgBouncers that use it are paused while it is replaced.

    Otherwise their clients would get errors.
    """

    def interruption(self, change: Change, facts: Facts) -> Interruption:
        is_running = self.impact(change, facts) >= Impact.RESTART
        return Interruption(haproxies=frozenset({facts.here})) if is_running else Interruption()

    def fix(self, runtime: Runtime, change: Change) -> None:
        if not (interruption := self.interruption(change, runtime.facts)):
            super().fix(runtime, change)
            return
        others = [name for name in runtime.context.proxy_names if name != runtime.place]
        dependents = await_local_routes(runtime, others)
        with pause_proxy_clients(runtime, interruption, "a restart of HAProxy", dependents):
            super().fix(runtime, change)
            runtime.wait_for(HEALTH_CHECKS_DONE, runtime.place, PAUSED_CHECK_TIMEOUT)


def _container_spec(context: Context) -> ContainerSpec:
    image = haproxy_image(context)
    supervisor = ("bash", f"/etc/haproxy/{SUPERVISOR.name}")
    liveness_check = ("UNIX-CONNECT:/run/haproxy/admin.sock", r"show version\n")
    haproxy = ("haproxy", "-W", "-db", "-S", "/run/haproxy/master.sock,mode,600", "-f", CONFIGURATION)
    return ContainerSpec(
        name=HAPROXY,
        image=image.name,
        inputs=image.inputs,
        command=(*supervisor, *liveness_check, *haproxy),
        mounts=(f"{host_paths(context).haproxy_dir}:/etc/haproxy:ro",),
        stop_timeout=STOP_TIMEOUT,
        restart_for=SUPERVISOR.revision,
        tmpfs=(tmpfs_mount("/run/haproxy", 4),),  # its sockets, and the server states during a reload
        health=HEALTH,
        memory=haproxy_memory_limit(context.inventory),
        open_files=required_open_files(context.inventory.haproxy.max_connections),
    )


def required_open_files(connections: int) -> int:
    """Return how many open files HAProxy needs: two per connection, plus a margin (measured: 20,034 for 10,000).

    The container gets the host's maximum, and HAProxy raises its own limit up to that, so a change of
    `max_connections` needs only a reload.
    """
    return 2 * connections + 200


def _validate_config(context: Context, runtime: Runtime, content: bytes) -> None:
    """Validate a new configuration with `haproxy -c` before the running HAProxy sees it.

    The check runs in the existing container if that is up to date, which saves 0.3 s, or else in a temporary
    container without a network. Raises `StartFailed` with HAProxy's output.
    """
    image = haproxy_image(context)
    running = runtime.facts.get(PROXY_CONTAINERS).get(HAPROXY)
    spec = _container_spec(context)
    is_up_to_date = running is not None and spec.actual_state(running) == spec.expected_state()
    files = f"--volume={host_paths(context).haproxy_dir}:/etc/haproxy:ro"
    temporary = ["docker", "run", "--interactive", *ONE_OFF_OPTIONS, files, image.name]
    argv = ["docker", "exec", "--interactive", HAPROXY] if is_up_to_date else temporary
    output = runtime.host.run([*argv, "haproxy", "-c", "-f", "/dev/stdin"], stdin=content, check=False)
    if not output.ok:
        lines = (output.stdout + output.stderr).strip().splitlines()[-8:]
        raise StartFailed("HAProxy rejected the new configuration", detail=lines)


def _reload_command(tls: TlsState, *, force: bool) -> list[str]:
    """With `force`, the reload does not wait for a primary that is up in the new TLS mode."""
    if tls.between:
        mode = "duplicate"
    elif force:
        mode = "now"
    else:
        mode = "when-ready"
    return ["docker", "exec", HAPROXY, "sh", "-c", RELOAD_SCRIPT, "sh", "/run/haproxy", CONFIGURATION, mode]


def reload_haproxy_config(context: Context, runtime: Runtime) -> None:
    """Reload without dropping connections, then make the PgBouncers reconnect.

    The old worker keeps its connections but stops checking servers (haproxy issue 3330), so PgBouncer connections
    must not stay on it. That applies to the local PgBouncer, and to any that came here while its HAProxy was down.
    Raises `StartFailed` if HAProxy keeps its old worker.
    Raises `HostError` if the local PgBouncer fails to reconnect: once the marker is written, nothing would move
    its connections. A failure on another proxy is only reported, since a proxy does not depend on the others.
    """
    start_new_worker(context, runtime)
    for name in context.proxy_names:
        if name in runtime.hosts and is_container_running(
            runtime.facts.get_or_none(PROXY_CONTAINERS, name), PGBOUNCER
        ):
            _reconnect_pgbouncer(context, runtime, name)


def start_new_worker(context: Context, runtime: Runtime) -> None:
    """Have HAProxy load its files. The old worker keeps its connections. Raises `StartFailed`."""
    deadline = time.monotonic() + RELOAD_DEADLINE
    for _ in Poll(math.inf, 0.2):
        late = time.monotonic() > deadline
        output = runtime.host.run(_reload_command(context.tls, force=late), check=False, timeout=30.0)
        if "Success=1" in output.stdout:
            break
        if late or "Success=0" in output.stdout:
            lines = (output.stdout + output.stderr).strip().splitlines()[-8:]
            raise StartFailed("could not reload HAProxy", detail=[*lines, *read_log_tail(runtime, HAPROXY)])


def _reconnect_pgbouncer(context: Context, runtime: Runtime, name: str) -> None:
    """Reconnect the PgBouncer on `name` if it uses this site's HAProxy. For errors, see `reload_haproxy_config`."""
    is_local = name == runtime.place
    try:
        pooler_reconnect.reconnect_servers(
            context, runtime.hosts[name], through=LOOPBACK if is_local else runtime.host.address
        )
    except HostError as error:
        if pgbouncer.has_invalid_certificate(error):
            return
        if is_local or isinstance(error, LockLost):
            raise
        runtime.report(
            f"{error.message}; its connections through {runtime.place} remain on the old HAProxy worker"
        )


class _PrimaryRouteProbe(Probe):
    """Waits for HAProxy's first health checks, so that the probe does not reach the primary merely by chance."""

    def wait_for_condition(self, runtime: Runtime) -> None:
        ((proxy, _),) = self._sources
        runtime.wait_for(HEALTH_CHECKS_DONE, proxy, ROUTE_DEADLINE)
        super().wait_for_condition(runtime)


def primary_route_probe(context: Context, proxy: str) -> Probe:
    user = context.credentials.superuser
    port = context.inventory.ports.primary
    login = context.make_login(user, "superuser_password", "postgres", port)
    fact = RowsFact(login, "route", "select not pg_is_in_recovery()", live=True)

    def read_state(facts: Facts) -> State:
        return {"writable": bool(facts.get(fact, proxy)[0][0])}

    name = f"port {login.port} routes to the primary"
    evidence = partial(read_log_tail, name=HAPROXY)
    return _PrimaryRouteProbe(
        name,
        {"writable": True},
        read_state,
        [(proxy, fact)],
        deadline=ROUTE_DEADLINE,
        evidence_of=evidence,
        follows_container=HAPROXY,
    )
