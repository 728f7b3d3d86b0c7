"""Faults that last: hosts without power, and the outage of a service, a process or a connection.

Each is recorded in drill.json before it begins, and has a guard process or a timer that ends it if kbpg is killed.
"""

import subprocess
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from kbpg.common.local import detached_script
from kbpg.drills import host_faults, undo
from kbpg.drills.observer import DrillCluster
from kbpg.drills.undo import BOOT_TIMEOUT, UndoKind, UndoPlan, UndoStep
from kbpg.engine.transport.host import BackgroundProcess, Writer

# It acts when its standard input closes. The delay lets a power-off command finish that is still running.
_POWER_GUARD = 'read -r _ || { sleep 5; exec "$@"; }'
_MARKER = "kbpg-drill:stopped"
# It starts the container again when its standard input closes
_CONTAINER_GUARD = f"""
trap '' HUP PIPE
docker stop --time "$2" "$1" >/dev/null || exit
echo {_MARKER}
cat >/dev/null
docker start "$1" >/dev/null 2>&1
"""

Inject = Callable[[Writer], BackgroundProcess | None]
"""Injects a fault on a host, and returns its guard, if it has one."""


def stop_container(host: Writer, name: str, seconds: int) -> BackgroundProcess:
    """Stop a container, which is killed after `seconds`, and return its guard. Raises `HostError`."""
    argv = detached_script(_CONTAINER_GUARD, "kbpg-drill", name, str(seconds))
    return host.start_background(argv, shown=f"stop {name}", marker=_MARKER, timeout=seconds + BOOT_TIMEOUT)


class Faults:
    """The active faults. `state` is the directory of drill.json. All methods raise `KbpgError`."""

    def __init__(self, drill_cluster: DrillCluster, state: Path, *, lab: bool) -> None:
        self._drill_cluster = drill_cluster
        self._progress = undo.drill_progress(drill_cluster, state)
        self._lab = lab
        self._power_guards: dict[str, subprocess.Popen[bytes]] = {}
        self._outage_guards: dict[UndoStep, BackgroundProcess | None] = {}
        self._outage: dict[UndoStep, Inject] = {}

    @property
    def any_active(self) -> bool:
        return bool(self._power_guards or self._outage)

    @property
    def undo_steps(self) -> list[UndoStep]:
        return [*(UndoStep(UndoKind.POWER_ON, name) for name in self._power_guards), *self._outage]

    def write_undo_state_file(self) -> None:
        """Write what the next kbpg has to undo if this one is killed."""
        self._progress.record(UndoPlan("soak", "", (*self.undo_steps, UndoStep(UndoKind.DATABASE))))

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
        for name in names:
            drill_cluster.links.discard_connection(name)
            self._outage.pop(UndoStep(UndoKind.STALL, name), None)  # those processes are gone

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
        # Guards and packet filter rules do not survive a reboot
        self._inject([step for step in self._outage if step.host in names])

    def begin_outage(self, faults: Mapping[UndoStep, Inject]) -> None:
        """Add these faults, each on the host of its undo step."""
        self._outage.update(faults)
        self.write_undo_state_file()
        self._inject(faults)

    def end(self, step: UndoStep) -> None:
        if step.kind == UndoKind.POWER_ON:
            self.power_on()
            return
        undo.run_undo_step(step, self._drill_cluster)
        if guard := self._outage_guards.pop(step, None):
            guard.release()
        del self._outage[step]
        self.write_undo_state_file()

    def end_outage(self) -> None:
        for step in list(self._outage):
            self.end(step)

    def clear(self) -> None:
        self.power_on()
        self.end_outage()

    def _inject(self, steps: Iterable[UndoStep]) -> None:
        links = self._drill_cluster.links
        for step in steps:
            self._outage_guards[step] = links.call_with_retries(step.host, BOOT_TIMEOUT, self._outage[step])
