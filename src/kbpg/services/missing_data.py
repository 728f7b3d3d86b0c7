"""Tell a db host that never had data from one whose data kbpg cannot see.

An empty directory shows nothing: the volume may be locked, and return with commits that no other node has.
Only the user can declare that data lost. See docs/adr/0034-first-primary.md.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from kbpg.common.errors import Refused
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, FactsByHost, NotKnown
from kbpg.engine.model import Runtime
from kbpg.services.data_directory import Ownership, cluster_record_fact, data_directory_fact
from kbpg.services.layout import host_paths
from kbpg.services.volumes import (
    DataInUseFact,
    MissingLinkTargetFact,
    MissingVolumesFact,
    create_link_target_command,
    late_mount_command,
)

LOST_VOLUME_ADVICE = "mount the volume that has it; if that is lost, mount an empty one in its place"


@dataclass(frozen=True)
class MissingData:
    """The host may have data that is not in its data directory now. `mount_command` is run on the controller."""

    reason: str
    mount_command: str | None = None

    def __str__(self) -> str:
        return self.reason


def data_volumes_fact(context: Context) -> MissingVolumesFact:
    """The path to the WAL passes through every volume that holds the data directory."""
    return MissingVolumesFact((f"{host_paths(context).pgdata}/pg_wal",))


def link_target_fact(context: Context) -> MissingLinkTargetFact:
    return MissingLinkTargetFact(host_paths(context).data_mount)


def data_in_use_fact(context: Context) -> DataInUseFact:
    return DataInUseFact(host_paths(context).pgdata)


def volume_facts(context: Context) -> tuple[Fact[object], ...]:
    return data_volumes_fact(context), link_target_fact(context), data_in_use_fact(context)


def missing_data_facts(context: Context) -> FactsByHost:
    inventory = context.inventory
    facts = (data_directory_fact(inventory), cluster_record_fact(inventory), *volume_facts(context))
    return dict.fromkeys(context.db_names, facts)


def find_missing_data(context: Context, facts: Facts) -> dict[str, MissingData]:
    """Return the db hosts that lack a volume or, once the cluster has been initialized, have no data."""
    data = data_directory_fact(context.inventory)
    may_have_had_data = _may_have_been_initialized(context, facts)
    missing = {}
    for name in context.db_names:
        state = facts.get_or_none(data, name)
        # Data that is visible without the volume is an outdated copy
        if volume := find_unmounted_volume(context, facts, name):
            missing[name] = volume
        elif target := facts.get_or_none(link_target_fact(context), name):
            missing[name] = missing_link_target(context, target)
        elif state and not state.present and may_have_had_data:
            missing[name] = MissingData(f"{state.path} is missing or empty")
    return missing


def find_unmounted_volume(context: Context, facts: Facts, host: str) -> MissingData | None:
    """Mounting it would hide the data of a node that runs beneath it, but the volume may still have newer data."""
    points = facts.get_or_none(data_volumes_fact(context), host)
    if not points:
        return None
    (point,) = points.values()
    if facts.get_or_none(data_in_use_fact(context), host):
        return MissingData(describe_data_beneath_volume(point))
    return unmounted_volume(context, host, point)


def read_unmounted_volumes(runtime: Runtime, names: Iterable[str]) -> dict[str, MissingData]:
    """Raises `HostError` if a host's mounts cannot be read."""
    context = runtime.context
    queries = dict.fromkeys(names, volume_facts(context))
    facts = runtime.refresh_facts(queries)
    for name in queries:
        facts.require(data_volumes_fact(context), name)
    return {name: found for name in queries if (found := find_unmounted_volume(context, facts, name))}


def require_volumes_mounted(runtime: Runtime, names: Sequence[str], action: str, hidden: str) -> None:
    """Raise `Refused` if a volume is not mounted that may have what is `hidden`.

    An empty directory is accepted, but not a dangling link, on which Docker starts no container.
    """
    if missing := read_unmounted_volumes(runtime, names):
        raise Refused(
            f"cannot {action}: {', '.join(missing)} may have {hidden}",
            detail=[*(f"{name}: {why}" for name, why in missing.items()), *describe_mount_commands(missing)],
            hint="if the volume is permanently lost, mount an empty one, or remove it from /etc/fstab",
        )
    context = runtime.context
    detail = []
    for name in names:
        if target := runtime.facts.get_or_none(link_target_fact(context), name):
            detail.append(f"{name}: {missing_link_target(context, target)}:")
            detail.append(f"  {context.ssh_command(name, create_link_target_command(target))}")
    if detail:
        raise Refused(
            f"cannot {action}: a data volume is missing or has been replaced",
            detail=detail,
            hint=f"{LOST_VOLUME_ADVICE}, and run the command above; then try again",
        )


def unmounted_volume(context: Context, host: str, point: str) -> MissingData:
    command = late_mount_command(point, host_paths(context).data_mount)
    return MissingData(f"{point} is in /etc/fstab but not mounted", context.ssh_command(host, command))


def describe_data_beneath_volume(point: str) -> str:
    return f"{point} is in /etc/fstab but not mounted, and PostgreSQL is running on the directory beneath it"


def missing_link_target(context: Context, target: str) -> MissingData:
    return MissingData(f"{host_paths(context).data_mount} is a link to {target}, which is missing")


def _may_have_been_initialized(context: Context, facts: Facts) -> bool:
    """Any host's record counts, because a host's own may be on the missing volume."""
    try:
        records = [facts.get(cluster_record_fact(context.inventory), name) for name in context.db_names]
    except NotKnown:
        return True
    return any(record and Ownership.from_record(record.text).system_identifier for record in records)


def describe_mount_commands(found: Mapping[str, object]) -> list[str]:
    """Return the lines that tell how to mount the volumes of those hosts in `found` that lack one."""
    return [
        line
        for name, each in found.items()
        if isinstance(each, MissingData) and each.mount_command
        for line in (
            f"{name}: unlock the volume if it is encrypted, and mount it:",
            f"  {each.mount_command}",
        )
    ]
