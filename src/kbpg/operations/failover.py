"""Manual failover when Patroni elects no primary: compare the WAL positions, then call its `/failover`."""

import http.client

from kbpg.cluster.node_progress import poll_while_advancing
from kbpg.cluster.outage.reader import read_outage
from kbpg.cluster.outage.refusals import why_not_fail_over
from kbpg.cluster.outage.state import Outage
from kbpg.cluster.patroni_change import response_message, send_patroni_request
from kbpg.cluster.replicas import recovery_state_fact
from kbpg.common.errors import HostError, NotConverged, Refused
from kbpg.engine.model import Runtime
from kbpg.services.layout import PATRONI
from kbpg.services.patroni import NodeFact, member_name, read_nodes
from kbpg.steps.resources.container import read_log_tail
from kbpg.steps.resources.wal_position import read_wal_positions

PROMOTION_TIMEOUT = 120.0
"""Seconds without progress until a promotion has failed. The candidate replays its WAL first."""
RESPONSE_TIMEOUT = 60.0
"""Seconds for Patroni's response to `/failover`; it waits several HA cycles for the outcome."""
REJECTION_STATUSES = (400, 401, 403, 412)
"""Statuses with which Patroni rejects the request without trying (`do_POST_failover` in patroni/api.py)."""


def read_failover_state(runtime: Runtime) -> Outage:
    """Read the state with the WAL positions on disk. Changes nothing."""
    _await_lock_expiry(runtime)
    return read_outage(runtime, read_wal_positions(runtime))


def _await_lock_expiry(runtime: Runtime) -> None:
    """Until a lost primary's lock has expired, no node can be promoted, and the /sync key is not final."""
    timers = runtime.context.inventory.timers
    for _ in runtime.poll(timers.ttl + timers.loop_wait):
        nodes = read_nodes(runtime, runtime.context.db_names).values()
        has_primary = any(node.is_primary or node.receiving for node in nodes)
        if has_primary or not any(node.sees_leader_lock for node in nodes):
            return


def require_may_fail_over(runtime: Runtime, outage: Outage, host: str, *, accept_loss: bool) -> None:
    """Raises `Refused`."""
    if outage.primaries:
        role = "is the primary" if len(outage.primaries) == 1 else "are primaries"
        message = f"cannot fail over: {' and '.join(outage.primaries)} {role}"
        raise Refused(message, hint=_hint_for_running_primary(runtime, outage, host))
    if refused := why_not_fail_over(outage, host, accept_loss=accept_loss):
        raise refused


def _hint_for_running_primary(runtime: Runtime, outage: Outage, host: str) -> str:
    fact = NodeFact(runtime.context.inventory.ports.patroni)
    statuses = [runtime.facts.get_or_none(fact, name) for name in outage.primaries]
    if not all(status and status.is_primary for status in statuses):
        return f"if it must not be the primary, stop its {PATRONI} container first"
    if any(status and status.progress.blocks_writes for status in statuses):
        return "it is stalled: use kbpg failover fence"
    return "kbpg status" if host in outage.primaries else f"kbpg switchover --to {host}"


def fail_over(runtime: Runtime, outage: Outage, host: str, *, accept_loss: bool) -> int:
    """Promote `host` and return its new timeline.

    Raises `Refused` if the earlier or the current state forbids it, or if data could be lost without `accept_loss`;
    `HostError` if Patroni rejects it; and `NotConverged` on timeout.
    """
    require_may_fail_over(runtime, outage, host, accept_loss=accept_loss)
    # A primary may have appeared while the positions were read. Patroni would not catch that: it checks whether a
    # candidate is synchronous only for a switchover, and checks the current leader only if the request names one
    # (`is_failover_possible`, patroni/api.py).
    positions = {node.name: node.position or node.problem for node in outage.nodes}
    require_may_fail_over(runtime, read_outage(runtime, positions), host, accept_loss=accept_loss)
    runtime.report(f"promoting {host} at {outage.node(host).position}")
    member = member_name(runtime.facts, NodeFact(runtime.context.inventory.ports.patroni), host)
    _request_failover(runtime, host, member)
    return await_promotion(runtime, host)


def _request_failover(runtime: Runtime, host: str, member: str) -> None:
    """Send the request to Patroni on `host`. An inconclusive response is no error: the caller polls the outcome."""
    try:
        answer = send_patroni_request(
            runtime.context, runtime.hosts[host], "POST", "/failover", {"candidate": member}, RESPONSE_TIMEOUT
        )
    except TimeoutError:
        return
    except (OSError, http.client.HTTPException) as error:
        raise HostError(host, f"Patroni did not respond to the failover request: {error}") from error
    if answer.status in REJECTION_STATUSES:
        message = response_message(answer)
        raise HostError(
            host,
            f"Patroni rejected the failover with HTTP {answer.status}{message and f': {message}'}",
            hint="kbpg diagnose",
        )


def await_promotion(runtime: Runtime, host: str) -> int:
    context = runtime.context
    node = NodeFact(context.inventory.ports.patroni)
    self_ = recovery_state_fact(context)
    for _ in poll_while_advancing(runtime, [host], PROMOTION_TIMEOUT):
        facts = runtime.refresh_facts(dict.fromkeys(context.db_names, (node, self_)))
        leaders = [n for n in context.db_names if (found := facts.get_or_none(node, n)) and found.is_primary]
        rows, mine = facts.get_or_none(self_, host), facts.get_or_none(node, host)
        if leaders == [host] and mine and rows and rows[0][0] is False:
            return mine.timeline
        if leaders and host not in leaders:
            raise NotConverged(
                f"{' and '.join(leaders)} became the primary instead of {host}", hint="kbpg status"
            )
    raise NotConverged(
        f"timed out after {PROMOTION_TIMEOUT:g} s without progress, waiting for {host} to become the primary",
        detail=read_log_tail(runtime, PATRONI, host),
        hint="kbpg diagnose",
    )
