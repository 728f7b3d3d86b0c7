"""Restart PostgreSQL on one node after another, with the same health checks as any rollout."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from kbpg.cluster.pooler_pause import LENIENT
from kbpg.cluster.replicas import leader
from kbpg.cluster.restart import restart_postgresql
from kbpg.engine.model import Impact, Site
from kbpg.errors import Refused
from kbpg.resources.rolling import RestartOrder
from kbpg.services.patroni import NodeFact


@dataclass
class Restarted:
    """The db hosts that were restarted, in order, and why clients may wait longer, by proxy."""

    hosts: list[str] = field(default_factory=list)
    problems: dict[str, str] = field(default_factory=dict)


def restart_nodes(
    site: Site, hosts: Sequence[str], *, pending: bool = False, without: Sequence[str] = ()
) -> Restarted:
    """Restart PostgreSQL on these db hosts, replicas first and the primary last.

    With `pending`, only nodes with a pending restart are restarted. The primary is switched over first, unless a
    parameter is being lowered that needs a restart in place. Either way PgBouncer clients are paused, except on the
    proxies in `without`. Raises `Refused` if there is no primary, a node is unreachable or its Patroni is not
    responding, and `NotConverged` if the other nodes are unhealthy.
    """
    leader(site)
    missing = [name for name in site.context.db_names if name not in site.hosts]
    if missing:
        raise Refused(
            f"cannot restart while {', '.join(missing)} is unreachable: it may hold the only other copy of the data",
            hint="kbpg diagnose",
        )
    pause_options = replace(LENIENT, without=without)
    node, rollout = NodeFact(site.context.inventory.ports.patroni), RestartOrder(site.context, pause_options)
    facts = site.look(dict.fromkeys(site.context.db_names, (node, *rollout.facts)))
    silent = [name for name in site.context.db_names if facts.known(node, name) is None]
    if silent:
        raise Refused(
            f"cannot restart: Patroni on {' and '.join(silent)} is not responding", hint="kbpg diagnose"
        )
    chosen = [n for n in hosts if not pending or ((s := facts.known(node, n)) and s.pending_restart)]
    done = Restarted()
    for (place,) in rollout.waves(dict.fromkeys(chosen, Impact.RESTART), facts):
        there = site.at(place)
        rollout.before(there, Impact.RESTART)
        if not pending or _waits(there, node):
            site.say(f"{place}: restarting PostgreSQL")
            done.problems |= restart_postgresql(there, pause_options)
            done.hosts.append(place)
        rollout.after(there, Impact.RESTART)
    done.problems |= rollout.problems
    return done


def _waits(site: Site, node: NodeFact) -> bool:
    """Return whether a restart is still pending here: a switchover has already restarted the old primary."""
    status = site.look({site.place: [node]}).known(node)
    return status is None or status.pending_restart
