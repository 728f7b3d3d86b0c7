"""Containers: what must run, compared with what `docker inspect` shows, option by option."""

from __future__ import annotations

import hashlib
import json
import re
import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, ShellFact
from kbpg.engine.model import ABSENT, Absent, Change, Impact, Resource, Site, State, Undo, Want
from kbpg.errors import HostError, NotConverged
from kbpg.hosts.host import Output
from kbpg.inventory.document import human_size
from kbpg.resources.files import File
from kbpg.services.docker import LABEL_INPUTS, LABEL_SPEC, ContainersFact
from kbpg.services.files import FileFact
from kbpg.services.layout import USER
from kbpg.services.machine import UNLIMITED, System, SystemFact, system_of
from kbpg.services.saved_logs import taken_away

# --- What a container reads when it starts and at every reload, and the marker that says which one it did read ---


@dataclass(frozen=True)
class Configuration:
    """What a container reads at a reload: its name, the marker's path, and the digest of all its files."""

    container: str
    marker: str
    digest: str

    def text(self, container: str) -> bytes:
        """Return the marker's content once the container with this id has loaded the configuration."""
        return f"config={self.digest} container={container[:12]}\n".encode()


# --- The end of a container's log, as evidence: without the lines that only say who came and went ---
# PostgreSQL writes three or four lines for each connection (`log_connections`, services/postgres.py). They are worth
# keeping, and `kbpg logs` shows them, but they tell nothing about a fault, and would push out of a short tail what
# does.


CONNECTIONS = "LOG: +((replication )?connection (received|authenticated|authorized)|disconnection): "
"""A pattern for `grep -E` and for Python alike; the texts are PostgreSQL's (backend_startup.c, auth.c, postinit.c,
postgres.c), whose servers speak English. A connection that is refused says so otherwise, and stays."""
READ_LINES = 2000
"""Lines that are looked through for those that stay: whole ones, however few of the last say anything."""
_CONNECTION = re.compile(CONNECTIONS)


def read_command(name: str) -> list[str]:
    """Return the command that prints enough of the log for `last_lines`."""
    return ["docker", "logs", "--tail", str(READ_LINES), name]


def last_lines(text: str, lines: int) -> list[str]:
    """Return the last lines of `text` that are no connection's, `lines` at most."""
    return [line for line in text.strip().splitlines() if not _CONNECTION.search(line)][-lines:]


def script(name: str, lines: int) -> str:
    """Return a fragment of shell that prints the same; each line gets an end, the last one too."""
    kept = f"LC_ALL=C grep -a -v -E {shlex.quote(CONNECTIONS)}"
    return f"{shlex.join(read_command(name))} 2>&1 | {kept} | tail -n {lines}"


# --- What a container is kept from doing, and how Docker sees that its program answers. See docs/containers.md ---


NO_NEW_PRIVILEGES = "no-new-privileges"
NO_HEALTH = "not looked at"
"""What is shown of a container whose health nobody asks for."""
ALL = ("ALL",)
"""Every capability: programs that run as 999:999 and listen above port 1023 use none."""
SMALL = 1024
"""Processes and threads of a proxy's container. PgBouncer has one thread. HAProxy has one for each core, 64 at most
in one thread group (its manual, `nbthread`), and an old worker keeps its own while it has connections, until
`haproxy.drain_timeout` after the reload: room for fourteen such workers on such a host."""
THROW_AWAY = (
    "--rm", "--network", "none", "--read-only", "--cap-drop", "ALL", "--security-opt", NO_NEW_PRIVILEGES,
    "--pids-limit", str(SMALL), "--userns=host",
)  # fmt: skip
"""Options of `docker run` for a container that answers one question, writes nothing and is gone. The last is nothing
but the default, except on hosts with `userns-remap`, where it would not read the files of 999:999 without it."""
THROW_AWAY_WITH_NETWORK = tuple("host" if word == "none" else word for word in THROW_AWAY)
"""The same for one that has to ask another host."""
_SECOND = 1_000_000_000
"""Docker shows durations in nanoseconds."""


def host_users(system: System | None) -> list[str]:
    """Return the option that hosts with `userns-remap` need, where no container gets their network otherwise."""
    return ["--userns=host"] if system and system.remapped else []


@dataclass(frozen=True)
class Health:
    """How Docker asks whether the program answers: `command` for the container's shell, times in seconds.

    Docker only shows the answer (`docker ps`); it neither restarts nor stops a container for it. Each question
    starts a process in the container, 50 to 100 ms of one core, so that 30 s cost 0.3 % of one at most.
    """

    command: str
    interval: int = 30
    timeout: int = 5
    retries: int = 3
    start_period: int = 60

    def options(self) -> list[str]:
        """Return the options of `docker run`."""
        return [
            f"--health-cmd={self.command}",
            f"--health-interval={self.interval}s",
            f"--health-timeout={self.timeout}s",
            f"--health-retries={self.retries}",
            f"--health-start-period={self.start_period}s",
        ]

    def text(self) -> str:
        """Return it on one line, as `health_of` does."""
        return _text(self.command, self.interval, self.timeout, self.retries, self.start_period)


def health_options(config: Mapping[str, Any]) -> list[str]:
    """Return the options of `docker run` for how a container's health is asked for, from `Config` of its inspect."""
    check = config.get("Healthcheck") or {}
    kind, *words = check.get("Test") or ["NONE"]
    if kind != "CMD-SHELL":
        return []
    times = [(check.get(name) or 0) // _SECOND for name in ("Interval", "Timeout", "StartPeriod")]
    return Health(" ".join(words), times[0], times[1], check.get("Retries") or 0, times[2]).options()


def health_of(config: Mapping[str, Any]) -> str:
    """Return how a container's health is asked for, from `Config` of `docker inspect`, as `Health.text` does."""
    check = config.get("Healthcheck") or {}
    kind, *words = check.get("Test") or ["NONE"]
    if kind == "NONE":
        return NO_HEALTH
    times = [(check.get(name) or 0) // _SECOND for name in ("Interval", "Timeout", "StartPeriod")]
    return _text(" ".join(words), times[0], times[1], check.get("Retries") or 0, times[2])


def _text(command: str, interval: int, timeout: int, retries: int, start: int) -> str:
    return f"{command} (every {interval} s, {timeout} s each, {retries} times, after {start} s)"


def security_of(host: Mapping[str, Any]) -> str:
    """Return the security options of `HostConfig`, sorted; those of SELinux, which the host adds itself, not."""
    options = [str(option).replace("=", ":", 1) for option in host.get("SecurityOpt") or []]
    kept = [option.removesuffix(":true") for option in options if not option.startswith("label:")]
    return " ".join(sorted(kept))


def memory(path: str, megabytes: int, mode: str = "0700") -> str:
    """Return the mount of a small file system in memory at `path`, owned by the containers' user, for `--tmpfs`.

    Docker adds noexec, nosuid and nodev by itself. What an image has at `path` is not seen.
    """
    return f"{path}:uid={USER},gid={USER},mode={mode},size={megabytes}m"


def pids_limit(connections: int) -> int:
    """Return how many processes and threads PostgreSQL's container may have, for its `max_connections`.

    One process for each connection, and 1024 for all else: at most a few dozen of PostgreSQL's own (workers one for
    each core, WAL senders, autovacuum), about 670 threads of Patroni (`thread_pool_size` in patroni.yml), sessions
    inside the container. It is the power of two above that, 4096 at least: a change of `max_connections` below 3072
    leaves the container alone, and above that few do not. Where it is reached PostgreSQL refuses a connection and
    goes on.
    """
    return max(4096, 1 << (connections + 1024 - 1).bit_length())


# --- Containers: how they are started, compared with how they run ---


LOG_LINES = 8
"""Lines of a container's log that go with an error."""
LOG_DRIVER = "json-file"
"""Named, because a host may have another default: journald and syslog refuse the limits, and so the container."""
LOG_OPTIONS = {"max-size": "20m", "max-file": "5"}
"""A container's log never fills the disk: 100 MB at most."""


FOLLOWS = ",rslave"
"""Ends a mount in which the container sees what the host mounts later."""
NO_INIT = "--init=false"
"""The program itself is the container's first process, where signals go, whatever daemon.json has for `init`."""
ENOUGH_FILES = 1 << 20
"""The limit of open files where the host can give more: some kernels allow a billion, for which programs that make a
table of all files have no memory."""


@dataclass(frozen=True)
class ContainerSpec:
    """How a container is started. Sizes in bytes, `stop_timeout` in seconds.

    `inputs` is the label of the image it must run; `mounts` are "source:target:mode" binds of directories
    (never of single files: an atomic rename would leave the container with the old one), `tmpfs` are
    "path:options". `restart_for` digests what the program reads only when it starts, so that a change of it
    recreates the container. `user` is "uid:gid", "" for the image's; `pids_limit` counts processes and threads, 0
    for no limit. `memory` is in bytes, 0 for no limit; it is changed in place (`MemoryLimit`), so it is no part of
    `digest` and `state`. `open_files` is what the program needs to open, 0 where any limit will do: a container is
    started with as many as its host can give, so that a change is no reason to replace it. `cpu_shares` is its part
    of processors that are all busy, of which other containers have 1024; 0 for the same. What the others since `user`
    are for: docs/containers.md.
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
    user: str = ""
    read_only: bool = False
    cap_drop: tuple[str, ...] = ()
    pids_limit: int = 0
    health: Health | None = None
    memory: int = 0
    open_files: int = 0
    cpu_shares: int = 0

    def argv(self, system: System | None = None) -> list[str]:
        """Return the command that starts it on such a host. There is no secret among its arguments.

        What depends on the host is no part of `digest`: a container that runs without it is as good.
        """
        label = f"{LABEL_SPEC}={self.digest()}"
        start = ["docker", "run", "--detach", "--name", self.name, "--label", label, NO_INIT]
        # No swap beside it: a proxy that swaps is slower than one that Docker starts again
        limit = [f"--memory={self.memory}", f"--memory-swap={self.memory}"] if self.memory else []
        if system and self.open_files:
            files = max(self.open_files, min(system.open_files, ENOUGH_FILES))
            limit.append(f"--ulimit=nofile={files}:{files}")
        options = self._options()
        if system and system.private_root:
            options = [option.removesuffix(FOLLOWS) for option in options]
        return [*start, *host_users(system), *options, *limit, self.image, *self.command]

    def _options(self) -> list[str]:
        options = ["--restart", "unless-stopped", "--network", "host", "--security-opt", NO_NEW_PRIVILEGES]
        options += ["--stop-timeout", str(self.stop_timeout), "--shm-size", str(self.shm_size)]
        options += [
            f"--log-driver={LOG_DRIVER}",
            *(f"--log-opt={key}={value}" for key, value in LOG_OPTIONS.items()),
        ]
        options += [f"--tmpfs={path}" for path in self.tmpfs]
        return options + [f"--volume={mount}" for mount in self.mounts] + self._privileges()

    def _privileges(self) -> list[str]:
        """Return what the program may not do; nothing for what is not asked for, as in `digest`."""
        options = [f"--user={self.user}"] if self.user else []
        options += ["--read-only"] if self.read_only else []
        options += [f"--cap-drop={name}" for name in self.cap_drop]
        options += [f"--pids-limit={self.pids_limit}"] if self.pids_limit else []
        options += [f"--cpu-shares={self.cpu_shares}"] if self.cpu_shares else []
        return options + (self.health.options() if self.health else [])

    def digest(self) -> str:
        """Return what identifies the options; the image is compared by its own label.

        It is made of the command line, so a kbpg that knows more options leaves containers alone that do
        not use them.
        """
        started_with = [*self._options(), *self.command, self.restart_for]
        return hashlib.sha256(json.dumps(started_with).encode()).hexdigest()[:12]

    def state(self) -> State:
        """Return what `state_of` shows of a container that runs as it should."""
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
            "read_only": self.read_only,
            "cap_drop": " ".join(sorted(self.cap_drop)),
            "cap_add": "",
            "security_opt": NO_NEW_PRIVILEGES,
            "pids_limit": self.pids_limit,
            "health": self.health.text() if self.health else NO_HEALTH,
        }

    def found(self, container: Mapping[str, Any]) -> State:
        """Return `state_of` a container that is to be this one, without what Docker adds or leaves out by itself.

        A kernel without the cgroup for processes makes Docker drop the limit with a warning and show none
        (verifyPlatformContainerResources in daemon/daemon_unix.go): no restart would change that. The ulimits that
        it shows are the container's own and, for all others, the `default-ulimits` of today's daemon.json
        (mergeUlimits): only one that is too low for the program is a difference.
        """
        shown = dict(state_of(container))
        files = files_of(container)
        shown["ulimits"] = "" if files is None or files >= self.open_files else f"nofile={files}"
        if shown["spec"] == self.digest():
            shown["pids_limit"] = shown["pids_limit"] or self.pids_limit
            without = " ".join(sorted(mount.removesuffix(FOLLOWS) for mount in self.mounts))
            if shown["mounts"] == without:  # Docker refuses it on a host with `private_root`
                shown["mounts"] = " ".join(sorted(self.mounts))
        return shown


def files_of(container: Mapping[str, Any]) -> int | None:
    """Return how many files a container may open by Docker's own word; None where it is not said to be limited."""
    limits = {limit["Name"]: int(limit["Hard"]) for limit in container["HostConfig"].get("Ulimits") or []}
    files = limits.get("nofile", -1)
    return files if files >= 0 else None


def state_of(container: Mapping[str, Any]) -> State:
    """Return what a container is, from `docker inspect`, in the words of `ContainerSpec.state`."""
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
        "cap_add": " ".join(sorted(host.get("CapAdd") or [])),
        "security_opt": security_of(host),
        "pids_limit": max(host.get("PidsLimit") or 0, 0),
        "health": health_of(config),
    }


def argv_of(container: Mapping[str, Any]) -> list[str]:
    """Return the command that starts a container like this one, which kbpg had started, from `docker inspect`.

    The image is named by its digest: its tag may mean another one by now.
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
    repeated = {
        "security-opt": host.get("SecurityOpt"),
        "log-opt": [f"{k}={v}" for k, v in ((host.get("LogConfig") or {}).get("Config") or {}).items()],
        "tmpfs": [f"{path}:{how}" for path, how in (host.get("Tmpfs") or {}).items()],
        "volume": host.get("Binds"),
        "cap-drop": host.get("CapDrop"),
        "ulimit": [f"{each['Name']}={each['Soft']}:{each['Hard']}" for each in host.get("Ulimits") or ()],
    }
    return [
        *("docker", "run", "--detach"),
        *([NO_INIT] if host.get("Init") is False else []),
        *(["--read-only"] if host.get("ReadonlyRootfs") else []),
        *(f"--{name}={value}" for name, value in options.items() if value),
        *(f"--{name}={value}" for name, values in repeated.items() for value in values or ()),
        *health_options(config),
        container["Image"],
        *(config.get("Cmd") or ()),
    ]


class Container(Resource):
    """A container that runs with these options; any difference but being stopped recreates it."""

    loads = True

    def __init__(self, spec: ContainerSpec, fact: ContainersFact, config: Configuration) -> None:
        self.id = f"container:{spec.name}"
        self.spec, self.config = spec, config
        self._fact = fact
        self.facts = (fact,)
        self.marker = config.marker

    def want(self, facts: Facts) -> Want:
        """Return the options and that it runs."""
        return self.spec.state()

    def have(self, facts: Facts) -> Want:
        """Return what Docker shows; a limit of open files that it does not show is the one it inherited."""
        found = facts.get(self._fact).get(self.spec.name)
        if not found:
            return ABSENT
        shown, system = self.spec.found(found), facts.known(SystemFact())
        if system and files_of(found) is None and system.inherited_files < self.spec.open_files:
            return {**shown, "ulimits": f"nofile={system.inherited_files}"}
        return shown

    def impact(self, change: Change, facts: Facts) -> Impact:
        """Return whether something that runs is restarted."""
        down = isinstance(change.have, Absent) or "status" in change.names()
        return Impact.NONE if down else Impact.RESTART

    def fix(self, site: Site, change: Change) -> None:
        """Start, or replace, the container."""
        host, name = site.host, self.spec.name
        if change.only("status"):
            verb = {"paused": "unpause", "restarting": "restart"}.get(_status(change), "start")
            host.run(["docker", verb, name], timeout=self.spec.stop_timeout + 60)
            if verb == "unpause":
                return  # it goes on with what it has read
            container = str(site.facts.get(self._fact)[name]["Id"])
        else:
            argv = self.spec.argv(system_of(site))
            if isinstance(change.have, Absent):
                container = host.run(argv).stdout.strip()
            else:
                with taken_away(site, name, self.spec.stop_timeout):
                    container = host.run(argv).stdout.strip()
        # It has just read its files, which the resources before this one have put in place
        host.write(self.config.marker, self.config.text(container), owner="0:0", mode=0o600)

    def undo(self, site: Site, change: Change) -> Undo | None:
        """Return the start of a container like the one that is replaced."""
        before = site.facts.get(self._fact).get(self.spec.name)
        if before is None or change.only("status"):
            return None
        argv = argv_of(before)

        def start_former(site: Site) -> None:
            with taken_away(site, self.spec.name, 0):
                started = site.host.run(argv).stdout.strip()[:12]
            # What the file says of its configuration is as before; it was another container that had loaded it
            name = ["sed", "-i", f"s/container=.*/container={started}/", self.config.marker]
            site.host.run(name, check=False)

        return start_former

    def evidence(self, site: Site) -> list[str]:
        """Return the last lines of the container's log."""
        return log_lines(site, self.spec.name)


class BackgroundContainer(Container):
    """A container whose replacement no client of the cluster notices."""

    def impact(self, change: Change, facts: Facts) -> Impact:
        """Return NONE."""
        return Impact.NONE


class RemovedContainers(Resource):
    """None of these containers is on the host, nor its files, once there were some.

    `markers` are the paths of their markers by the containers' names. Of `directories` nothing stays, and `parent`
    goes too if that leaves it empty.
    """

    def __init__(
        self, id_: str, markers: Mapping[str, str], directories: Iterable[str], parent: str | None = None
    ) -> None:
        self.id = id_
        self._markers = {name: FileFact(path) for name, path in markers.items()}
        self._directories, self._parent = tuple(directories), parent
        self.facts = tuple(self._markers.values())

    def want(self, facts: Facts) -> Want:
        """Return that there are none."""
        return ABSENT

    def have(self, facts: Facts) -> Want:
        """Return those that a marker tells of."""
        found = [name for name, marker in self._markers.items() if facts.get(marker) is not None]
        return {"containers": " ".join(found)} if found else ABSENT

    def fix(self, site: Site, change: Change) -> None:
        """Remove them. The markers go last: a run that dies before goes on."""
        for name in self._markers:
            site.host.run(["docker", "rm", "--force", "--volumes", name], check=False)
        site.host.run(["rm", "-rf", *self._directories])
        if self._parent:
            site.host.run(["rmdir", self._parent], check=False)
        site.host.run(["rm", "-f", *(marker.path for marker in self._markers.values())])


def _status(change: Change) -> str:
    return str(change.have["status"]) if isinstance(change.have, Mapping) else ""


def log_lines(site: Site, name: str, host: str | None = None) -> list[str]:
    """Return the last lines of a container's log on `host` (default: here), under a heading, but connections'."""
    where = site.hosts.get(host or site.place)
    if where is None:
        return []
    output = where.run(read_command(name), check=False)
    lines = last_lines(output.stdout + output.stderr, LOG_LINES)
    return ["last lines of the container's log:", *(f"  {line}" for line in lines)] if lines else []


# --- That a running program has loaded the configuration on disk: a reload is a resource, not a trigger ---
# After a successful reload a marker is written that names the configuration's digest and the container that
# loaded it. `File` removes the marker before it changes the file, so a run that dies in between leaves a
# difference that the next run mends.


Reload = Callable[[Site], None]


class Loaded(Resource):
    """The container runs with the configuration on disk; `reload` makes it so.

    While a file is not yet as wanted, or the container is missing, nothing is said here: mending those makes
    the difference (or, by starting the container, removes it), and the next comparison finds it.
    """

    loads = True

    def __init__(
        self,
        config: Configuration,
        fact: ContainersFact,
        reload: Reload,
        files: Sequence[File] = (),
        again: Reload | None = None,
    ) -> None:
        """Take how the program loads `files`; `again`, where that differs, how it loads those of before."""
        self.id = f"loaded:{config.container}"
        self.config, self._containers, self._reload, self._files = config, fact, reload, tuple(files)
        self._marker, self._again = FileFact(config.marker), again or reload
        self.marker = config.marker
        self.facts = (fact, self._marker)

    def asks(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        """Ask for the container, the marker, and the files."""
        yield from ((place, fact) for fact in self.facts)
        for file in self._files:
            yield from file.asks(place, context)

    def _running(self, facts: Facts) -> str | None:
        container = facts.get(self._containers).get(self.config.container)
        return str(container["Id"])[:12] if container else None

    def want(self, facts: Facts) -> Want:
        """Return the digest of the wanted files and the container there is."""
        return {"config": self.config.digest, "container": self._running(facts) or "none"}

    def have(self, facts: Facts) -> Want:
        """Return what the marker says was loaded last, and by which container."""
        if self._running(facts) is None or any(f.have(facts) != f.want(facts) for f in self._files):
            return self.want(facts)
        found = facts.get(self._marker)
        if found is None or found.text is None:
            return ABSENT
        words = dict(word.split("=", 1) for word in found.text.split() if "=" in word)
        return {"config": words.get("config", "?"), "container": words.get("container", "?")}

    def impact(self, change: Change, facts: Facts) -> Impact:
        """Return what a reload does."""
        return Impact.RELOAD

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return that they differ; digests over files with passwords are not shown."""
        return ["the configuration on disk is not loaded"]

    def fix(self, site: Site, change: Change) -> None:
        """Reload, then say so in the marker; nothing, where the container was just started in the same stage."""
        facts = site.look({site.place: self.facts})
        if self.have(facts) == self.want(facts):
            return
        self._reload(site)
        running = self._running(facts) or ""
        site.host.write(self.config.marker, self.config.text(running), owner="0:0", mode=0o600)

    def undo(self, site: Site, change: Change) -> Undo | None:
        """Return the reload of the files of before."""
        return self._again


class LoadedAhead(Loaded):
    """The same, of a container that is about to be replaced: what the others need of it must not wait for that.

    `answers` tells whether the program takes a reload now; where it does not, or where the container stays, there is
    nothing to say: `Loaded` comes after the container.
    """

    def __init__(self, loaded: Loaded, container: Container, answers: Fact[object]) -> None:
        super().__init__(loaded.config, loaded._containers, loaded._reload, loaded._files, loaded._again)
        self.id = f"loaded ahead:{self.config.container}"
        self._container, self._answers = container, answers
        self.facts = (*self.facts, answers)

    def have(self, facts: Facts) -> Want:
        """Return what was loaded last, where that container runs, answers, and is not to stay."""
        stays = self._container.have(facts) == self._container.want(facts)
        if stays or facts.known(self._answers) is None:
            return self.want(facts)
        return super().have(facts)


# --- How much memory a container may use: given when it starts, and changed while it runs ---
# Docker does that in place (`docker update`), and nobody notices; so it is no part of what replaces a container.


NONE = "none"
_UNITS = {"B": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "TiB": 1 << 40}
"""As `docker stats` writes sizes (BytesSize of docker/go-units)."""


def limit_of(memory: int, swap: int) -> str:
    """Return a limit in bytes as text: `Memory` and `MemorySwap` of `HostConfig`, the second with the first in it.

    A kernel that does not count swap makes Docker show -1 for it (verifyPlatformContainerResources in
    daemon/daemon_unix.go): no update would change that, so it is not told from none.
    """
    if not 0 < memory < UNLIMITED:
        return NONE
    return (
        human_size(memory) if swap in (memory, -1) else f"{human_size(memory)}, with swap {human_size(swap)}"
    )


@dataclass(frozen=True)
class MemoryCgroupFact(ShellFact[bool]):
    """Whether the kernel keeps limits of memory, as Docker sees it; elsewhere it drops them with a warning.

    pkg/sysinfo of Docker reads the same file (cgroup2_linux.go), or looks for the same mount (sysinfo_linux.go).
    """

    @property
    def script(self) -> str:
        """Return the fragment; it starts no process."""
        return (
            "cd /sys/fs/cgroup 2>/dev/null || exit 0; if [ -r cgroup.controllers ]; then "
            'read -r found <cgroup.controllers; case " $found " in *" memory "*) echo yes;; esac; '
            "elif [ -d memory ]; then echo yes; fi"
        )

    def parse(self, output: Output) -> bool:
        """Read the answer."""
        return output.stdout.strip() == "yes"


class MemoryLimit(Resource):
    """A container may use as much memory as its spec says, and no swap beside it.

    Nothing is said where the kernel keeps no limits, or while the container is missing or to be replaced: then it
    is started with its limit.
    """

    def __init__(self, spec: ContainerSpec, containers: ContainersFact) -> None:
        self.id = f"memory:{spec.name}"
        self._spec, self._containers, self._kept = spec, containers, MemoryCgroupFact()
        self.facts = (containers, self._kept)

    def want(self, facts: Facts) -> Want:
        """Return the spec's limit."""
        return {"limit": limit_of(self._spec.memory, self._spec.memory)}

    def have(self, facts: Facts) -> Want:
        """Return the limit that Docker shows."""
        found = facts.get(self._containers).get(self._spec.name)
        if not found or not facts.get(self._kept) or not self._stays(found):
            return self.want(facts)
        return {"limit": limit_of(found["HostConfig"]["Memory"], found["HostConfig"].get("MemorySwap") or 0)}

    def _stays(self, container: Mapping[str, Any]) -> bool:
        labels = container["Config"].get("Labels") or {}
        return bool(labels.get(LABEL_SPEC) == self._spec.digest())

    def remarks(self, facts: Facts) -> list[str]:
        """Return that the limit is not kept, where it is not."""
        if not self._spec.memory or facts.get(self._kept):
            return []
        return ["`memory_limit` has no effect: this host's kernel has no memory cgroup"]

    def fix(self, site: Site, change: Change) -> None:
        """Set it, where the container was not just started with it. Raises `NotConverged` where it uses more."""
        facts = site.look({site.place: self.facts})
        if self.have(facts) == self.want(facts):
            return
        name, wanted = self._spec.name, self._spec.memory
        found = facts.get(self._containers)[name]
        if (
            wanted
            and found["State"]["Status"] == "running"
            and not 0 < found["HostConfig"]["Memory"] <= wanted
        ):
            self._fits(site)
        # Docker takes 0 for "as it is" (UpdateContainer in container/container_unix.go), so no limit is one that no
        # host reaches. Both at once: each is refused that does not fit the other one of before.
        limit, swap = (wanted, wanted) if wanted else (UNLIMITED, 2 * UNLIMITED)
        site.host.run(["docker", "update", f"--memory={limit}", f"--memory-swap={swap}", name])

    def _fits(self, site: Site) -> None:
        """Raise `NotConverged` where more is used than the limit will be: the kernel would end the program."""
        name = self._spec.name
        # Without caches, which the kernel gives up by itself
        shown = site.host.run(["docker", "stats", "--no-stream", "--format", "{{.MemUsage}}", name]).stdout
        used = re.match(r"([0-9.]+)([KMGT]?i?B) /", shown)
        if used is None:
            raise HostError(site.place, f"Docker does not say how much memory {name} uses: {shown.strip()}")
        if float(used[1]) * _UNITS[used[2]] > self._spec.memory:
            raise NotConverged(
                f"{name} uses {used[1]} {used[2]} of memory, more than the limit it would get, "
                f"{human_size(self._spec.memory)}: the kernel would end it",
                hint=f"raise {name}.memory_limit, or wait until connections have ended; after a reload those of "
                "before it take up to haproxy.drain_timeout",
            )
