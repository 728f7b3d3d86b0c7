"""What prevents an upgrade or an import. The SQL checks are in on_host/migration/obstacles.py."""

from collections.abc import Iterable, Iterator, Mapping

from kbpg.capabilities.backup.operations.restore_undo import list_pre_restore_data
from kbpg.capabilities.backup.services.restore_state import pending_restore
from kbpg.capabilities.migration.services.agent import call_agent, local_server
from kbpg.capabilities.migration.services.protection import describe_assumption, describe_gaps
from kbpg.capabilities.migration.services.state import Upgrade, read_import
from kbpg.cluster.replicas import (
    DirectorySpaceFact,
    disk_space_for_clone,
    find_primary,
    list_switchover_candidates,
)
from kbpg.common.errors import HostError, Refused
from kbpg.common.local import format_kbpg_command
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import Runtime, Status
from kbpg.engine.run import Run
from kbpg.engine.transport.host import Writer
from kbpg.inventory.model import Inventory
from kbpg.on_host.migration import messages
from kbpg.on_host.migration.messages import Obstacle
from kbpg.on_host.migration.rules import IN_PLACE, LIVE
from kbpg.services.layout import host_paths
from kbpg.services.patroni import ConfigFact
from kbpg.services.sql_facts import RowsFact
from kbpg.steps import all_steps
from kbpg.steps.images import patroni_image
from kbpg.steps.resources.collations import require_same_collations
from kbpg.steps.resources.container import ONE_OFF_OPTIONS
from kbpg.steps.resources.extensions import list_extension_files, preloaded_libraries

PROBE_TIMEOUT = 30.0
CONVERSION_SPACE = 512 << 20
"""Bytes for the new catalogs and WAL, and a copy of the old programs."""
_COLUMN_VERSIONS_QUERY = "select 1 from pg_catalog.pg_attribute where attoptions::text ~ 'pg_attver=' limit 1"
_COUNT_COLUMN_VERSION_FUNCTIONS = (
    'grep -c binary_upgrade_set_next_attribute_versions "$(pg_config --sharedir)/postgres.bki" || [ $? = 1 ]'
)


def read_disk_space(runtime: Runtime) -> dict[str, tuple[int, int]]:
    """Return the size of the data and the free space, in bytes, by db host. Raises `HostError`."""
    paths = host_paths(runtime.context)
    names = runtime.context.db_names
    fact = DirectorySpaceFact(paths.data_mount, paths.pgdata)
    facts = runtime.refresh_facts(dict.fromkeys(names, (fact,)))
    return {name: facts.require(fact, name) for name in names}


def disk_obstacles(needed: Mapping[str, int], free: Mapping[str, int]) -> Iterator[Obstacle]:
    short = [
        f"{name}: {needed[name] >> 20} MB needed, {free[name] >> 20} MB free"
        for name in needed
        if free[name] < needed[name]
    ]
    if short:
        yield Obstacle(
            "disk-space", "there is not enough disk space", "free some, or enlarge the disks", short
        )


def _differences_from_inventory(runtime: Runtime) -> list[str]:
    """Return what `plan` reports. As in `apply-all`, a probe is a condition to wait for."""
    for _ in runtime.poll(PROBE_TIMEOUT):
        report = Run(runtime.context, runtime.hosts, runtime.controller).plan(
            all_steps(runtime.context.capabilities)
        )
        differing = [each for each in report.outcomes if each.status is not Status.OK]
        if not differing or not all(each.is_probe for each in differing):
            break
    return [f"{each.place}: {each.resource}" for each in differing]


def _cluster_obstacles(runtime: Runtime, primary: str) -> Iterator[Obstacle]:
    if differing := _differences_from_inventory(runtime):
        yield Obstacle(
            "drift", "the cluster is unhealthy or differs from the inventory", "run kbpg apply-all", differing
        )
    if behind := [
        each.describe() for each in list_switchover_candidates(runtime, primary) if each.state != "streaming"
    ]:
        yield Obstacle("replicas", "replicas are not streaming", "run kbpg diagnose", behind)
    if kept := list_pre_restore_data(runtime) or pending_restore(runtime):
        hosts = list(kept) if isinstance(kept, dict) else [kept.to]
        yield Obstacle(
            "restore-data",
            "data from a restore is kept, which the new version could not use",
            "run kbpg restore discard",
            hosts,
        )
    if importing := read_import(runtime):
        yield Obstacle(
            "import",
            "an import is in progress",
            "run kbpg import cutover or kbpg import abort",
            [importing.source_name],
        )
    space = read_disk_space(runtime)
    clone = disk_space_for_clone(space[primary][0])
    needed = {name: max(CONVERSION_SPACE, clone - size) for name, (size, _) in space.items()}
    if not runtime.context.inventory.has_failover:  # pg_upgrade copies the data
        needed[primary] = clone + CONVERSION_SPACE
    yield from disk_obstacles(needed, {name: free for name, (_, free) in space.items()})


def _image_obstacles(runtime: Runtime, primary: str, image: str, files: Iterable[str]) -> Iterator[Obstacle]:
    config = ConfigFact(runtime.context.inventory.ports.patroni)
    libraries = preloaded_libraries(runtime.refresh_facts({primary: (config,)}).get(config, primary))
    if missing := [name for name in libraries if "/" not in name and f"{name}.so" not in files]:
        yield Obstacle(
            "library-missing",
            "the new image lacks preloaded libraries",
            "add their packages to the inventory",
            missing,
        )
    try:
        require_same_collations(runtime, primary, image)
    except Refused as error:
        fix = (
            "first update the current version's image to the same libraries (kbpg images update), or use "
            "kbpg import"
        )
        yield Obstacle(
            "collation", "the new image changes collations, so indexes would miss rows", fix, error.detail
        )


def minor_release_obstacles(
    runtime: Runtime, primary: str, builder: Writer, image: str
) -> Iterator[Obstacle]:
    """Minor releases such as 17.12 give every column a `pg_attver`, which earlier ones such as 18.6 reject."""
    fact = RowsFact(runtime.context.superuser_login(), "column versions", _COLUMN_VERSIONS_QUERY)
    if not runtime.refresh_facts({primary: (fact,)}).get(fact, primary):
        return
    in_image = ["docker", "run", "--pull", "never", *ONE_OFF_OPTIONS, image]
    if builder.run([*in_image, "sh", "-c", _COUNT_COLUMN_VERSION_FUNCTIONS]).stdout.strip() == "0":
        yield Obstacle(
            "version",
            "the new image's minor release is older than the running one, so pg_upgrade would fail on pg_attver",
            "use a base image with a current minor release of the new version",
        )


def standby_obstacles(standby: Runtime) -> Iterator[Obstacle]:
    if differing := _differences_from_inventory(standby):
        problem = "the standby site is unhealthy or differs from its inventory"
        command = format_kbpg_command(standby.context.inventory.path, "apply-all")
        yield Obstacle("standby-drift", problem, f"run {command}", differing)


def protection_notes(inventory: Inventory, state: Upgrade) -> Iterator[Obstacle]:
    if gaps := describe_gaps(inventory, state):
        problem = f"some protection is missing for a time; the estimates hold {describe_assumption(state)}"
        fix = "cut over when you can do without it"
        if state.role:
            fix += ", and run kbpg upgrade finish soon"
        yield Obstacle("protection-missing", problem, fix, gaps, blocking=False)


def upgrade_obstacles(runtime: Runtime, new: Runtime, builder: Writer, *, in_place: bool) -> list[Obstacle]:
    """Return the obstacles, the blocking ones first. `builder` has the image of `new`. Raises `KbpgError`."""
    inventory = runtime.context.inventory
    primary = find_primary(runtime)
    image = patroni_image(new.context).name
    major = new.context.inventory.versions.postgresql
    files = list_extension_files(builder, image)
    try:
        found = [
            *_cluster_obstacles(runtime, primary),
            *minor_release_obstacles(runtime, primary, builder, image),
            *_image_obstacles(runtime.for_place(builder.name), primary, image, files),
        ]
    except NotKnown as error:
        raise HostError(primary, error.reason, hint="kbpg diagnose") from error
    request = messages.CheckUpgrade(
        server=local_server(runtime.context),
        mode=IN_PLACE if in_place else LIVE,
        hosts=len(inventory.db) + bool(inventory.site),
        image=messages.Image(major, sorted(files)),
    )
    found += call_agent(runtime.hosts[primary], request)
    return sorted(found, key=lambda each: not each.blocking)
