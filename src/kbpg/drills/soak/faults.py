"""Faults that last: hosts without power, and a repository outage.

Each is recorded in drill.json before it begins, and has a guard process or a timer that ends it if kbpg is killed.
"""

from __future__ import annotations

import subprocess
from collections.abc import Collection
from pathlib import Path

from kbpg.backup.drills.backups import repository_ports
from kbpg.drills import host_faults, undo
from kbpg.drills.observer import DrillCluster
from kbpg.drills.undo import BOOT_TIMEOUT, UndoKind, UndoPlan, UndoStep
from kbpg.hosts.host import BackgroundProcess, Writer
from kbpg.services.layout import repository_server_name

MAX_OUTAGE_SECONDS = 120.0
"""Seconds that an outage is expected to last at most; `host_faults.block_outgoing_ports` adds its own margin."""
_MARKER = "kbpg-drill:stopped"
# Both guards act when their standard input closes. The delay lets a power-off command finish that is still running.
_POWER_GUARD = 'read -r _ || { sleep 5; exec "$@"; }'
_SERVER_GUARD = f"""
trap '' HUP PIPE
docker stop --time 1 "$1" >/dev/null || exit
echo {_MARKER}
cat >/dev/null
docker start "$1" >/dev/null 2>&1
"""


class Faults:
    """The active faults. `state` is the directory of drill.json. All methods raise `KbpgError`."""

    def __init__(self, ground: DrillCluster, state: Path, *, lab: bool) -> None:
        self._ground, self._state, self._lab = ground, state, lab
        inventory = ground.context.inventory
        self._server = inventory.repository_host
        self._ports = [
            port for port in repository_ports(inventory) if not self._server or port != inventory.ports.backup
        ]
        self._power_guards: dict[str, subprocess.Popen[bytes]] = {}
        self._server_guard: BackgroundProcess | None = None
        self._outage: list[UndoStep] = []

    @property
    def any_active(self) -> bool:
        """Return whether any fault is active."""
        return bool(self._power_guards or self._outage)

    def write_undo_state_file(self) -> None:
        """Write what the next kbpg has to undo if this one is killed."""
        power = [UndoStep(UndoKind.POWER_ON, name) for name in self._power_guards]
        undo.write_state_file(
            self._state, UndoPlan("soak", "", (*power, *self._outage, UndoStep(UndoKind.DATABASE)))
        )

    def power_off(self, *names: str) -> None:
        """Cut the power of these hosts."""
        ground = self._ground
        for name in names:
            _, power_on = host_faults.power_control_commands(ground.context.inventory, name, lab=self._lab)
            self._power_guards[name] = subprocess.Popen(
                ["sh", "-c", _POWER_GUARD, "kbpg-drill", *power_on],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
        self.write_undo_state_file()
        host_faults.power_off_hosts(ground.context, ground.controller, *names)

    def power_on(self) -> None:
        """Start the hosts that are off and wait for SSH. A repository outage continues."""
        ground, names = self._ground, list(self._power_guards)
        if not names:
            return
        host_faults.power_on_hosts(ground.context, ground.controller, *names)
        for name in names:
            ground.links.discard_connection(name)
            ground.links.call_with_retries(name, BOOT_TIMEOUT, lambda host: host.run(["true"]))
            self._power_guards.pop(name).communicate(b"\n")
        self.write_undo_state_file()
        self._apply_outage(names)  # guards and packet filter rules do not survive a reboot

    def stop_repository(self) -> None:
        """Stop the repository server on its proxy, and drop the db hosts' packets to external repositories."""
        self._outage = [UndoStep(UndoKind.REPOSITORY_SERVER, self._server.name)] if self._server else []
        self._outage += [
            UndoStep(UndoKind.REPOSITORY, name) for name in self._ground.context.db_names if self._ports
        ]
        self.write_undo_state_file()
        self._apply_outage([act.host for act in self._outage])

    def start_repository(self) -> None:
        """End the repository outage, if there is one."""
        ground = self._ground
        for act in self._outage:
            undo.run_undo_step(act, ground.context, ground.links, ground.controller)
        if self._server_guard:
            self._server_guard.release()
        self._outage, self._server_guard = [], None
        self.write_undo_state_file()

    def clear(self) -> None:
        """End all faults."""
        self.power_on()
        self.start_repository()

    def _apply_outage(self, names: Collection[str]) -> None:
        for act in self._outage:
            if act.host in names:
                fault = (
                    self._stop_repository_server
                    if act.kind is UndoKind.REPOSITORY_SERVER
                    else self._drop_packets
                )
                self._ground.links.call_with_retries(act.host, BOOT_TIMEOUT, fault)

    def _stop_repository_server(self, host: Writer) -> None:
        argv = [
            "setsid",
            "--wait",
            "sh",
            "-c",
            _SERVER_GUARD,
            "kbpg-drill",
            repository_server_name(self._ground.context),
        ]
        self._server_guard = host.start_background(
            argv, shown="stop the repository server", marker=_MARKER, timeout=BOOT_TIMEOUT
        )

    def _drop_packets(self, host: Writer) -> None:
        host_faults.block_outgoing_ports(host, self._ports, MAX_OUTAGE_SECONDS)
