"""What `kbpg recover` could not rebuild, and what the operator can do about it."""

import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from kbpg.cluster.records.applied import AppliedRecord
from kbpg.cluster.records.snapshot import snapshot_of_contents
from kbpg.common.local import format_kbpg_command
from kbpg.common.text import escape_unprintable
from kbpg.inventory.load import format_key_path
from kbpg.inventory.model import Inventory
from kbpg.operations.recover.inventories import RecoveredInventories


@dataclass(frozen=True)
class Gap:
    """Something that was not recovered. It is `expected` if no host ever has it."""

    what: str
    why: str
    remedy: str
    expected: bool = False


def shown_path(path: Path) -> str:
    return os.path.relpath(os.path.realpath(path))


def inventory_gaps(inventory: Inventory, record: AppliedRecord, files: RecoveredInventories) -> Iterator[Gap]:
    revision = record.revisions[-1]
    if error := inventory.pair_error:
        yield Gap("a matching pair of inventories", "; ".join(error.problems), "correct the files by hand")
    if revision.result in ("failed", "unfinished"):
        why = f"the last run, {revision.origin}, is recorded as {revision.result}"
        yield Gap(
            "an inventory that is known to work",
            why,
            format_kbpg_command(files.own, "inventory", "history"),
            expected=True,
        )
    for site in inventory.sites:
        if site.sources.own:
            snapshot = snapshot_of_contents(site.sources.own, site.sources.shared, record.fingerprint)
            for key in snapshot.unresolved_keys:
                remedy = (
                    "replace the placeholder, or remove the key, before a command that applies the inventory"
                )
                yield Gap(f"{key} in {shown_path(site.path)}", "it may be a secret", remedy, expected=True)
    for loc, path in files.dropped.items():
        remedy = f"it is null now; if you need it, set it again (the record has {escape_unprintable(path)})"
        yield Gap(format_key_path(loc), "no host has this file", remedy, expected=True)
