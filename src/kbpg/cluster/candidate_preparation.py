"""Before clients are paused, warm the caches of a switchover's candidates, and let them catch up."""

import math
import time
from collections.abc import Sequence

from kbpg.cluster.cache_warming import warm_caches
from kbpg.cluster.pooler_pause import pause_time_limit
from kbpg.cluster.replicas import NEGLIGIBLE_BACKLOG, candidate_timeout, list_switchover_candidates
from kbpg.common.errors import Refused
from kbpg.common.meter import Meter, StallTimer, format_bytes
from kbpg.common.wal import PARTIAL_RECORD
from kbpg.engine.model import Runtime
from kbpg.services.patroni import NodeStatus, read_node, read_nodes

STALL_TIMEOUT = 15.0
REPLAY_SHARE = 0.75
"""The part of the pause that replay may take. The rest is for open transactions and the promotion."""


def prepare_candidates(runtime: Runtime, primary: str, to: str) -> None:
    """Prepare `to` or, because the replicas then elect the winner, all that are eligible or soon may be.

    Check their eligibility afterwards. Raises `Refused` if replay would outlast the pause.
    """
    names = [to] if to else _possible_winners(runtime, primary)
    warm_caches(runtime, primary, [runtime.hosts[name] for name in names])
    await_current_candidate(runtime, names)


def _possible_winners(runtime: Runtime, primary: str) -> list[str]:
    return [
        each.name
        for each in list_switchover_candidates(runtime, primary)
        if each.state == "streaming" and (each.passing or not each.why_not)
    ]


def choose_receiving_candidate(runtime: Runtime, primary: str, to: str) -> str:
    """Return `to` if it receives the primary's WAL. Without `to`, name a replica only if another one does not.

    A replica whose connection drops packets still counts as streaming. The primary's shutdown would wait for it
    until `wal_sender_timeout`. Call this after a checkpoint, so that there is new WAL. Raises `Refused`.
    """
    names = [to] if to else _possible_winners(runtime, primary)
    status = read_node(runtime, primary)
    if status is None:
        raise Refused(f"cannot switch over: Patroni on {primary} is not responding", hint="kbpg diagnose")
    timeout = candidate_timeout(runtime.context)
    for _ in runtime.poll(timeout):
        replicas = read_nodes(runtime, names)
        receiving = [name for name, each in replicas.items() if each.received_lsn >= status.current_lsn]
        if len(receiving) == len(names):
            return to
    if not receiving:
        raise Refused(
            f"cannot switch over: {' and '.join(names)} did not receive the latest WAL within {timeout:g} s",
            hint="kbpg status shows the lag of each replica",
        )
    return receiving[0]


def await_current_candidate(runtime: Runtime, candidates: Sequence[str]) -> None:
    """Wait until one of them is current, or the backlog stops shrinking.

    Under load, a replica is current if it has replayed what it had received at the previous poll.
    """
    timer = StallTimer(STALL_TIMEOUT)
    meter = Meter(f"waiting for {' or '.join(candidates)} to replay WAL", runtime.report)
    began = time.monotonic()
    first: NodeStatus | None = None
    previous: NodeStatus | None = None
    smallest = math.inf
    for _ in runtime.poll(over=timer.expired):
        status = _read_most_advanced(runtime, candidates)
        if status is None:
            return
        target = (previous or status).received_lsn
        if status.current_lsn >= target - PARTIAL_RECORD:
            return
        first = first or status
        previous = status
        replayed = status.current_lsn - first.current_lsn
        backlog = status.received_lsn - status.current_lsn
        smallest = min(smallest, backlog)
        timer.observe(smallest)
        meter.update(backlog)
    _require_short_replay(runtime, backlog, bytes_per_second=replayed / (time.monotonic() - began))


def _require_short_replay(runtime: Runtime, backlog: int, bytes_per_second: float) -> None:
    problem = f"the candidate's replay backlog of {format_bytes(backlog)} is not shrinking"
    seconds = REPLAY_SHARE * pause_time_limit(runtime.context)
    if backlog > max(bytes_per_second * seconds, NEGLIGIBLE_BACKLOG):
        raise Refused(
            f"cannot switch over: {problem}",
            detail=[f"clients would wait more than {seconds:g} s for its replay, so they were not paused"],
            hint="try again with fewer writes; kbpg status shows the lag of each replica",
        )
    runtime.report(problem)


def _read_most_advanced(runtime: Runtime, names: Sequence[str]) -> NodeStatus | None:
    return max(read_nodes(runtime, names).values(), key=lambda status: status.current_lsn, default=None)
