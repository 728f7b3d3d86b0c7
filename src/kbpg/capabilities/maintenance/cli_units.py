"""`kbpg maintenance units`: write the controller's systemd units."""

import os
import pwd
import shlex
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from kbpg.cli.console import Console, Line, Style, require_confirmation
from kbpg.cli.report.files import prepare_report_directory
from kbpg.common.errors import UsageError, describe_os_error
from kbpg.common.local import expand_tilde, replace_file
from kbpg.common.prompts import IDENTITY_VARIABLE
from kbpg.credentials import storage
from kbpg.engine.options import Options
from kbpg.inventory.load import load
from kbpg.inventory.maintenance import TIMER_MINUTES
from kbpg.inventory.model import Inventory
from kbpg.services.templates import render

SYSTEM_DIRECTORY = Path("/etc/systemd/system")


def write_units(options: Options, console: Console, directory: Path, *, for_user_manager: bool) -> None:
    inventory = load(options.inventory_path)
    units = render_units(inventory, None if for_user_manager else _account_name(), _environment())
    if not units:
        raise UsageError(
            f"{inventory.path} has neither a `maintenance:` nor a `monitoring:` section",
            hint="see docs/maintenance.md",
        )
    prepare_report_directory(directory)
    try:
        if differing := [unit.name for unit in units if _differs(directory / unit.name, unit)]:
            require_confirmation(options, console, f"replace {', '.join(differing)} in {directory}?")
        for unit in units:
            replace_file(directory / unit.name, unit.text.encode(), mode=0o644)
    except OSError as error:
        raise UsageError(f"could not write the units to {directory}: {describe_os_error(error)}") from error
    names = [unit.name for unit in units]
    commands = _user_commands(directory, units) if for_user_manager else _system_commands(directory, units)
    lines = [
        Line(f"wrote {', '.join(names)} to {directory}", Style.GOOD),
        *map(Line, _requirements(inventory)),
        Line(),
        Line("next steps", Style.TITLE),
        *(Line(f"  {shlex.join(argv)}") for argv in commands),
    ]
    console.report({"directory": str(directory), "files": names}, lines)


def _differs(file: Path, unit: Unit) -> bool:
    return file.exists() and file.read_bytes() != unit.text.encode()


def _account_name() -> str:
    try:
        return pwd.getpwuid(os.geteuid()).pw_name
    except KeyError:
        return str(os.geteuid())


def _environment() -> dict[str, str]:
    """The variable may also hold the key itself, which must not get into a unit: every user can read those."""
    identity = expand_tilde(os.environ.get(IDENTITY_VARIABLE, ""))
    is_file = os.path.isfile(identity)  # noqa: PTH113 (Path.is_file raises an error that quotes a long key)
    return {IDENTITY_VARIABLE: str(identity.absolute())} if is_file else {}


def _requirements(inventory: Inventory) -> Iterator[str]:
    yield "the SSH key must work without an agent or a passphrase, and sudo on the hosts without a prompt"
    if storage.is_encrypted(storage.locate(inventory.credentials_path)):
        key = _environment().get(IDENTITY_VARIABLE, "one of this user's default key files")
        yield f"the credentials are encrypted: {key} must decrypt them without a passphrase"


def _system_commands(directory: Path, units: Sequence[Unit]) -> Iterator[list[str]]:
    if directory.resolve() != SYSTEM_DIRECTORY:
        yield ["sudo", "cp", *(str(directory / unit.name) for unit in units), str(SYSTEM_DIRECTORY)]
    yield ["sudo", "systemctl", "daemon-reload"]
    yield ["sudo", "systemctl", "enable", "--now", *(unit.name for unit in units if unit.can_be_enabled)]


def _user_commands(directory: Path, units: Sequence[Unit]) -> Iterator[list[str]]:
    yield ["loginctl", "enable-linger"]
    yield ["systemctl", "--user", "link", *(str(directory.absolute() / unit.name) for unit in units)]
    yield ["systemctl", "--user", "enable", "--now", *(unit.name for unit in units if unit.can_be_enabled)]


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
