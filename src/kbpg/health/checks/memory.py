"""Health checks for the db hosts' memory."""

from collections.abc import Iterable

from kbpg.common.units import MB
from kbpg.health.check import HOST_FAULT, Check, Observation
from kbpg.health.checks.overrides import alter_system_settings, reset_parameter_remedy
from kbpg.health.checks.system import observe_preflight
from kbpg.health.finding import Severity
from kbpg.health.queries import SwappedFact
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.document import format_exact_size
from kbpg.services.machine import HardwareFact
from kbpg.steps.resources.preflight.hardware import check_memory

MAX_SWAP_FRACTION = 0.05
"""How much of PostgreSQL's memory, such as that of idle connections, may be in swap, as a fraction of host memory."""


def check_shared_buffers_size(snapshot: Snapshot) -> Iterable[Observation]:
    name = "shared_buffers"
    for host in snapshot.connected_db_hosts:
        hardware = snapshot.facts.get_or_none(HardwareFact(), host)
        buffers, unit, _ = snapshot.postgres_settings(host).get(name, ("", "", False))
        if not hardware or not buffers.isdigit() or unit != "8kB":
            continue
        used = int(buffers) * 8192
        if used > hardware.memory * 0.6:
            yield Observation(
                host,
                f"shared_buffers is {format_exact_size(used // MB * MB)}, but the host has only "
                f"{hardware.memory // MB} MB of memory",
                **(
                    reset_parameter_remedy(snapshot, host, name)
                    if name in alter_system_settings(snapshot, host)
                    else {}
                ),
            )


def check_swap_usage(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the db hosts where more than a small part of PostgreSQL's memory is in swap."""
    for host in snapshot.connected_db_hosts:
        hardware = snapshot.facts.get_or_none(HardwareFact(), host)
        used = snapshot.facts.get_or_none(SwappedFact(), host)
        if hardware and used and used > hardware.memory * MAX_SWAP_FRACTION:
            yield Observation(
                host,
                f"{used // MB} MB of PostgreSQL's memory is in swap; the host has {hardware.memory // MB} MB",
            )


MEMORY_CHECKS = (
    Check(
        "memory-promised",
        "the host has less memory than the inventory specifies",
        Severity.WARNING,
        "PostgreSQL is tuned for more memory than the host has, so the OOM killer may terminate it under load",
        "lower postgresql.memory in the inventory, or remove the key",
        observe_preflight(check_memory),
    ),
    Check(
        "memory-parameters",
        "memory settings are too large for the host",
        Severity.WARNING,
        "PostgreSQL may fail to restart, or the OOM killer may terminate it under load",
        "lower shared_buffers or postgresql.memory if the inventory sets them, then {kbpg} step 02",
        check_shared_buffers_size,
    ),
    Check(
        "memory-swapped",
        "PostgreSQL's memory is in swap",
        Severity.WARNING,
        "queries wait for disk I/O on data that should be in memory; enabled but mostly unused swap is harmless",
        "lower postgresql.memory in the inventory, or give the host more memory",
        check_swap_usage,
        explained_by=(*HOST_FAULT, "memory-promised", "memory-parameters"),
    ),
)
