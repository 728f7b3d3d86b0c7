"""Prometheus and Alertmanager on the proxy that `monitoring.server` names.

Neither has a password, and both tell everything about the cluster: they listen on that host's loopback address alone.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from kbpg.engine.context import Context
from kbpg.engine.facts import CallFact, Fact, Facts, NotKnown
from kbpg.engine.model import (
    CONTROLLER,
    Change,
    Impact,
    Placed,
    Resource,
    Site,
    Stage,
    State,
)
from kbpg.errors import NotConverged
from kbpg.hosts.host import Reader
from kbpg.inventory.model import Host
from kbpg.inventory.monitoring import DAY
from kbpg.inventory.types import LOOPBACK
from kbpg.monitoring.services import alertmanager, prometheus
from kbpg.resources.container import (
    ALL,
    SMALL,
    THROW_AWAY,
    BackgroundContainer,
    Configuration,
    ContainerSpec,
    Loaded,
    MemoryLimit,
    RemovedContainers,
    log_lines,
)
from kbpg.resources.files import Directory, File
from kbpg.resources.image import Images
from kbpg.resources.probe import Probe
from kbpg.services.docker import PROMETHEUS_CONTAINERS
from kbpg.services.files import combined
from kbpg.services.layout import ALERTMANAGER, OWNER, PROMETHEUS, layout
from kbpg.steps.images import prometheus_image

STOP_TIMEOUT = 30
"""Seconds for Prometheus to write what it has in memory; what it does not write it reads again at its start."""
GIVES_WAY = 64
"""Shares of busy processors, of which HAProxy's container has 1024."""
ANSWER_DEADLINE = 120.0
"""Seconds until both answer: Prometheus first reads again what it had in memory, up to three hours of metrics."""
MB = 1 << 20
DAILY = 50
"""MB of disk for the metrics of one host and day. On the lab a host gave 58 samples a second; at the two bytes that
Prometheus's manual reckons for one that is 10 MB."""
AT_LEAST = 1000
"""MB of disk in any case: Prometheus counts what it writes ahead, which is there for some hours."""
HUP = 'kill -HUP "$(docker inspect --format "{{.State.Pid}}" "$1")"'
"""From outside, as the image has no shell; and not by `docker kill`, see `signalled` in services/docker.py."""


@dataclass(frozen=True)
class Program:
    """One of the two: its container, how it is started, its files, and how each is checked by its own tool.

    `checks` are command lines that read the file with this name from standard input.
    """

    container: str
    command: tuple[str, ...]
    port: int
    memory: int
    files: Mapping[str, bytes]
    checks: Mapping[str, tuple[str, ...]]
    secret: bool = False


CONFIGURATION, DATA = "/etc/kbpg", "/data"
"""Where a container has its files and what it keeps."""


def server(context: Context) -> Sequence[Stage]:
    """Return the stages of the server; on proxies that are not it, what an earlier inventory had is removed."""
    host = context.inventory.monitoring_host
    others = [each.name for each in context.inventory.proxies if each != host]
    former = [Stage("former Prometheus", tuple(Placed(name, Removed(context)) for name in others))]
    if host is None:
        return former
    image = Images("Prometheus", [prometheus_image(context)], [host.name])
    programs = _prometheus(context), _alertmanager(context)
    resources: list[Resource] = [Directory(layout(context).monitoring)]
    resources += [each for program in programs for each in _resources(context, program)]
    return (
        *(former if others else ()),
        Stage("Prometheus's image", (Placed(CONTROLLER, image),)),
        Stage("Prometheus", tuple(Placed(host.name, each) for each in resources)),
        Stage("Prometheus answers", tuple(Placed(host.name, _ready(host, each)) for each in programs)),
    )


def _prometheus(context: Context) -> Program:
    inventory = context.inventory
    assert inventory.monitoring is not None  # noqa: S101 (there is no server without it)
    port, keep = inventory.ports.prometheus, inventory.monitoring.keep
    size = AT_LEAST + DAILY * len(inventory.hosts) * keep // DAY
    return Program(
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
        prometheus.files(context, alertmanager=f"{LOOPBACK}:{inventory.ports.alertmanager}"),
        {
            prometheus.RULES: ("promtool", "check", "rules", "/dev/stdin"),
            prometheus.CONFIGURATION: ("promtool", "check", "config", "--syntax-only", "/dev/stdin"),
        },
    )


def _alertmanager(context: Context) -> Program:
    port = context.inventory.ports.alertmanager
    return Program(
        ALERTMANAGER,
        (
            "prometheus-alertmanager",
            f"--config.file={CONFIGURATION}/{alertmanager.CONFIGURATION}",
            f"--storage.path={DATA}",
            f"--web.listen-address={LOOPBACK}:{port}",
            f"--web.external-url=http://localhost:{port}/",
            "--cluster.listen-address=",  # there is no second one
        ),
        port,
        256 * MB,
        {alertmanager.CONFIGURATION: alertmanager.configuration(context)},
        {alertmanager.CONFIGURATION: ("amtool", "check-config", "/dev/stdin")},
        secret=True,
    )


class _Read(Loaded):
    """What a program has read, which no client of the cluster notices either."""

    def impact(self, change: Change, facts: Facts) -> Impact:
        """Return NONE."""
        return Impact.NONE


def _resources(context: Context, program: Program) -> list[Resource]:
    paths, image = layout(context), prometheus_image(context)
    directory, marker = paths.monitoring_of(program.container), paths.marker(program.container)
    files = [
        File(
            f"{directory}/etc/{name}",
            content,
            owner=OWNER,
            mode=0o600,
            secret=program.secret,
            check=_check(image.name, program.checks[name]) if name in program.checks else None,
            marker=marker,
        )
        for name, content in program.files.items()
    ]
    config = Configuration(program.container, marker, combined(program.files.values()))
    spec = ContainerSpec(
        name=program.container,
        image=image.name,
        inputs=image.inputs,
        command=program.command,
        mounts=(f"{directory}/etc:{CONFIGURATION}:ro", f"{directory}/data:{DATA}:rw"),
        stop_timeout=STOP_TIMEOUT,
        user=OWNER,
        read_only=True,
        cap_drop=ALL,
        pids_limit=SMALL,
        memory=program.memory,
        cpu_shares=GIVES_WAY,
    )
    return [
        *(
            Directory(path, owner=OWNER, mode=0o700)
            for path in (directory, f"{directory}/etc", f"{directory}/data")
        ),
        *files,
        BackgroundContainer(spec, PROMETHEUS_CONTAINERS, config),
        MemoryLimit(spec, PROMETHEUS_CONTAINERS),
        _Read(config, PROMETHEUS_CONTAINERS, partial(_reload, program.container), files),
    ]


def _check(image: str, command: tuple[str, ...]) -> Callable[[Site, bytes], None]:
    """Return what lets a program's own tool read a new file before the program sees it."""

    def check(site: Site, content: bytes) -> None:
        argv = ["docker", "run", "--interactive", *THROW_AWAY, image, *command]
        output = site.host.run(argv, stdin=content, check=False)
        if output.ok:
            return
        said = [line.strip() for line in (output.stdout + output.stderr).splitlines() if line.strip()]
        if command[0] == "amtool":
            raise NotConverged(
                "Alertmanager would not load the receivers; what it had before stays",
                detail=alertmanager.without_secrets(said, content),
                hint="correct the file that monitoring.receivers of the inventory names",
            )
        raise NotConverged("Prometheus would not load this file; what it had before stays", detail=said[-8:])

    return check


def _reload(container: str, site: Site) -> None:
    """Let a program read its files; it goes on meanwhile."""
    site.host.run(["sh", "-c", HUP, "sh", container])


@dataclass(frozen=True)
class ReadyFact(CallFact[bool]):
    """Whether the program at this port of the host's loopback address does its work."""

    port: int
    live = True

    def ask(self, reader: Reader) -> bool:
        """Ask. Raises `NotKnown`, `OSError` and `HostError`."""
        with reader.dial(self.port, address=LOOPBACK) as stream:
            stream.sendall(b"GET /-/ready HTTP/1.0\r\n\r\n")
            answer = stream.recv(64).split()
        if answer[1:2] != [b"200"]:
            raise NotKnown(f"port {self.port} is not ready")
        return True


def _ready(host: Host, program: Program) -> Probe:
    title, fact = f"{program.container} is ready", ReadyFact(program.port)
    return answers(host, program.container, title, "ready", fact, ANSWER_DEADLINE)


def answers(host: Host, container: str, title: str, word: str, fact: Fact[bool], deadline: float) -> Probe:
    """Return the wait until `fact`, which `word` stands for, is true; the container's log tells why it is not."""

    def see(facts: Facts) -> State:
        return {word: facts.get(fact, host.name)}

    evidence = partial(log_lines, name=container)
    return Probe(title, {word: True}, see, [(host.name, fact)], deadline=deadline, evidence_of=evidence)


class Removed(RemovedContainers):
    """Neither program is on this host, nor what it has kept, once there were some."""

    def __init__(self, context: Context) -> None:
        paths, names = layout(context), PROMETHEUS_CONTAINERS.names
        markers = {name: paths.marker(name) for name in names}
        super().__init__(f"container:{PROMETHEUS}", markers, map(paths.monitoring_of, names))

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return what goes, as it does not come back."""
        return ["remove, with the metrics that it has kept"]
