"""Containers: the desired specification, compared option by option with the output of `docker inspect`."""

import hashlib
import json
import re
import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from kbpg.common.errors import CommandFailed, HostError, NotConverged
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown, ShellFact
from kbpg.engine.model import (
    ABSENT,
    Absent,
    Change,
    Impact,
    Resource,
    Runtime,
    StartFailed,
    State,
    Undo,
    Want,
)
from kbpg.engine.transport.host import Output
from kbpg.inventory.document import format_exact_size
from kbpg.on_host.log_parsing.formats import lines_without_client_text
from kbpg.services.docker import LABEL_INPUTS, LABEL_SPEC, ContainersFact, is_container_running
from kbpg.services.docker_logs import logs_command
from kbpg.services.files import FileFact
from kbpg.services.layout import CONTAINER_UID, OWNER, host_paths
from kbpg.services.machine import UNLIMITED, System, SystemFact, read_system_info
from kbpg.services.saved_logs import remove_container_keeping_log
from kbpg.services.startup_log import startup_error
from kbpg.steps.resources.files import File


@dataclass(frozen=True)
class ContainerConfiguration:
    container: str
    marker: str
    digest: str

    def marker_content(self, container: str) -> bytes:
        return f"config={self.digest} container={container[:12]}\n".encode()


# --- Container logs ---
# PostgreSQL logs three or four lines per connection (`log_connections`, services/postgres.py). `kbpg logs` shows
# them, but they are left out of error details, where they would push the relevant lines out of a short tail.


CONNECTION_LOG_PATTERN = (
    "LOG: +((replication )?connection (received|authenticated|authorized)|disconnection): "
)
"""A pattern for both `grep -E` and Python. The messages are PostgreSQL's (backend_startup.c, auth.c, postinit.c,
postgres.c), which kbpg's servers log in English. Rejected connections do not match, so they are kept."""
LOG_SCAN_LINES = 2000
"""Log lines to read before filtering; enough even if most of the last ones are about connections."""
_CONNECTION_LOG_LINE = re.compile(CONNECTION_LOG_PATTERN)


def docker_logs_command(name: str, *options: str) -> list[str]:
    """Return the command that prints enough of the log for `filter_log_tail`."""
    return logs_command(name, "--tail", str(LOG_SCAN_LINES), *options)


def filter_log_tail(text: str, lines: int) -> list[str]:
    return [line for line in text.strip().split("\n") if line and not _CONNECTION_LOG_LINE.search(line)][
        -lines:
    ]


def log_tail_script(name: str, lines: int) -> str:
    """Return the shell equivalent of `filter_log_tail`; every line ends with a newline, including the last."""
    kept = f"LC_ALL=C grep -a -v -E {shlex.quote(CONNECTION_LOG_PATTERN)}"
    return f"{shlex.join(docker_logs_command(name))} 2>&1 | {kept} | tail -n {lines}"


# --- Restrictions and health checks (docs/containers.md) ---


NO_NEW_PRIVILEGES = "no-new-privileges"
NO_HEALTH_CHECK = "disabled"
PROXY_PIDS_LIMIT = 1024
"""Limit on processes and threads in a proxy's container. PgBouncer has one thread. HAProxy has one per core, at most
64 in one thread group (its manual, `nbthread`), and an old worker keeps its threads while it has connections. This
allows fourteen workers on such a host; `mworker-max-reloads` in haproxy.cfg allows thirteen."""
_ONE_OFF_RESTRICTIONS = (
    "--read-only", "--cap-drop", "ALL", "--security-opt", NO_NEW_PRIVILEGES,
    "--pids-limit", str(PROXY_PIDS_LIMIT), "--userns=host",
)  # fmt: skip
ONE_OFF_OPTIONS = ("--rm", "--network", "none", *_ONE_OFF_RESTRICTIONS)
"""`docker run` options for a container that runs one command, writes nothing and is removed. `--userns=host` matters
only on hosts with `userns-remap`, where the container could not otherwise read files owned by 999:999."""
CLIENT_ONE_OFF_OPTIONS = ("--rm", "--network", "host", *_ONE_OFF_RESTRICTIONS)
"""The same for a command that connects to the cluster."""
_NANOSECONDS_PER_SECOND = 1_000_000_000
"""Docker shows durations in nanoseconds."""


def userns_options(system: System | None) -> list[str]:
    """Return the option without which a host with `userns-remap` refuses host networking."""
    return ["--userns=host"] if system and system.has_userns_remap else []


@dataclass(frozen=True)
class DockerHealthCheck:
    """A Docker health check: `command` runs in the container's shell; times are in seconds.

    Docker only displays the result (`docker ps`); it neither restarts nor stops an unhealthy container. Each check
    starts a process that takes 50 to 100 ms of CPU time, so a 30 s interval costs at most 0.3 % of a core.
    """

    command: str
    interval: int = 30
    timeout: int = 5
    retries: int = 3
    start_period: int = 60

    def docker_run_options(self) -> list[str]:
        return [
            f"--health-cmd={self.command}",
            f"--health-interval={self.interval}s",
            f"--health-timeout={self.timeout}s",
            f"--health-retries={self.retries}",
            f"--health-start-period={self.start_period}s",
        ]

    def __str__(self) -> str:
        return (
            f"{self.command} (every {self.interval} s, timeout {self.timeout} s, {self.retries} retries, "
            f"start period {self.start_period} s)"
        )


def parse_health_check(config: Mapping[str, Any]) -> DockerHealthCheck | None:
    check = config.get("Healthcheck") or {}
    kind, *words = check.get("Test") or ["NONE"]
    if kind == "NONE":
        return None
    interval, timeout, start = (
        (check.get(name) or 0) // _NANOSECONDS_PER_SECOND for name in ("Interval", "Timeout", "StartPeriod")
    )
    return DockerHealthCheck(" ".join(words), interval, timeout, check.get("Retries") or 0, start)


def format_security_options(host: Mapping[str, Any]) -> str:
    """Return the sorted security options of `HostConfig`, without the SELinux labels that the host adds."""
    options = [str(option).replace("=", ":", 1) for option in host.get("SecurityOpt") or []]
    kept = [option.removesuffix(":true") for option in options if not option.startswith("label:")]
    return " ".join(sorted(kept))


def tmpfs_mount(path: str, megabytes: int, mode: str = "0700") -> str:
    """Return the `--tmpfs` value for a small in-memory file system at `path`, owned by the container user.

    Docker adds noexec, nosuid and nodev itself. The mount hides whatever the image has at `path`.
    """
    return f"{path}:uid={CONTAINER_UID},gid={CONTAINER_UID},mode={mode},size={megabytes}m"


def postgres_pids_limit(connections: int) -> int:
    """Return the limit on processes and threads in PostgreSQL's container for a given `max_connections`.

    It allows one process per connection plus 1024: a few dozen of PostgreSQL's own (one worker per core, WAL senders,
    autovacuum), about 670 Patroni threads (`thread_pool_size` in patroni.yml), and sessions inside the container.
    The sum is rounded up to a power of two, at least 4096, so that changing `max_connections` never recreates the
    container below 3072, and rarely above. At the limit, PostgreSQL rejects new connections and keeps running.
    """
    return max(4096, 1 << (connections + 1024 - 1).bit_length())


# --- Containers ---


LOG_LINES = 8
"""Lines of a container's log that are shown with an error."""
LOG_DRIVER = "json-file"
"""Explicit, because the host's default may be journald or syslog, which reject the size limits and fail the start."""
LOG_OPTIONS = {"max-size": "20m", "max-file": "5"}
"""At most 100 MB per container, so that logs never fill the disk."""


RSLAVE_SUFFIX = ",rslave"
"""Mount suffix that lets the container see file systems that the host mounts later."""
NO_INIT = "--init=false"
"""The service must be PID 1 and receive signals directly, whatever `init` is in daemon.json."""
MAX_OPEN_FILES = 1 << 20
"""Cap on the open file limit: some kernels allow a billion, and processes that allocate a table for all descriptors
then run out of memory."""


@dataclass(frozen=True)
class ContainerSpec:
    """How a container is started. Sizes are in bytes, `stop_timeout` is in seconds.

    `inputs`: the label of the image to run.
    `mounts`: "source:target:mode" bind mounts of directories. Never mount a single file: after an atomic rename the
    container would still see the old one.
    `tmpfs`: "path:options".
    `restart_for`: a digest of what the service reads only at startup; a change recreates the container.
    `user`: "uid:gid", or "" for the image's user.
    `pids_limit`: processes and threads; 0 for no limit.
    `memory`: 0 for no limit. It is changed in place (`MemoryLimit`), so `digest` and `expected_state` omit it.
    `open_files`: the limit that the service needs; 0 if any will do. A container starts with as many as its host
    allows, so a change does not recreate it.
    `cpu_shares`: relative CPU weight under contention; 0 for the 1024 that other containers have.

    docs/containers.md explains the restrictions, which are the defaults.
    """

    name: str
    image: str
    inputs: str
    command: tuple[str, ...]
    mounts: tuple[str, ...]
    stop_timeout: int
    shm_size: int = 64 << 20
    tmpfs: tuple[str, ...] = ()
    restart_for: str = ""
    user: str = OWNER
    pids_limit: int = PROXY_PIDS_LIMIT
    health: DockerHealthCheck | None = None
    memory: int = 0
    open_files: int = 0
    cpu_shares: int = 0
    cap_add: tuple[str, ...] = ()

    def docker_run_command(self, system: System | None = None) -> list[str]:
        """Return the `docker run` command for a host. No argument contains a secret.

        Host-dependent options are not part of `digest`: a container without them need not be recreated.
        """
        label = f"{LABEL_SPEC}={self.digest()}"
        start = ["docker", "run", "--detach", "--name", self.name, "--label", label, NO_INIT]
        # No swap: restarting a proxy is faster than letting it swap
        limit = [f"--memory={self.memory}", f"--memory-swap={self.memory}"] if self.memory else []
        if system and self.open_files:
            files = max(self.open_files, min(system.open_files, MAX_OPEN_FILES))
            limit.append(f"--ulimit=nofile={files}:{files}")
        options = self._docker_run_options()
        if system and system.private_root:
            options = [option.removesuffix(RSLAVE_SUFFIX) for option in options]
        return [*start, *userns_options(system), *options, *limit, self.image, *self.command]

    def _docker_run_options(self) -> list[str]:
        options = ["--restart", "unless-stopped", "--network", "host", "--security-opt", NO_NEW_PRIVILEGES]
        options += ["--stop-timeout", str(self.stop_timeout), "--shm-size", str(self.shm_size)]
        options += [
            f"--log-driver={LOG_DRIVER}",
            *(f"--log-opt={key}={value}" for key, value in LOG_OPTIONS.items()),
        ]
        options += [f"--tmpfs={path}" for path in self.tmpfs]
        return options + [f"--volume={mount}" for mount in self.mounts] + self._restriction_options()

    def _restriction_options(self) -> list[str]:
        """Return the options for restrictions and the health check; unset ones are omitted, also from `digest`."""
        options = [f"--user={self.user}"] if self.user else []
        # Services that run as 999:999 and listen above port 1023 need no capability
        options += ["--read-only", "--cap-drop=ALL"]
        options += [f"--cap-add={name}" for name in self.cap_add]
        options += [f"--pids-limit={self.pids_limit}"] if self.pids_limit else []
        options += [f"--cpu-shares={self.cpu_shares}"] if self.cpu_shares else []
        return options + (self.health.docker_run_options() if self.health else [])

    def digest(self) -> str:
        """Return a digest of the options. The image is compared separately, by its label.

        It is computed from the command line, so a newer kbpg with more options does not recreate containers that do
        not use them.
        """
        started_with = [*self._docker_run_options(), *self.command, self.restart_for]
        return hashlib.sha256(json.dumps(started_with).encode()).hexdigest()[:12]

    def expected_state(self) -> State:
        """Return what `parse_container_state` yields for a container that matches this specification."""
        return {
            "status": "running",
            "image": self.inputs[:12],
            "spec": self.digest(),
            "command": " ".join(self.command),
            "restart": "unless-stopped",
            "network": "host",
            "mounts": " ".join(sorted(self.mounts)),
            "tmpfs": " ".join(sorted(self.tmpfs)),
            "ulimits": "",
            "shm_size": self.shm_size,
            "stop_timeout": self.stop_timeout,
            "privileged": False,
            "user": self.user,
            "read_only": True,
            "cap_drop": "ALL",
            "cap_add": " ".join(sorted(self.cap_add)),
            "security_opt": NO_NEW_PRIVILEGES,
            "pids_limit": self.pids_limit,
            "health": str(self.health or NO_HEALTH_CHECK),
        }

    def actual_state(self, container: Mapping[str, Any]) -> State:
        """Return `parse_container_state(container)`, ignoring what Docker itself adds or omits.

        On a kernel without the pids cgroup, Docker drops the limit with a warning and shows none
        (verifyPlatformContainerResources in daemon/daemon_unix.go); recreating the container would not help. The
        ulimits shown are the container's own, merged with `default-ulimits` of the current daemon.json
        (mergeUlimits), so only a limit that is too low for the service counts as a difference.
        """
        shown = dict(parse_container_state(container))
        files = open_files_limit(container)
        shown["ulimits"] = "" if files is None or files >= self.open_files else f"nofile={files}"
        if shown["spec"] == self.digest():
            shown["pids_limit"] = shown["pids_limit"] or self.pids_limit
            without = " ".join(sorted(mount.removesuffix(RSLAVE_SUFFIX) for mount in self.mounts))
            if shown["mounts"] == without:  # Docker refuses it on a host with `private_root`
                shown["mounts"] = " ".join(sorted(self.mounts))
        return shown


def open_files_limit(container: Mapping[str, Any]) -> int | None:
    """Return the container's open file limit according to Docker; None if it reports no limit."""
    limits = {limit["Name"]: int(limit["Hard"]) for limit in container["HostConfig"].get("Ulimits") or []}
    files = limits.get("nofile", -1)
    return files if files >= 0 else None


def parse_container_state(container: Mapping[str, Any]) -> State:
    """Convert the output of `docker inspect` to the format of `ContainerSpec.expected_state`."""
    config, host = container["Config"], container["HostConfig"]
    labels = config.get("Labels") or {}
    return {
        "status": container["State"]["Status"],
        "image": labels.get(LABEL_INPUTS, "unknown")[:12],
        "spec": labels.get(LABEL_SPEC, "not started by kbpg"),
        "command": " ".join(config.get("Cmd") or []),
        "restart": host["RestartPolicy"]["Name"],
        "network": host["NetworkMode"],
        "mounts": " ".join(sorted(host.get("Binds") or [])),
        "tmpfs": " ".join(sorted(f"{path}:{how}" for path, how in (host.get("Tmpfs") or {}).items())),
        "ulimits": " ".join(f"{limit['Name']}={limit['Hard']}" for limit in host.get("Ulimits") or []),
        "shm_size": host["ShmSize"],
        "stop_timeout": config.get("StopTimeout") or 0,
        "privileged": host["Privileged"],
        "user": config.get("User") or "",
        "read_only": bool(host.get("ReadonlyRootfs")),
        "cap_drop": " ".join(sorted(host.get("CapDrop") or [])),
        "cap_add": " ".join(sorted(name.removeprefix("CAP_") for name in host.get("CapAdd") or [])),
        "security_opt": format_security_options(host),
        "pids_limit": max(host.get("PidsLimit") or 0, 0),
        "health": str(parse_health_check(config) or NO_HEALTH_CHECK),
    }


def run_command_from_inspect(container: Mapping[str, Any]) -> list[str]:
    """Return the `docker run` command that recreates one of kbpg's containers from its `docker inspect` output.

    The image is given by its digest, because its tag may have moved since.
    """
    config, host = container["Config"], container["HostConfig"]
    options = {
        "name": container["Name"].lstrip("/"),
        "label": f"{LABEL_SPEC}={(config.get('Labels') or {}).get(LABEL_SPEC, '')}",
        "restart": host["RestartPolicy"]["Name"],
        "network": host["NetworkMode"],
        "stop-timeout": config.get("StopTimeout") or 0,
        "shm-size": host["ShmSize"],
        "user": config.get("User") or "",
        "pids-limit": max(host.get("PidsLimit") or 0, 0),
        "cpu-shares": host.get("CpuShares") or 0,
        "memory": host.get("Memory") or 0,
        "memory-swap": host.get("MemorySwap") or 0,
        "log-driver": (host.get("LogConfig") or {}).get("Type") or LOG_DRIVER,
        "userns": host.get("UsernsMode") or "",
    }
    health = parse_health_check(config)
    repeated = {
        "security-opt": host.get("SecurityOpt"),
        "log-opt": [f"{k}={v}" for k, v in ((host.get("LogConfig") or {}).get("Config") or {}).items()],
        "tmpfs": [f"{path}:{how}" for path, how in (host.get("Tmpfs") or {}).items()],
        "volume": host.get("Binds"),
        "cap-drop": host.get("CapDrop"),
        "cap-add": host.get("CapAdd"),
        "ulimit": [f"{each['Name']}={each['Soft']}:{each['Hard']}" for each in host.get("Ulimits") or ()],
    }
    return [
        *("docker", "run", "--detach"),
        *([NO_INIT] if host.get("Init") is False else []),
        *(["--read-only"] if host.get("ReadonlyRootfs") else []),
        *(f"--{name}={value}" for name, value in options.items() if value),
        *(f"--{name}={value}" for name, values in repeated.items() for value in values or ()),
        *(health.docker_run_options() if health and config["Healthcheck"]["Test"][0] == "CMD-SHELL" else ()),
        container["Image"],
        *(config.get("Cmd") or ()),
    ]


def recreate_container(
    runtime: Runtime, name: str, argv: Sequence[str], marker: str, stop_timeout: int
) -> None:
    """Replace a container with an earlier one, from `run_command_from_inspect`."""
    with remove_container_keeping_log(runtime, name, stop_timeout):
        started = runtime.host.run(argv).stdout.strip()[:12]
    # The marker's digest is the old one again, but the container id is new
    runtime.host.run(["sed", "-i", f"s/container=.*/container={started}/", marker], check=False)


class Container(Resource):
    """A running container with these options. It is recreated on any difference other than its status."""

    loads = True

    def __init__(self, spec: ContainerSpec, fact: ContainersFact, config: ContainerConfiguration) -> None:
        self.id = f"container:{spec.name}"
        self.spec = spec
        self.config = config
        self._fact = fact
        self.facts = (fact,)
        self.marker = config.marker

    def want(self, facts: Facts) -> Want:
        return self.spec.expected_state()

    def have(self, facts: Facts) -> Want:
        """If Docker shows no open file limit, the container has the one that it inherited."""
        found = facts.get(self._fact).get(self.spec.name)
        if not found:
            return ABSENT
        shown = self.spec.actual_state(found)
        system = facts.get_or_none(SystemFact())
        if system and open_files_limit(found) is None and system.inherited_files < self.spec.open_files:
            return {**shown, "ulimits": f"nofile={system.inherited_files}"}
        return shown

    def impact(self, change: Change, facts: Facts) -> Impact:
        down = isinstance(change.have, Absent) or "status" in change.changed_keys()
        return Impact.NONE if down else Impact.RESTART

    def fix(self, runtime: Runtime, change: Change) -> None:
        host = runtime.host
        name = self.spec.name
        if change.affects_only("status"):
            verb = {"paused": "unpause", "restarting": "restart"}.get(str(change.found("status")), "start")
            host.run(["docker", verb, name], timeout=self.spec.stop_timeout + 60)
            if verb == "unpause":
                return  # it has not reread its configuration
            container = str(runtime.facts.get(self._fact)[name]["Id"])
        else:
            argv = self.spec.docker_run_command(read_system_info(runtime))
            if isinstance(change.have, Absent):
                container = host.run(argv).stdout.strip()
            else:
                with remove_container_keeping_log(runtime, name, self.spec.stop_timeout):
                    try:
                        container = host.run(argv).stdout.strip()
                    except CommandFailed as error:
                        raise StartFailed(
                            f"could not start the new container {name}", detail=error.detail
                        ) from error
        # It has just read its configuration files, which earlier resources have written
        host.write(self.config.marker, self.config.marker_content(container), owner="0:0", mode=0o600)

    def prepare_undo(self, runtime: Runtime, change: Change) -> Undo | None:
        """Return an action that recreates the container that is about to be replaced."""
        before = runtime.facts.get(self._fact).get(self.spec.name)
        if before is None or change.affects_only("status"):
            return None
        argv = run_command_from_inspect(before)
        return lambda runtime: recreate_container(runtime, self.spec.name, argv, self.config.marker, 0)

    def failure_details(self, runtime: Runtime) -> list[str]:
        return read_log_tail(runtime, self.spec.name)


class BackgroundContainer(Container):
    """A container that can be replaced without affecting clients."""

    def impact(self, change: Change, facts: Facts) -> Impact:
        return Impact.NONE


class RemovedContainers(Resource):
    """Removes these containers and their files if they were ever installed.

    `directories` are removed recursively, and `parent` too if that leaves it empty.
    """

    def __init__(
        self,
        context: Context,
        id_: str,
        names: Iterable[str],
        directories: Iterable[str],
        parent: str | None = None,
    ) -> None:
        self.id = id_
        self._markers = {name: FileFact(host_paths(context).loaded_config_marker(name)) for name in names}
        self._directories = tuple(directories)
        self._parent = parent
        self.facts = tuple(self._markers.values())

    def want(self, facts: Facts) -> Want:
        return ABSENT

    def have(self, facts: Facts) -> Want:
        found = [name for name, marker in self._markers.items() if facts.get(marker) is not None]
        return {"containers": " ".join(found)} if found else ABSENT

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Remove the markers last, so that the next run completes an interrupted removal."""
        for name in self._markers:
            runtime.host.run(["docker", "rm", "--force", "--volumes", name], check=False)
        runtime.host.run(["rm", "-rf", *self._directories])
        if self._parent:
            runtime.host.run(["rmdir", self._parent], check=False)
        runtime.host.run(["rm", "-f", *(marker.path for marker in self._markers.values())])


def read_log_tail(runtime: Runtime, name: str, host: str | None = None) -> list[str]:
    """Return a heading and the log tail of a container on `host` (default: this one), without connection messages."""
    where = runtime.hosts.get(host or runtime.place)
    if where is None:
        return []
    output = where.run(docker_logs_command(name), check=False)
    lines = filter_log_tail(output.stdout + output.stderr, LOG_LINES)
    fatal = startup_error(lines_without_client_text(output.stdout + output.stderr))
    if fatal and not any(fatal[0] in line for line in lines):  # Patroni logs a lot after each failed start
        lines = [*fatal, "…", *lines]
    return ["last lines of the container's log:", *(f"  {line}" for line in lines)] if lines else []


# --- Reloads ---
# A reload is a resource, not a trigger. After a successful reload, a marker file records the configuration's digest
# and the container that loaded it. `File` removes the marker before it changes the file, so an interrupted run
# leaves a difference that the next run fixes.


Reload = Callable[[Runtime], None]


def restart_container(spec: ContainerSpec, runtime: Runtime) -> None:
    """The reload of a service that reads its files only at startup."""
    seconds = spec.stop_timeout
    runtime.host.run(["docker", "restart", "--time", str(seconds), spec.name], timeout=seconds + 30)


class LoadedConfiguration(Resource):
    """The container has loaded the configuration on disk; `reload` makes it do so.

    No difference is reported while a file is out of date or the container is missing. Fixing the file creates the
    difference, which the next comparison finds; starting the container removes it.
    """

    loads = True

    def __init__(
        self,
        config: ContainerConfiguration,
        fact: ContainersFact,
        reload: Reload,
        files: Sequence[File] = (),
        again: Reload | None = None,
    ) -> None:
        """`reload` loads `files`; `again` loads the previous files during a rollback, if that works differently."""
        self.id = f"loaded:{config.container}"
        self.config = config
        self._containers = fact
        self._reload = reload
        self._files = tuple(files)
        self._marker = FileFact(config.marker)
        self._again = again or reload
        self.marker = config.marker
        self.facts = (fact, self._marker)

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        yield from ((place, fact) for fact in self.facts)
        for file in self._files:
            yield from file.required_facts(place, context)

    def _container_id(self, facts: Facts) -> str | None:
        container = facts.get(self._containers).get(self.config.container)
        return str(container["Id"])[:12] if container else None

    def want(self, facts: Facts) -> Want:
        return {"config": self.config.digest, "container": self._container_id(facts) or "none"}

    def have(self, facts: Facts) -> Want:
        """Return the digest and the container that the marker records."""
        if self._container_id(facts) is None or any(f.have(facts) != f.want(facts) for f in self._files):
            return self.want(facts)
        found = facts.get(self._marker)
        if found is None or found.text is None:
            return ABSENT
        words = dict(word.split("=", 1) for word in found.text.split() if "=" in word)
        return {"config": words.get("config", "?"), "container": words.get("container", "?")}

    def impact(self, change: Change, facts: Facts) -> Impact:
        return Impact.RELOAD

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Digests of files that contain passwords are not shown."""
        return ["the configuration on disk is not loaded"]

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Reload and write the marker, unless the container was just started in the same stage."""
        facts = runtime.refresh_facts({runtime.place: self.facts})
        if self.have(facts) == self.want(facts):
            return
        self._reload(runtime)
        running = self._container_id(facts) or ""
        runtime.host.write(self.config.marker, self.config.marker_content(running), owner="0:0", mode=0o600)

    def may_have_unloaded_files(self, facts: Facts) -> bool:
        return facts.get_or_none(self._marker) is None

    def load_certificate(self, runtime: Runtime, *, is_stale: bool) -> None:
        """Reload a running container if its marker is behind, or if it `is_stale`: it presents an old certificate.

        While another file is out of date, the marker is left as it is.
        """
        facts = runtime.facts
        if not is_container_running(facts.get_or_none(self._containers), self.config.container):
            return
        with suppress(NotKnown):  # another file could not be compared
            change = Change(self.have(facts), self.want(facts))
            if change.have != change.want:
                self.fix(runtime, change)
                return
        if is_stale:
            self._reload(runtime)

    def prepare_undo(self, runtime: Runtime, change: Change) -> Undo | None:
        return self._again


class LoadedBeforeReplacement(LoadedConfiguration):
    """Reloads a container that is about to be replaced, because other nodes need the new configuration before that.

    `answers` shows whether the service can reload now. If it cannot, or if the container is not being replaced, no
    difference is reported: `LoadedConfiguration` follows the container anyway.
    """

    def __init__(self, loaded: LoadedConfiguration, container: Container, answers: Fact[object]) -> None:
        super().__init__(loaded.config, loaded._containers, loaded._reload, loaded._files, loaded._again)
        self.id = f"loaded ahead:{self.config.container}"
        self._container = container
        self._answers = answers
        self.facts = (*self.facts, answers)

    def have(self, facts: Facts) -> Want:
        stays = self._container.have(facts) == self._container.want(facts)
        if stays or facts.get_or_none(self._answers) is None:
            return self.want(facts)
        return super().have(facts)


# --- Memory limits ---
# Docker changes them in place (`docker update`) without affecting clients, so they never recreate a container.


NO_LIMIT = "none"
_UNITS = {"B": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "TiB": 1 << 40}
"""The units of `docker stats` (BytesSize in docker/go-units)."""


def format_memory_limit(memory: int, swap: int) -> str:
    """Format `Memory` and `MemorySwap` of `HostConfig`, both in bytes; the second includes the first.

    On a kernel without swap accounting Docker shows -1 for `MemorySwap` (verifyPlatformContainerResources in
    daemon/daemon_unix.go). No update would change that, so it counts as no swap.
    """
    if not 0 < memory < UNLIMITED:
        return NO_LIMIT
    return (
        format_exact_size(memory)
        if swap in (memory, -1)
        else f"{format_exact_size(memory)}, with swap {format_exact_size(swap)}"
    )


@dataclass(frozen=True)
class MemoryCgroupFact(ShellFact[bool]):
    """Whether the kernel enforces memory limits; if not, Docker drops them with a warning.

    Docker's pkg/sysinfo reads the same file (cgroup2_linux.go) or checks the same mount (sysinfo_linux.go).
    """

    # Uses shell builtins only
    script = (
        "cd /sys/fs/cgroup 2>/dev/null || exit 0; if [ -r cgroup.controllers ]; then "
        'read -r found <cgroup.controllers; case " $found " in *" memory "*) echo yes;; esac; '
        "elif [ -d memory ]; then echo yes; fi"
    )

    def parse(self, output: Output) -> bool:
        return output.stdout.strip() == "yes"


class MemoryLimit(Resource):
    """A container has the memory limit of its specification, and no swap.

    No difference is reported if the kernel does not enforce limits, or if the container is missing or about to be
    replaced, since it then starts with its limit.
    """

    def __init__(self, spec: ContainerSpec, containers: ContainersFact) -> None:
        self.id = f"memory:{spec.name}"
        self._spec = spec
        self._containers = containers
        self._kept = MemoryCgroupFact()
        self.facts = (containers, self._kept)

    def want(self, facts: Facts) -> Want:
        return {"limit": format_memory_limit(self._spec.memory, self._spec.memory)}

    def have(self, facts: Facts) -> Want:
        found = facts.get(self._containers).get(self._spec.name)
        if not found or not facts.get(self._kept) or not self._matches_spec(found):
            return self.want(facts)
        return {
            "limit": format_memory_limit(
                found["HostConfig"]["Memory"], found["HostConfig"].get("MemorySwap") or 0
            )
        }

    def _matches_spec(self, container: Mapping[str, Any]) -> bool:
        labels = container["Config"].get("Labels") or {}
        return bool(labels.get(LABEL_SPEC) == self._spec.digest())

    def plan_notes(self, facts: Facts) -> list[str]:
        if not self._spec.memory or facts.get(self._kept):
            return []
        return ["`memory_limit` has no effect: this host's kernel has no memory cgroup"]

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Set the limit unless the container just started with it. Raises `NotConverged` if it uses more."""
        facts = runtime.refresh_facts({runtime.place: self.facts})
        if self.have(facts) == self.want(facts):
            return
        name, desired = self._spec.name, self._spec.memory
        found = facts.get(self._containers)[name]
        if (
            desired
            and found["State"]["Status"] == "running"
            and not 0 < found["HostConfig"]["Memory"] <= desired
        ):
            self._require_usage_below_limit(runtime)
        # To Docker, 0 means "unchanged" (UpdateContainer in container/container_unix.go), so "no limit" is a value
        # that no host reaches. Set both at once: Docker rejects either if it conflicts with the other's old value.
        limit, swap = (desired, desired) if desired else (UNLIMITED, 2 * UNLIMITED)
        runtime.host.run(["docker", "update", f"--memory={limit}", f"--memory-swap={swap}", name])

    def _require_usage_below_limit(self, runtime: Runtime) -> None:
        """Raise `NotConverged` if the container uses more than the new limit: the kernel would kill it."""
        name = self._spec.name
        # Excludes caches, which the kernel reclaims by itself
        shown = runtime.host.run(["docker", "stats", "--no-stream", "--format", "{{.MemUsage}}", name]).stdout
        used = re.match(r"([0-9.]+)([KMGT]?i?B) /", shown)
        if used is None:
            raise HostError(
                runtime.place, f"could not read the memory usage of {name} from Docker: {shown.strip()}"
            )
        if float(used[1]) * _UNITS[used[2]] > self._spec.memory:
            raise NotConverged(
                f"{name} uses {used[1]} {used[2]} of memory, more than the new limit of "
                f"{format_exact_size(self._spec.memory)}: the kernel would kill it",
                hint=f"raise {name}.memory_limit, or wait for connections to close; after a reload, old connections "
                "can last up to haproxy.drain_timeout",
            )
