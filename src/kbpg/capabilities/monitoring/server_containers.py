"""Prometheus and Alertmanager on the proxy that `monitoring.server` names.

Neither has authentication, and both expose everything about the cluster, so they listen only on the loopback address.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial

from kbpg.capabilities.monitoring import alertmanager, heartbeat, prometheus
from kbpg.common.errors import NotConverged
from kbpg.common.units import DAY, MB
from kbpg.engine.context import Context
from kbpg.engine.facts import CallFact, Fact, Facts, NotKnown
from kbpg.engine.model import (
    Change,
    Impact,
    Resource,
    Runtime,
    Stage,
    State,
    on_each,
)
from kbpg.engine.transport.host import Reader
from kbpg.inventory.hosts import Host
from kbpg.inventory.types import LOOPBACK
from kbpg.services.cpu_shares import BACKGROUND_CPU_SHARES
from kbpg.services.docker import PROMETHEUS_CONTAINERS
from kbpg.services.files import combined_digest
from kbpg.services.layout import ALERTMANAGER, OWNER, PROMETHEUS, host_paths
from kbpg.steps.images import prometheus_image
from kbpg.steps.node import ConfigDirectory
from kbpg.steps.resources.container import (
    ONE_OFF_OPTIONS,
    BackgroundContainer,
    ContainerConfiguration,
    ContainerSpec,
    LoadedConfiguration,
    MemoryLimit,
    RemovedContainers,
    read_log_tail,
)
from kbpg.steps.resources.files import Directory
from kbpg.steps.resources.identity import RemovedFile
from kbpg.steps.resources.image import Images
from kbpg.steps.resources.probe import Probe
from kbpg.steps.stage_list import on_controller, on_host

STOP_TIMEOUT = 30
"""Seconds for Prometheus to flush its in-memory data; it replays anything unflushed at its next start."""
READY_DEADLINE = 120.0
"""Seconds for both to become ready. Prometheus first replays its WAL, up to three hours of metrics."""
DISK_MB_PER_HOST_DAY = 50
"""MB of disk per host and day. A lab host produces 58 samples per second, which is 10 MB at the two bytes per sample
that Prometheus's manual estimates."""
BASE_DISK_MB = 1000
"""MB of disk regardless of retention: Prometheus's size limit includes its WAL, which covers several hours."""
HUP = 'kill -HUP "$(docker inspect --format "{{.State.Pid}}" "$1")"'
"""Sent from the host, because the image has no shell. For why not `docker kill`, see services/docker.py."""


@dataclass(frozen=True)
class MonitoringService:
    """Prometheus or Alertmanager: its container, command line and files.

    `checks` has, by file name, the command that validates the file from standard input.
    """

    container: str
    command: tuple[str, ...]
    port: int
    memory: int
    files: Mapping[str, bytes]
    checks: Mapping[str, tuple[str, ...]]
    secret: bool = False


CONFIGURATION, DATA = "/etc/kbpg", "/data"
"""The configuration and data directories in the containers."""


def monitoring_server_stages(context: Context) -> Iterator[Stage]:
    """Yield the stages that install the monitoring server, and remove it from the other proxies."""
    host = context.inventory.monitoring_host
    others = [each.name for each in context.inventory.proxies if each != host]
    if others or host is None:
        yield Stage("remove unused Prometheus", on_each(others, MonitoringServerRemoved(context)))
    if host is None:
        return
    image = Images("Prometheus", [prometheus_image(context)], [host.name])
    programs = _prometheus_service(context), _alertmanager_service(context)
    resources: list[Resource] = [Directory(host_paths(context).monitoring_dir)]
    resources += [each for program in programs for each in _service_resources(context, host, program)]
    if not any(heartbeat.URL_FILE in program.files for program in programs):
        directory = host_paths(context).monitoring_service_dir(ALERTMANAGER)
        resources.append(RemovedFile(f"{directory}/etc/{heartbeat.URL_FILE}"))
    yield Stage("Prometheus image", on_controller(image))
    yield Stage("Prometheus", on_host(host.name, *resources))
    yield Stage(
        "wait for Prometheus", on_host(host.name, *(_readiness_probe(host, each) for each in programs))
    )


def _prometheus_service(context: Context) -> MonitoringService:
    inventory = context.inventory
    assert inventory.monitoring is not None  # noqa: S101 (there is no server without it)
    port = inventory.ports.prometheus
    keep = inventory.monitoring.keep
    size = BASE_DISK_MB + DISK_MB_PER_HOST_DAY * len(inventory.hosts) * keep // DAY
    return MonitoringService(
        PROMETHEUS,
        (
            "prometheus",
            f"--config.file={CONFIGURATION}/{prometheus.CONFIGURATION}",
            f"--storage.tsdb.path={DATA}",
            f"--storage.tsdb.retention.time={keep}s",
            f"--storage.tsdb.retention.size={size}MB",
            f"--web.listen-address={LOOPBACK}:{port}",
            f"--web.external-url=http://localhost:{port}/",
        ),
        port,
        1024 * MB,
        prometheus.render_prometheus_files(
            context, alertmanager=f"{LOOPBACK}:{inventory.ports.alertmanager}"
        ),
        {
            prometheus.RULES: ("promtool", "check", "rules", "/dev/stdin"),
            prometheus.CONFIGURATION: ("promtool", "check", "config", "--syntax-only", "/dev/stdin"),
        },
    )


def _alertmanager_service(context: Context) -> MonitoringService:
    port = context.inventory.ports.alertmanager
    monitoring = context.inventory.monitoring
    files = {alertmanager.CONFIGURATION: alertmanager.render_alertmanager_config(context)}
    options = [alertmanager.LOG_DELIVERIES]
    if monitoring and monitoring.heartbeat:
        files[heartbeat.URL_FILE] = heartbeat.read_url(context.inventory.resolve_path(monitoring.heartbeat))
        options.append("--enable-feature=receiver-name-in-metrics")
    return MonitoringService(
        ALERTMANAGER,
        (
            "prometheus-alertmanager",
            f"--config.file={CONFIGURATION}/{alertmanager.CONFIGURATION}",
            f"--storage.path={DATA}",
            f"--web.listen-address={LOOPBACK}:{port}",
            f"--web.external-url=http://localhost:{port}/",
            "--cluster.listen-address=",  # there is no second one
            *options,
        ),
        port,
        256 * MB,
        files,
        {alertmanager.CONFIGURATION: ("amtool", "check-config", "/dev/stdin")},
        secret=True,
    )


class _BackgroundReload(LoadedConfiguration):
    def impact(self, change: Change, facts: Facts) -> Impact:
        return Impact.NONE


def _service_resources(context: Context, host: Host, program: MonitoringService) -> list[Resource]:
    image = prometheus_image(context)
    directory = host_paths(context).monitoring_service_dir(program.container)
    settings = ConfigDirectory(context, host, program.container, f"{directory}/etc")
    files = [
        settings.file(
            name,
            content,
            secret=program.secret,
            check=_config_validator(image.name, program.checks[name]) if name in program.checks else None,
        )
        for name, content in program.files.items()
    ]
    digest = combined_digest(program.files.values())
    config = ContainerConfiguration(program.container, settings.marker, digest)
    spec = ContainerSpec(
        name=program.container,
        image=image.name,
        inputs=image.inputs,
        command=program.command,
        mounts=(f"{settings.path}:{CONFIGURATION}:ro", f"{directory}/data:{DATA}:rw"),
        stop_timeout=STOP_TIMEOUT,
        memory=program.memory,
        cpu_shares=BACKGROUND_CPU_SHARES,
    )
    return [
        *(
            Directory(path, owner=OWNER, mode=0o700)
            for path in (directory, settings.path, f"{directory}/data")
        ),
        *files,
        BackgroundContainer(spec, PROMETHEUS_CONTAINERS, config),
        MemoryLimit(spec, PROMETHEUS_CONTAINERS),
        _BackgroundReload(config, PROMETHEUS_CONTAINERS, partial(_reload_service, program.container), files),
    ]


def _config_validator(image: str, command: tuple[str, ...]) -> Callable[[Runtime, bytes], None]:
    def validate(runtime: Runtime, content: bytes) -> None:
        argv = ["docker", "run", "--interactive", *ONE_OFF_OPTIONS, image, *command]
        output = runtime.host.run(argv, stdin=content, check=False)
        if output.ok:
            return
        lines = [line.strip() for line in (output.stdout + output.stderr).splitlines() if line.strip()]
        if command[0] == "amtool":
            raise NotConverged(
                "Alertmanager rejected the receivers; its previous configuration remains in effect",
                detail=alertmanager.mask_secrets(lines, content),
                hint="correct the file named by monitoring.receivers in the inventory",
            )
        raise NotConverged(
            "Prometheus rejected this file; its previous configuration remains in effect", detail=lines[-8:]
        )

    return validate


def _reload_service(container: str, runtime: Runtime) -> None:
    runtime.host.run(["sh", "-c", HUP, "sh", container])


@dataclass(frozen=True)
class ReadyFact(CallFact[bool]):
    port: int
    live = True

    def fetch(self, reader: Reader) -> bool:
        with reader.open_tcp(self.port, address=LOOPBACK) as stream:
            stream.sendall(b"GET /-/ready HTTP/1.0\r\n\r\n")
            answer = stream.recv(64).split()
        if answer[1:2] != [b"200"]:
            raise NotKnown(f"port {self.port} is not ready")
        return True


def _readiness_probe(host: Host, program: MonitoringService) -> Probe:
    title = f"{program.container} is ready"
    fact = ReadyFact(program.port)
    return container_probe(host, program.container, title, "ready", fact, READY_DEADLINE)


def container_probe(
    host: Host, container: str, title: str, word: str, fact: Fact[bool], deadline: float
) -> Probe:
    """Return the probe that `fact`, shown as `word`, becomes true. On failure it shows the container's log."""

    def read_state(facts: Facts) -> State:
        return {word: facts.get(fact, host.name)}

    evidence = partial(read_log_tail, name=container)
    return Probe(
        title, {word: True}, read_state, [(host.name, fact)], deadline=deadline, evidence_of=evidence
    )


class MonitoringServerRemoved(RemovedContainers):
    def __init__(self, context: Context) -> None:
        paths = host_paths(context)
        names = PROMETHEUS_CONTAINERS.names
        super().__init__(context, f"container:{PROMETHEUS}", names, map(paths.monitoring_service_dir, names))

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Mention the metrics, because they cannot be recovered."""
        return ["remove, including its stored metrics"]
