"""Before clients are paused, warm the caches of a switchover's candidates, and let them replay their backlog."""

from __future__ import annotations

import math
from collections.abc import Sequence

from kbpg.cluster.cache_warming import warm_caches
from kbpg.cluster.replicas import list_switchover_candidates
from kbpg.engine.model import Runtime
from kbpg.meter import Meter, StallTimer, format_bytes
from kbpg.services.patroni import NodeFact, NodeStatus

STALL_TIMEOUT = 15.0
PARTIAL_RECORD = 64 << 10
"""Bytes that may remain, because the last record may be incomplete."""


def prepare_candidates(runtime: Runtime, primary: str, to: str) -> None:
    """Prepare `to` or, because the replicas then elect the winner, all that are eligible or soon may be.

    This refuses nothing, so check their eligibility afterwards.
    """
    names = [to] if to else _possible_winners(runtime, primary)
    warm_caches(runtime, primary, [runtime.hosts[name] for name in names])
    await_replay(runtime, names)


def _possible_winners(runtime: Runtime, primary: str) -> list[str]:
    return [
        each.name
        for each in list_switchover_candidates(runtime, primary)
        if each.state == "streaming" and (each.passing or not each.why_not)
    ]


def await_replay(runtime: Runtime, candidates: Sequence[str]) -> None:
    """Wait until one of them is current, or the backlog stops shrinking.

    Under load, a replica is current if it has replayed what it had received at the previous poll.
    """
    timer = StallTimer(STALL_TIMEOUT)
    meter = Meter(f"waiting for {' or '.join(candidates)} to replay WAL", runtime.say)
    previous: NodeStatus | None = None
    smallest = math.inf
    for _ in runtime.poll(over=timer.expired):
        status = _read_most_advanced(runtime, candidates)
        if status is None:
            return
        target = (previous or status).received_lsn
        if status.current_lsn >= target - PARTIAL_RECORD:
            return
        previous = status
        backlog = status.received_lsn - status.current_lsn
        smallest = min(smallest, backlog)
        timer.observe(smallest)
        meter.update(backlog)
    runtime.say(f"the replay backlog of {format_bytes(backlog)} is not shrinking")


def _read_most_advanced(runtime: Runtime, names: Sequence[str]) -> NodeStatus | None:
    fact = NodeFact(runtime.context.inventory.ports.patroni)
    facts = runtime.refresh_facts(dict.fromkeys(names, (fact,)))
    statuses = [status for name in names if (status := facts.get_or_none(fact, name))]
    return max(statuses, key=lambda status: status.current_lsn, default=None)
