"""Bring the replicas back after the cutover of a restore."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress

from kbpg.backup.operations.restore_placement import hosts_with_placeholder
from kbpg.cluster.clone_size import read_data_size
from kbpg.cluster.replicas import find_primary
from kbpg.engine.model import Site
from kbpg.errors import KbpgError, NotConverged, Refused
from kbpg.operations.reinit import CLONE_BASE_TIMEOUT, await_streaming, reinitialize
from kbpg.operations.restart import restart_nodes
from kbpg.resources.patroni import PrimarySettings, compare_standby_limits
from kbpg.services.layout import PATRONI
from kbpg.services.patroni import NodeFact

REWIND_TIMEOUT = 60.0
"""Seconds for Patroni to rewind a replica, after which one that does not start is reinitialized."""


def await_replicas(site: Site) -> None:
    """Wait until every replica without a placeholder or a delay is streaming. Raises `KbpgError`."""
    leading = find_primary(site)
    size, idle = read_data_size(site, leading), hosts_with_placeholder(site)
    since = time.monotonic()
    for name in (name for name in site.context.topology.current if name != leading and name in site.hosts):
        if name in idle:
            continue
        if _replica_needs_new_clone(site, name, since):
            site.say(f"{name}: could not be rewound, and needs a new clone")
            reinitialize(site, name)
        else:
            await_streaming(site, name, clone=size, seconds=CLONE_BASE_TIMEOUT)


def clone_delayed_replicas(site: Site) -> None:
    """Patroni would let them replay the abandoned WAL before it rewinds them. Raises `KbpgError`."""
    node = NodeFact(site.context.inventory.ports.patroni)
    for name in (each for each in site.context.topology.delayed if each in site.hosts):
        leading, own = find_primary(site), site.facts.get_or_none(node, name)
        if not (own and own.is_running and own.timeline == site.facts.get(node, leading).timeline):
            site.say(f"{name}: replacing its delayed data, which belongs to the abandoned timeline")
            reinitialize(site, name)


def _replica_needs_new_clone(site: Site, name: str, since: float) -> bool:
    """Give Patroni time to rewind a replica, and return whether it needs a new clone instead."""
    for _ in site.poll(since + REWIND_TIMEOUT - time.monotonic()):
        with suppress(NotConverged):
            await_streaming(site, name, seconds=5)
            return False
        if _recent_log_contains(
            site, name, ("Failed to rewind from healthy primary",), time.monotonic() - since + 10
        ):
            return True
    return _keeps_failing_to_start(site, name)


def _keeps_failing_to_start(site: Site, name: str) -> bool:
    """Watch several cycles of the HA loop: between two failed starts, Patroni reports `starting` again."""
    inventory = site.context.inventory
    node = NodeFact(inventory.ports.patroni)
    for _ in site.poll(10 + 2 * inventory.timers.loop_wait):
        if (found := site.read(node, name)) and found.state in ("start failed", "crashed"):
            return True
    return found is not None and _requests_unavailable_wal(site, name)


MISSING_WAL_MESSAGES = (
    "is not in this server's history",
    "could not receive timeline history file",
    "has already been removed",
)
"""What a replica logs about WAL that its primary does not have (walreceiver.c, walsender.c)."""


def _requests_unavailable_wal(site: Site, host: str) -> bool:
    """Return whether a replica cannot start because it requests WAL that the primary never had or has removed.

    pg_rewind could not help it, for example because the WAL from before a clone is missing. A replica with a lot to
    replay is also still starting, and is left alone.
    """
    return _recent_log_contains(site, host, MISSING_WAL_MESSAGES, 15)


def _recent_log_contains(site: Site, host: str, texts: Sequence[str], seconds: float) -> bool:
    log = site.hosts[host].run(["docker", "logs", "--since", f"{seconds:.0f}s", PATRONI], check=False)
    return any(text in log.stdout + log.stderr for text in texts)


def restart_pending_replicas(site: Site) -> None:
    """Restart, one at a time, the replicas that have a pending restart. A failure is reported, not raised.

    A rewound replica may replay WAL from a time when one of the `HOT_STANDBY_LIMITS` was higher. It exits there, and
    Patroni starts it with that value, which it keeps until the next restart.
    """
    pending = _replicas_needing_restart(site)
    if not pending:
        return
    try:
        if idle := hosts_with_placeholder(site):
            raise Refused(f"{', '.join(idle)} is not a replica until kbpg restore discard")
        restart_nodes(site, pending)
    except KbpgError as error:
        site.say(
            f"a restart is still pending on {', '.join(pending)}: {error.message}; run kbpg apply-all later"
        )


def _replicas_needing_restart(site: Site) -> list[str]:
    """Return the replicas that report a pending restart, or run with a higher limit than the primary.

    Patroni clears its flag if it reloads the configuration while PostgreSQL is starting, as when a pause ends.
    """
    names, node = site.context.db_names, NodeFact(site.context.inventory.ports.patroni)
    primary = PrimarySettings(site.context)
    facts = site.refresh_facts(dict.fromkeys(names, (node, primary.settings)))
    expected = primary.current_values(facts)

    def has_higher_limit(name: str) -> bool:
        values = dict(facts.get_or_none(primary.settings, name) or ())
        return bool(expected and compare_standby_limits(values, expected).shrinks)

    replicas = {name: s for name in names if (s := facts.get_or_none(node, name)) and not s.is_primary}
    return [name for name, status in replicas.items() if status.pending_restart or has_higher_limit(name)]
