"""The soak event in which a second checkout falls behind, and must be refused."""

import shutil
from collections.abc import Callable
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from kbpg.common.errors import KbpgError, Refused
from kbpg.common.local import STATE_DIRECTORY
from kbpg.drills.soak.inventory_changes import changed_inventory
from kbpg.drills.soak.state import Soak
from kbpg.inventory.model import Inventory


def skip_reason(inventory: Inventory, lab: bool) -> str:
    if not lab or Path(inventory.credentials).parent != Path("credentials"):
        return "it would copy the credentials"
    return "" if inventory.cluster.protect else "the inventory does not set cluster.protect"


def apply_outdated_files(rotate: Callable[[Soak, Random], str], soak: Soak, random: Random) -> str:
    inventory = soak.drill_cluster.context.inventory
    timeout = {"query_wait_timeout": inventory.pgbouncer.query_wait_timeout + 1}
    with TemporaryDirectory() as directory:
        ignore = shutil.ignore_patterns(STATE_DIRECTORY, ".git")
        shutil.copytree(inventory.directory, directory, symlinks=True, ignore=ignore, dirs_exist_ok=True)
        copy = Path(directory, inventory.path.name)
        with changed_inventory(
            soak, lambda old: {**old, "pgbouncer": (old.get("pgbouncer") or {}) | timeout}
        ):
            _expect_refusal(soak, copy, "is outdated")
        rotated = rotate(soak, random)
        _expect_refusal(soak, copy, "are superseded")
    return f"refused, after rotating {rotated}"


def _expect_refusal(soak: Soak, inventory: Path, reason: str) -> None:
    try:
        soak.kbpg("--inventory", str(inventory), "apply-all")
    except Refused as error:
        if not any(reason in line for line in error.detail):
            raise KbpgError(f"{error.message}, for another reason", detail=error.detail) from error
    else:
        raise KbpgError("apply-all accepted outdated files")
