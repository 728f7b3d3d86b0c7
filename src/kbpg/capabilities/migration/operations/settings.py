"""The inventory's settings that differ between the two clusters of an upgrade."""

import re
from functools import partial

from kbpg.capabilities.migration.services.state import Side
from kbpg.common.errors import Refused
from kbpg.engine.context import Context
from kbpg.inventory.document import Loc
from kbpg.inventory.edit import Edit, TextChange, prepare_key_edits, set_string_value, set_value


def present_side(context: Context) -> Side:
    inventory = context.inventory
    image = inventory.build.images.pgvector
    return Side(inventory.versions.postgresql, inventory.cluster.namespace, image, tuple(context.db_names))


def new_side(old: Side, major: int, stamp: str) -> Side:
    """Raises `Refused`."""
    return Side(major, f"pg{major}-{stamp}", base_image_for(old.base_image, old.major, major), ())


def inventory_edit(context: Context, side: Side) -> Edit:
    """Return the edit that makes the inventory describe this cluster. Raises `UsageError`.

    Two sites must agree on the version, so that is changed for both.
    """
    version = ("versions", "postgresql")
    changes: list[tuple[Loc, TextChange]] = [
        (version, partial(set_value, path=version, value=str(side.major)))
    ]
    names = {("cluster", "namespace"): side.namespace, ("build", "images", "pgvector"): side.base_image}
    changes += [(key, partial(set_string_value, path=key, value=name)) for key, name in names.items() if name]
    return prepare_key_edits(context.inventory.path, changes)


def base_image_for(current: str | None, old: int, new: int) -> str | None:
    """Return `build.images.pgvector` for the new version. Raises `Refused` if its name does not show the version."""
    if current is None:
        return None
    changed, count = re.subn(rf"(?<=pg){old}(?!\d)", str(new), current)
    if not count or "@" in current:
        raise Refused(
            f"cannot derive the base image for PostgreSQL {new} from build.images.pgvector",
            hint=f"use a name with pg{old} in it and without a digest, or remove the key",
        )
    return changed
