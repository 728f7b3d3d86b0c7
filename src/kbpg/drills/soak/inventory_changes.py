"""Soak events that apply a changed copy of the inventory, and then the inventory again."""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from typing import Any

from kbpg.drills.soak import checks
from kbpg.drills.soak.state import Soak
from kbpg.inventory.document import parse_yaml
from kbpg.inventory.load import read_inventory_bytes
from kbpg.inventory.model import Inventory
from kbpg.services.consensus_record import other_store

COPY_NAME = ".soak-inventory.yaml"
"""It is in the inventory's directory, so that relative paths and the state directory are the same."""


def migrate_consensus_and_back(soak: Soak, random: Random) -> str:
    store = other_store(soak.drill_cluster.context.inventory.consensus)
    _apply_and_revert(soak, lambda settings: {**settings, "consensus": store})
    return f"to {store}, and back"


def replace_images_and_back(soak: Soak, random: Random) -> str:
    """`kbpg images update` would replace nothing, because a lab's packages seldom change."""

    def with_new_revision(settings: Any) -> object:
        return {**settings, "build": {**(settings.get("build") or {}), "revision": revision}}

    revision = f"soak-{random.getrandbits(32):08x}"
    _apply_and_revert(soak, with_new_revision)
    return "and rolled back"


def shrink_and_grow(soak: Soak, random: Random) -> str:
    def with_one_host(settings: Any) -> object:
        """A single host cannot have `synchronous: strict`, so it gets the default."""
        cluster = {key: value for key, value in settings["cluster"].items() if key != "synchronous"}
        return {**settings, "cluster": cluster, "db": [settings["db"][index]]}

    names = soak.drill_cluster.context.db_names
    index = names.index(random.choice(soak.drill_cluster.context.topology.voters))
    _apply_and_revert(soak, with_one_host)
    return f"to {names[index]} alone, and back"


def add_and_remove_access_rule(soak: Soak, random: Random) -> str:
    inventory = soak.drill_cluster.context.inventory
    name = inventory.cluster.app_user
    access = {"databases": [*inventory.database_names, "postgres"]}

    def restrict(settings: Any) -> object:
        roles = {role["name"]: role for role in settings.get("roles") or ()}
        roles[name] = {**roles.get(name, {}), "name": name, "access": access}
        return {**settings, "roles": list(roles.values())}

    _apply_and_revert(soak, restrict)
    return f"for {name}, and back"


def skip_reason_for_migration(inventory: Inventory, lab: bool) -> str:
    if inventory.topology.replica_only:
        return "the cluster has replica-only hosts"
    return "" if lab else "it would need the ports and images of the other consensus store"


def _apply_and_revert(soak: Soak, change: Callable[[Any], object]) -> None:
    with changed_inventory(soak, change):
        soak.clients.await_commits()


@contextmanager
def changed_inventory(soak: Soak, change: Callable[[Any], object]) -> Iterator[str]:
    """Apply a changed copy of the inventory and yield its path. Unless that fails, apply the inventory again."""
    inventory = soak.drill_cluster.context.inventory
    root, _ = parse_yaml(read_inventory_bytes(inventory.path))
    copy = inventory.directory / COPY_NAME
    copy.write_text(json.dumps(change(root.value)), encoding="utf-8")
    try:
        soak.kbpg("--inventory", str(copy), "apply-all")
        yield str(copy)
    finally:
        copy.unlink()
    soak.kbpg("apply-all")
    soak.reload_credentials()
    checks.check_live_rows(soak)
