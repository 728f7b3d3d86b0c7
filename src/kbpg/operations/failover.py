"""Manual failover when Patroni elects no primary: compare the WAL positions, then call its `/failover`."""

import http.client
from collections.abc import Collection

from kbpg.cluster.node_progress import poll_while_advancing
from kbpg.cluster.outage.permit import Denial, Permit, Promote, Resume, authorize
from kbpg.cluster.outage.reader import read_outage
from kbpg.cluster.outage.refusals import require_permit
from kbpg.cluster.outage.state import Outage
from kbpg.cluster.patroni_change import response_message, send_patroni_request
from kbpg.cluster.replicas import recovery_state_fact
from kbpg.cluster.switchover import write_directly
from kbpg.common.errors import HostError, NotConverged
from kbpg.engine.model import Runtime
from kbpg.services.layout import PATRONI
from kbpg.services.patroni import STRICT_KEY, ConfigFact, NodeFact, member_name, read_node, read_nodes
from kbpg.steps.resources.container import read_log_tail
from kbpg.steps.resources.wal_position import read_wal_positions

PROMOTION_TIMEOUT = 120.0
"""Seconds without progress until a promotion has failed. The candidate replays its WAL first."""
COMMIT_TIMEOUT = 30.0
"""Seconds without progress for a replica to follow the new primary, and confirm a commit."""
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


def require_may_resume(runtime: Runtime, given_up: Collection[str] = ()) -> Permit:
    """Raise `Refused` if Patroni could then discard commits, or promote a second primary."""
    outage = read_outage(runtime)
    has_doubt = not outage.primaries or isinstance(authorize(outage, Resume()), Denial)
    if outage.is_paused and has_doubt:
        outage = read_failover_state(runtime)
    return require_permit(outage, Resume(), given_up)


def fail_over(runtime: Runtime, outage: Outage, action: Promote, permit: Permit) -> int:
    """Promote the node and return its new timeline. `outage` and `permit` are what the user has been shown.

    Raises `Refused` if the current state forbids it or puts further nodes at risk, `HostError` if Patroni rejects it,
    and `NotConverged` on timeout.
    """
    # A primary may have appeared while the positions were read. Patroni would not catch that: it checks whether a
    # candidate is synchronous only for a switchover, and checks the current leader only if the request names one
    # (`is_failover_possible`, patroni/api.py).
    positions = {node.name: node.position or node.problem for node in outage.nodes}
    current = require_permit(read_outage(runtime, positions), action, permit.at_risk)
    runtime.report(f"promoting {action.node} at {outage.node(action.node).position}")
    request_promotion(runtime, current)
    return await_promotion(runtime, action.node)


def leaves_one_node(outage: Outage, host: str) -> bool:
    """Return whether no replica could follow `host` at once. One that is ahead must be rewound first."""
    ahead = outage.nodes_ahead_of(outage.node(host))
    return not any(node.is_candidate and node.name != host and node not in ahead for node in outage.nodes)


def read_state_if_waiting_alone(runtime: Runtime, host: str) -> Outage | None:
    """Return the state if `host` is the only primary, and strict mode makes its commits wait for a replica."""
    status = read_node(runtime, host)
    if not (status and status.is_primary) or status.is_standby_leader or status.has_synchronous_standby:
        return None
    config = runtime.read(ConfigFact(runtime.context.inventory.ports.patroni), host)
    if not (config and config.get(STRICT_KEY)):
        return None
    outage = read_outage(runtime)
    return outage if outage.primaries == (host,) else None


def await_commit(runtime: Runtime, primary: str) -> None:
    """Wait until a test write commits. Raises `NotConverged`."""
    for _ in poll_while_advancing(runtime, runtime.context.topology.promotable, COMMIT_TIMEOUT):
        try:
            write_directly(runtime.context, runtime.hosts[primary])
        except HostError as error:
            problem = error.reason
        else:
            return
    raise NotConverged(f"{primary} is the primary, but a test write fails: {problem}", hint="kbpg diagnose")


def request_promotion(runtime: Runtime, permit: Permit) -> None:
    """Send kbpg's only `/failover` request. Raises `HostError`.

    The candidate acts on it only while this connection is open (on_host/node/failover_request.py). An inconclusive
    response is no error: the caller polls the outcome.
    """
    host = permit.node
    member = member_name(runtime.facts, NodeFact(runtime.context.inventory.ports.patroni), host)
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
