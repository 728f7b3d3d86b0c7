"""The controller's systemd units."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial

from kbpg.inventory.maintenance import TIMER_MINUTES
from kbpg.inventory.model import Inventory
from kbpg.services.templates import render


@dataclass(frozen=True)
class Unit:
    name: str
    text: str

    @property
    def can_be_enabled(self) -> bool:
        return "[Install]" in self.text.splitlines()


def render_units(inventory: Inventory, user: str | None, environment: Mapping[str, str]) -> list[Unit]:
    """Without a `user`, they are for a user's own service manager."""
    name = f"{inventory.cluster.name}-{inventory.site.name}" if inventory.site else inventory.cluster.name
    # systemd rejects quotes and backslashes in the path of the program itself, but not in arguments
    argv = ["/usr/bin/env", sys.executable, "-P", "-m", "kbpg", "-i", str(inventory.path.absolute())]
    render_unit = partial(
        render,
        name=name,
        user=user,
        kbpg=" ".join(_quote(word).replace("$", "$$") for word in argv),
        environment=[_quote(f"{variable}={value}") for variable, value in environment.items()],
        minutes=TIMER_MINUTES,
    )
    units = []
    if inventory.maintenance:
        units.append(
            Unit(f"kbpg-maintenance-{name}.service", render_unit("maintenance/maintenance.service.j2"))
        )
        units.append(Unit(f"kbpg-maintenance-{name}.timer", render_unit("maintenance/maintenance.timer.j2")))
    if inventory.monitoring:
        units.append(Unit(f"kbpg-watch-{name}.service", render_unit("maintenance/watch.service.j2")))
    return units


def _quote(word: str) -> str:
    """See "Quoting" in systemd.syntax(7), and "Specifiers" in systemd.unit(5)."""
    escaped = "".join(map(_escape_byte, os.fsencode(word))).replace("%", "%%")
    return f'"{escaped}"' if " " in escaped else escaped


def _escape_byte(byte: int) -> str:
    character = chr(byte)
    is_plain = " " <= character <= "~" and character not in "\"'\\"
    return character if is_plain else f"\\x{byte:02x}"
