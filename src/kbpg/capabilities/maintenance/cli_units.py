"""`kbpg maintenance units`: write the controller's systemd units."""

from __future__ import annotations

import os
import pwd
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path

from kbpg.capabilities.maintenance.units import Unit, render_units
from kbpg.cli.console import Console, Line, Style, require_confirmation
from kbpg.cli.report.files import prepare_report_directory
from kbpg.common.errors import UsageError, describe_os_error
from kbpg.common.local import expand_tilde, replace_file
from kbpg.common.prompts import IDENTITY_VARIABLE
from kbpg.credentials import storage
from kbpg.engine.options import Options
from kbpg.inventory.load import load
from kbpg.inventory.model import Inventory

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
