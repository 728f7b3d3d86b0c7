"""Faults that last: hosts without power, and the outage of a service.

Each is recorded in drill.json before it begins, and has a guard process or a timer that ends it if kbpg is killed.
"""

import subprocess
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

from kbpg.drills import host_faults, undo
from kbpg.drills.observer import DrillCluster
from kbpg.drills.undo import BOOT_TIMEOUT, UndoKind, UndoPlan, UndoStep
from kbpg.engine.transport.host import BackgroundProcess, Writer

# It acts when its standard input closes. The delay lets a power-off command finish that is still running.
_POWER_GUARD = 'read -r _ || { sleep 5; exec "$@"; }'

Outage = Mapping[UndoStep, Callable[[Writer], BackgroundProcess | None]]
"""For each undo step, what injects the fault on its host. That returns its guard, if it has one."""


class Faults:
    """The active faults. `state` is the directory of drill.json. All methods raise `KbpgError`."""

    def __init__(self, drill_cluster: DrillCluster, state: Path, *, lab: bool) -> None:
        self._drill_cluster = drill_cluster
        self._progress = undo.drill_progress(drill_cluster, state)
        self._lab = lab
        self._power_guards: dict[str, subprocess.Popen[bytes]] = {}
        self._outage_guards: dict[UndoStep, BackgroundProcess | None] = {}
        self._outage: Outage = {}

    @property
    def any_active(self) -> bool:
        return bool(self._power_guards or self._outage)

    def write_undo_state_file(self) -> None:
        """Write what the next kbpg has to undo if this one is killed."""
        power = [UndoStep(UndoKind.POWER_ON, name) for name in self._power_guards]
        self._progress.record(UndoPlan("soak", "", (*power, *self._outage, UndoStep(UndoKind.DATABASE))))

    def power_off(self, *names: str) -> None:
        drill_cluster = self._drill_cluster
        for name in names:
            _, power_on = host_faults.power_control_commands(
                drill_cluster.context.inventory, name, lab=self._lab
            )
            self._power_guards[name] = subprocess.Popen(
                ["sh", "-c", _POWER_GUARD, "kbpg-drill", *power_on],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
        self.write_undo_state_file()
        host_faults.power_off_hosts(drill_cluster.context, drill_cluster.controller, *names)

    def power_on(self) -> None:
        """Start the hosts that are off and wait for SSH. An outage continues."""
        drill_cluster = self._drill_cluster
        names = list(self._power_guards)
        if not names:
            return
        host_faults.power_on_hosts(drill_cluster.context, drill_cluster.controller, *names)
        for name in names:
            drill_cluster.links.discard_connection(name)
            drill_cluster.reconnect(name, BOOT_TIMEOUT)
            self._power_guards.pop(name).communicate(b"\n")
        self.write_undo_state_file()
        self._apply_outage(names)  # guards and packet filter rules do not survive a reboot

    def begin_outage(self, outage: Outage) -> None:
        self._outage = outage
        self.write_undo_state_file()
        self._apply_outage([step.host for step in outage])

    def end_outage(self) -> None:
        for step in self._outage:
            undo.run_undo_step(step, self._drill_cluster)
        for guard in filter(None, self._outage_guards.values()):
            guard.release()
        self._outage, self._outage_guards = {}, {}
        self.write_undo_state_file()

    def clear(self) -> None:
        self.power_on()
        self.end_outage()

    def _apply_outage(self, names: Collection[str]) -> None:
        for step, fault in self._outage.items():
            if step.host in names:
                self._outage_guards[step] = self._drill_cluster.links.call_with_retries(
                    step.host, BOOT_TIMEOUT, fault
                )
