"""Whether PostgreSQL's messages reach the container's log, which `kbpg logs` and the log shipper read."""

from dataclasses import dataclass
from datetime import datetime
from functools import partial

from kbpg.cluster.assessment.promises import Outcome, Promise, Verification
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, NotKnown
from kbpg.engine.transport.host import Output
from kbpg.inventory.harmful_settings import find_harmful_settings
from kbpg.inventory.parameter_effects import LOST_LOG_EFFECTS, Sessions
from kbpg.services.docker import ContainerProbe
from kbpg.services.layout import PATRONI

STAMP = "/run/postgresql/log-marker"
"""Written by on_host/node/log_marker.py."""
MAX_AGE = 300
TAIL_BYTES = 1 << 16
_PRINT_TIMES = r"""awk -F'"' 'NF > 3 && $(NF - 3) == "time" {
  if (!first) first = $(NF - 1)
  if (/LOG:  /) last = $(NF - 1)
} END { print first, last }'"""
"""Each line of Docker's log file is a JSON object that ends with its time."""


@dataclass(frozen=True)
class LogTail:
    """Unix times on the host. `start` is that of the first line read, and `last_entry` that of PostgreSQL's last."""

    now: float
    marked_at: float
    start: float
    last_entry: float | None = None


@dataclass(frozen=True)
class LogTailFact(ContainerProbe[LogTail]):
    container = PATRONI
    live = True
    shortcut = (
        f'[ "$log" ] && if stat -c %Y "$root{STAMP}" 2>/dev/null; then '
        f'date +%s; tail -c {TAIL_BYTES} "$log" | {_PRINT_TIMES}; fi'
    )
    script = (
        f"at=$(docker inspect --format '{{{{.State.Pid}}}} {{{{.LogPath}}}}' {PATRONI}); "
        f"root=/proc/${{at%% *}}/root; log=${{at#* }}; {shortcut}"
    )

    def parse(self, output: Output) -> LogTail:
        if not output.stdout.strip():
            raise NotKnown("the node has not logged a marker yet")
        marked_at, now, *times = output.stdout.split()
        if not times:
            raise NotKnown("could not read the container's log")
        return LogTail(
            int(now), int(marked_at), *(datetime.fromisoformat(each).timestamp() for each in times)
        )


def verify_log(context: Context, facts: Facts, host: str) -> Verification:
    """It needs `LogTailFact` from the db host."""
    result = partial(Verification, Promise.RECORDING, host, "PostgreSQL log")
    try:
        tail = facts.get(LogTailFact(), host)
    except NotKnown as error:
        return result(Outcome.UNKNOWN, detail=error.reason)
    age = tail.now - tail.marked_at
    if not 0 <= age <= MAX_AGE:
        return result(Outcome.UNKNOWN, max(age, 0), "the node has not logged a marker recently")
    # In a busy log the marker is far back, and any later entry has taken the same way
    if tail.last_entry and tail.last_entry >= tail.marked_at:
        return result(Outcome.OK, age)
    if tail.start >= tail.marked_at:
        return result(Outcome.UNKNOWN, age, "the marker is no longer near the end of the log")
    for setting in find_harmful_settings(context.inventory):
        if setting.name in LOST_LOG_EFFECTS and setting.sessions == Sessions():
            return result(Outcome.UNKNOWN, age, f"the inventory sets {setting.name}")
    return result(
        Outcome.FAILED,
        age,
        "a message of PostgreSQL did not reach the container's log",
        "reset the logging parameter that {kbpg} diagnose lists, or free space on Docker's disk",
    )
