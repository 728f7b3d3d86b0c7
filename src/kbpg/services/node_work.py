"""Starting containers, and the long-running processes in Patroni's. Read from /proc, as neither may respond yet."""

import re
import shlex
from dataclasses import dataclass, replace
from enum import Enum

from kbpg.common.local import load_host_script
from kbpg.common.wal import segment_number
from kbpg.engine.facts import ShellFact
from kbpg.engine.transport.host import Output
from kbpg.services.layout import PATRONI

SCRIPT = load_host_script("node-work.sh")
START_SCRIPT = load_host_script("container-start.sh")


class Activity(Enum):
    STARTING = "starting"
    """Every recently started container is listed, because only a response shows that its service is ready."""
    INITDB = "initdb"
    CRASH_RECOVERY = "crash-recovery"
    SAVING_WAL = "saving-wal"
    REWIND = "rewind"
    CLONE = "clone"
    RESTORE = "restore"
    STARTUP = "startup"
    FINAL_CHECKPOINT = "final-checkpoint"
    """That of a shutdown, or at the end of recovery."""
    CHECKPOINT = "checkpoint"


_PROCESS = re.compile(
    rf"^(?P<activity>{'|'.join(each.value for each in Activity)})"
    r" (?P<started>\d+) (?P<position>\d+) (?P<written>\d+)"
    r"( (?P<segment>[0-9A-F]{24}) (?P<size>[1-9]\d*))?",
    re.MULTILINE,
)
_REWIND_PROGRESS = re.compile(r"(?P<done>\d+)/(?P<total>\d+) kB \(")


@dataclass(frozen=True)
class Process:
    """`position` is a checksum that changes as it advances. `lsn` is the start of its open WAL segment."""

    activity: Activity
    started: int
    position: int
    bytes_written: int = 0
    lsn: int | None = None


@dataclass(frozen=True)
class NodeWork:
    processes: tuple[Process, ...] = ()
    bytes_to_rewind: int | None = None

    def without(self, activity: Activity) -> NodeWork:
        return replace(
            self, processes=tuple(each for each in self.processes if each.activity is not activity)
        )


def _start_command(container: str) -> str:
    return shlex.join(["sh", "-c", START_SCRIPT, "container-start", container])


@dataclass(frozen=True)
class ContainerStartFact(ShellFact[Process | None]):
    """The service in a container; None unless that is running, and has started recently."""

    container: str
    live = True

    @property
    def key(self) -> str:
        return f"container start:{self.container}"

    @property
    def script(self) -> str:
        return f"{_start_command(self.container)}; true"

    def parse(self, output: Output) -> Process | None:
        line = _PROCESS.search(output.stdout)
        return _parse_process(line) if line else None


@dataclass(frozen=True)
class NodeWorkFact(ShellFact[NodeWork]):
    """A container that is stopped or hangs does no work."""

    key = "node work"
    live = True
    script = (
        f"{_start_command(PATRONI)} && timeout 10 docker exec {PATRONI} sh -c {shlex.quote(SCRIPT)}; true"
    )

    def parse(self, output: Output) -> NodeWork:
        processes = tuple(_parse_process(line) for line in _PROCESS.finditer(output.stdout))
        rewind = _REWIND_PROGRESS.search(output.stdout)
        return NodeWork(processes, (int(rewind["total"]) - int(rewind["done"])) * 1024 if rewind else None)


def _parse_process(line: re.Match[str]) -> Process:
    lsn = None
    if line["segment"]:
        size = int(line["size"])
        lsn = segment_number(line["segment"], size) * size
    return Process(
        Activity(line["activity"]), int(line["started"]), int(line["position"]), int(line["written"]), lsn
    )
