"""Restart PostgreSQL on one node after another, with the same health checks as any rollout."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from kbpg.cluster.client_pause import LENIENT_PAUSE
from kbpg.cluster.replicas import find_primary
from kbpg.cluster.restart import restart_postgresql
from kbpg.cluster.session_rule import require_short_transactions
from kbpg.common.errors import KbpgError, Refused
from kbpg.engine.model import STOPS_PRIMARY, Impact, Runtime, StartFailed
from kbpg.services.patroni import NodeFact
from kbpg.steps.resources.patroni import PrimarySettings
from kbpg.steps.resources.rolling import RestartOrder


@dataclass
class RestartResult:
    """The db hosts that were restarted, in order, and why clients may wait longer, by proxy."""

    hosts: list[str] = field(default_factory=list)
    problems: dict[str, str] = field(default_factory=dict)


def restart_nodes(
    runtime: Runtime,
    hosts: Sequence[str],
    *,
    pending: bool = False,
    without: Sequence[str] = (),
    before_switchover: Callable[[Runtime], None] = lambda runtime: None,
) -> RestartResult:
    """Restart PostgreSQL on these db hosts, replicas first and the primary last.

    With `pending`, only nodes with a pending restart are restarted. The primary is switched over first, unless a
    parameter is being lowered that needs a restart in place. Either way PgBouncer clients are paused, except on the
    proxies in `without`. Raises `Refused` if there is no primary, a node is unreachable or its Patroni is not
    responding, and `NotConverged` if the other nodes are unhealthy.

    If there will be a switchover, `before_switchover` is called before the first restart, and may raise to cancel.
    """
    primary = find_primary(runtime)
    needed = list(dict.fromkeys([*runtime.context.topology.voters, *hosts]))
    missing = [name for name in needed if name not in runtime.hosts]
    if missing:
        raise Refused(
            f"cannot restart while {', '.join(missing)} is unreachable: it may hold the only other copy of the data",
            hint="kbpg diagnose",
        )
    pause_options = replace(LENIENT_PAUSE, without=without)
    node = NodeFact(runtime.context.inventory.ports.patroni)
    rollout = RestartOrder(runtime.context, pause_options)
    facts = runtime.refresh_facts(dict.fromkeys(runtime.context.db_names, (node, *rollout.facts)))
    unresponsive = [name for name in needed if facts.get_or_none(node, name) is None]
    if unresponsive:
        raise Refused(
            f"cannot restart: Patroni on {' and '.join(unresponsive)} is not responding", hint="kbpg diagnose"
        )
    chosen = [n for n in hosts if not pending or ((s := facts.get_or_none(node, n)) and s.pending_restart)]
    in_place = PrimarySettings(runtime.context).pending_limit_changes(facts).shrinks
    if primary in chosen and runtime.context.inventory.has_failover and not in_place:
        before_switchover(runtime)
    if primary in chosen:
        require_short_transactions(runtime, STOPS_PRIMARY, without)
    done = RestartResult()
    for (place,) in rollout.plan_batches(dict.fromkeys(chosen, Impact.RESTART), facts):
        there = runtime.for_place(place)
        try:
            rollout.before_change(there, Impact.RESTART)
            if not pending or _has_pending_restart(there, node):
                runtime.report(f"{place}: restarting PostgreSQL")
                done.problems |= restart_postgresql(there, pause_options)
                done.hosts.append(place)
            rollout.after_change(there, Impact.RESTART)
        except StartFailed as error:
            rollout.recover(there, error)
            raise
        except KbpgError as error:
            if done.hosts:
                rest = ",".join(name for name in chosen if name not in done.hosts)
                error.detail = (*error.detail, _describe_progress(done.hosts, rest))
            raise
    done.problems |= rollout.problems
    return done


def _describe_progress(restarted: Sequence[str], rest: str) -> str:
    return f"restarted: {', '.join(restarted)}" + (
        f"; to leave those alone, use --host {rest}" if rest else ""
    )


def _has_pending_restart(runtime: Runtime, node: NodeFact) -> bool:
    """Return whether a restart is still pending here: a switchover has already restarted the old primary."""
    status = runtime.read(node, runtime.place)
    return status is None or status.pending_restart
