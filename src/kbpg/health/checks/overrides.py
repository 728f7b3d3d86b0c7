"""The health check for parameters set with ALTER SYSTEM, and the remedy that other checks share with it."""

from collections.abc import Iterable
from typing import Any

from kbpg.common.secret import MASK, should_mask_setting_value
from kbpg.health.check import Observation
from kbpg.health.checks.remedies import format_psql_command
from kbpg.health.finding import Action, Repair, Severity
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.parameter_effects import Sessions, find_consequence
from kbpg.inventory.services import MANAGED_PARAMETERS
from kbpg.services.alter_system import SAFE_SETTINGS, Override, parse_overrides
from kbpg.services.layout import PATRONI


def alter_system_settings(snapshot: Snapshot, host: str) -> dict[str, Override]:
    rows = snapshot.facts.get_or_none(snapshot.ask.views.overridden, host)
    return {each.name: each for each in parse_overrides(host, rows)}


def check_alter_system_overrides(snapshot: Snapshot) -> Iterable[Observation]:
    for host, config in snapshot.on_nodes(snapshot.ask.config).items():
        managed = config.get("postgresql", {}).get("parameters", {})
        for name, override in alter_system_settings(snapshot, host).items():
            consequence = _find_consequence(snapshot, override)
            if name in managed:
                yield _observe_managed(snapshot, override, str(managed[name]), consequence)
            elif not _is_reported_as_unsafe(snapshot, override):
                yield _observe_unmanaged(snapshot, override, consequence)


def _find_consequence(snapshot: Snapshot, override: Override) -> str | None:
    if reason := MANAGED_PARAMETERS.get(override.name):
        return f"kbpg does not support changing it this way: {reason}"
    return find_consequence(snapshot.inventory, override.name, override.value, Sessions())


def _is_reported_as_unsafe(snapshot: Snapshot, override: Override) -> bool:
    safe = SAFE_SETTINGS.get(override.name)
    running = snapshot.postgres_settings(override.host).get(override.name)
    return bool(safe and running and running[0] != safe)


def _observe_managed(
    snapshot: Snapshot, override: Override, value: str, consequence: str | None
) -> Observation:
    if value == override.value:
        return Observation(
            override.host,
            f"{override}, which is also Patroni's value",
            remedy=override.reset_command(snapshot.kbpg_command),
            why="a later change of the inventory would have no effect on this node",
            severity=Severity.NOTICE,
            subject=override.name,
        )
    shown = MASK if should_mask_setting_value(override.name, value) else value
    keep = override.keep_command(snapshot.kbpg_command)
    return Observation(
        override.host,
        f"{override}, which overrides Patroni's value {shown}",
        (f"to keep it instead: {keep}",) if keep else (),
        why=consequence or "",
        subject=override.name,
        **reset_parameter_remedy(snapshot, override.host, override.name),
    )


def _observe_unmanaged(snapshot: Snapshot, override: Override, consequence: str | None) -> Observation:
    """There is no automatic repair, because the inventory does not say what the value should be."""
    kbpg = snapshot.kbpg_command
    keep = None if consequence else override.keep_command(kbpg)
    return Observation(
        override.host,
        f"{override}, and is not in the inventory",
        tuple(override.choices(kbpg)),
        keep or override.reset_command(kbpg),
        why=consequence or "",
        subject=override.name,
    )


def reset_parameter_remedy(snapshot: Snapshot, host: str, name: str) -> dict[str, Any]:
    """Return the remedy and repair that reset an ALTER SYSTEM setting on the node to Patroni's value."""
    override = alter_system_settings(snapshot, host)[name]
    remedy = format_psql_command(snapshot, host, *override.reset_statements)
    action = f"reset {name} on {host} to the value that Patroni sets"
    risk = "none"
    parameters = {"name": name}
    if override.needs_restart:
        restart = f"docker exec {PATRONI} patronictl restart {snapshot.inventory.cluster.name} {host} --force"
        remedy += f", then {snapshot.format_ssh_command(host, restart)}"
        action += ", and restart PostgreSQL there through Patroni"
        parameters["restart"] = "yes"
        if host == snapshot.primary:
            risk = "causes a switchover: clients of the primary reconnect"
        else:
            risk = "this replica is unavailable for a few seconds"
    return {"remedy": remedy, "repair": Repair(Action.RESET_PARAMETER, host, action, risk, parameters)}
