"""Bring the replicas back after the cutover of a restore."""

import time
from collections.abc import Sequence
from contextlib import suppress

from kbpg.capabilities.backup.operations.restore_placement import hosts_with_placeholder
from kbpg.cluster.replicas import find_primary
from kbpg.common.errors import KbpgError, NotConverged, Refused
from kbpg.engine.model import Runtime
from kbpg.on_host.log_parsing.formats import lines_without_client_text
from kbpg.operations.reinit import await_streaming, reinitialize
from kbpg.operations.restart import restart_nodes
from kbpg.services.docker_logs import logs_command
from kbpg.services.layout import PATRONI
from kbpg.services.patroni import NodeFact
from kbpg.steps.resources.patroni import PrimarySettings, compare_standby_limits

REWIND_TIMEOUT = 60.0
"""Seconds for Patroni to rewind a replica, after which one that does not start is reinitialized."""


def await_replicas(runtime: Runtime) -> None:
    """Wait until every replica without a placeholder or a delay is streaming. Raises `KbpgError`."""
    primary = find_primary(runtime)
    idle = hosts_with_placeholder(runtime)
    since = time.monotonic()
    for name in runtime.context.topology.current:
        if name == primary or name not in runtime.hosts or name in idle:
            continue
        if _replica_needs_new_clone(runtime, name, since) or not _await_long_rewind(runtime, name):
            runtime.report(f"{name}: could not be rewound, and needs a new clone")
            reinitialize(runtime, name)


def _await_long_rewind(runtime: Runtime, name: str) -> bool:
    """Wait for as long as the replica advances. Return False if it then cannot start. Raises `NotConverged`."""
    try:
        await_streaming(runtime, name)
    except NotConverged:
        if _keeps_failing_to_start(runtime, name):
            return False
        raise
    return True


def clone_delayed_replicas(runtime: Runtime) -> None:
    """Patroni would let them replay the abandoned WAL before it rewinds them. Raises `KbpgError`."""
    node = NodeFact(runtime.context.inventory.ports.patroni)
    for name in (each for each in runtime.context.topology.delayed if each in runtime.hosts):
        primary = find_primary(runtime)
        own = runtime.facts.get_or_none(node, name)
        if not (own and own.is_running and own.timeline == runtime.facts.get(node, primary).timeline):
            runtime.report(f"{name}: replacing its delayed data, which belongs to the abandoned timeline")
            reinitialize(runtime, name)


def _replica_needs_new_clone(runtime: Runtime, name: str, since: float) -> bool:
    """Give Patroni time to rewind a replica, and return whether it needs a new clone instead."""
    for _ in runtime.poll(since + REWIND_TIMEOUT - time.monotonic()):
        with suppress(NotConverged):
            await_streaming(runtime, name, seconds=5)
            return False
        if _recent_log_contains(
            runtime, name, ("Failed to rewind from healthy primary",), time.monotonic() - since + 10
        ):
            return True
    return _keeps_failing_to_start(runtime, name)


def _keeps_failing_to_start(runtime: Runtime, name: str) -> bool:
    """Watch several cycles of the HA loop: between two failed starts, Patroni reports `starting` again."""
    inventory = runtime.context.inventory
    node = NodeFact(inventory.ports.patroni)
    for _ in runtime.poll(10 + 2 * inventory.timers.loop_wait):
        if (found := runtime.read(node, name)) and found.state in ("start failed", "crashed"):
            return True
    return found is not None and _requests_unavailable_wal(runtime, name)


MISSING_WAL_MESSAGES = (
    "is not in this server's history",
    "could not receive timeline history file",
    "has already been removed",
)
"""What a replica logs about WAL that its primary does not have (walreceiver.c, walsender.c)."""


def _requests_unavailable_wal(runtime: Runtime, host: str) -> bool:
    """Return whether a replica cannot start because it requests WAL that the primary never had or has removed.

    pg_rewind could not help it, for example because the WAL from before a clone is missing. A replica with a lot to
    replay is also still starting, and is left alone.
    """
    return _recent_log_contains(runtime, host, MISSING_WAL_MESSAGES, 15)


def _recent_log_contains(runtime: Runtime, host: str, texts: Sequence[str], seconds: float) -> bool:
    log = runtime.hosts[host].run(logs_command(PATRONI, "--since", f"{seconds:.0f}s"), check=False)
    lines = lines_without_client_text(log.stdout + log.stderr)
    return any(text in line for line in lines for text in texts)


def restart_pending_replicas(runtime: Runtime) -> None:
    """Restart, one at a time, the replicas that have a pending restart. A failure is reported, not raised.

    A rewound replica may replay WAL from a time when one of the `HOT_STANDBY_LIMITS` was higher. It exits there, and
    Patroni starts it with that value, which it keeps until the next restart.
    """
    pending = _replicas_needing_restart(runtime)
    if not pending:
        return
    try:
        if idle := hosts_with_placeholder(runtime):
            raise Refused(f"{', '.join(idle)} is not a replica until kbpg restore discard")
        restart_nodes(runtime, pending)
    except KbpgError as error:
        runtime.report(
            f"a restart is still pending on {', '.join(pending)}: {error.message}; run kbpg apply-all later"
        )


def _replicas_needing_restart(runtime: Runtime) -> list[str]:
    """Return the replicas that report a pending restart, or run with a higher limit than the primary.

    Patroni clears its flag if it reloads the configuration while PostgreSQL is starting, as when a pause ends.
    """
    names = runtime.context.db_names
    node = NodeFact(runtime.context.inventory.ports.patroni)
    primary = PrimarySettings(runtime.context)
    facts = runtime.refresh_facts(dict.fromkeys(names, (node, primary.settings)))
    expected = primary.current_values(facts)

    def has_higher_limit(name: str) -> bool:
        values = dict(facts.get_or_none(primary.settings, name) or ())
        return bool(expected and compare_standby_limits(values, expected).shrinks)

    replicas = {name: s for name in names if (s := facts.get_or_none(node, name)) and not s.is_primary}
    return [name for name, status in replicas.items() if status.pending_restart or has_higher_limit(name)]
