"""Preflight checks of a db host's data directory, and of what is fixed once the cluster is initialized."""

from collections.abc import Mapping
from typing import Any

from kbpg.cluster.outage.reader import OutageReader
from kbpg.cluster.outage.refusals import why_not_start
from kbpg.cluster.outage.state import Outage
from kbpg.cluster.outage.verdict import decide
from kbpg.common.local import format_kbpg_command
from kbpg.engine.facts import Facts, NotKnown
from kbpg.inventory.model import Inventory
from kbpg.services.data_directory import (
    Ownership,
    check_data_ownership,
    cluster_record_fact,
    data_directory_fact,
    describe_identifier_mismatch,
    inspection_commands,
    ownership_record_path,
    parse_json_object,
)
from kbpg.services.docker import DB_CONTAINERS, LABEL_SPEC
from kbpg.services.layout import CONTAINER_DATA_PATH, PATRONI, Layout
from kbpg.services.machine import SystemFact
from kbpg.services.missing_data import find_unmounted_volume
from kbpg.services.patroni import NodeFact
from kbpg.steps.resources.adoption import PREPARATION_GUIDE, AdoptionCheck, is_mounted
from kbpg.steps.resources.identity import immutable_ports, is_adoption_in_progress, is_cluster_initialized
from kbpg.steps.resources.preflight.subject import PreflightProblem, PreflightSubject

ADOPT_COMMAND = "kbpg apply-all --adopt"
"""The command that takes over a cluster that kbpg did not create."""


def is_in_initialized_cluster(subject: PreflightSubject) -> bool:
    """Return whether this host belongs to an initialized cluster: its record has a system identifier.

    A proxy has no record, so that of any db host counts. A new db host still has to be installed.
    """
    records = subject.get_fact_by_host(cluster_record_fact(subject.inventory), db=True)
    if subject.host.role == "db":
        records = {name: record for name, record in records.items() if name == subject.host.name}
    return any(record and Ownership.from_record(record.text).system_identifier for record in records.values())


def check_data_directory(subject: PreflightSubject) -> PreflightProblem | None:
    """The data directory is empty or belongs to this cluster."""
    inventory = subject.inventory
    if subject.is_excluded(subject.host.name):
        return None
    seen = subject.get_fact(data_directory_fact(inventory))
    found = subject.get_fact(cluster_record_fact(inventory))
    record = Ownership.from_record(found.text if found else None)
    why = check_data_ownership(seen, record, inventory.cluster.name, inventory.versions.postgresql)
    namespace = parse_json_object(found.text if found else None).get("namespace")
    if why is None and seen.present and namespace != inventory.cluster.namespace:
        return PreflightProblem(
            "cluster.namespace differs from the one that this node uses; a node in another one would "
            "become a second primary",
            f"set cluster.namespace: {namespace or 'null'}",
        )
    if why is None:
        if is_partly_adopted(subject) and not subject.adopting:
            hint = f"run {ADOPT_COMMAND} to finish the adoption"
            return PreflightProblem("the cluster is only partly adopted", hint)
        return None
    if seen.version.isdecimal() and not check_data_ownership(
        seen, record, inventory.cluster.name, int(seen.version)
    ):
        return PreflightProblem(
            why,
            f"set versions.postgresql: {seen.version}; to change the major version of the data, run kbpg upgrade",
        )
    commands = inspection_commands(seen, inventory.images.pgvector)
    detail = (
        ("to inspect it without changing it, run on the host:", *(f"  {line}" for line in commands))
        if commands
        else ()
    )
    leave = "kbpg will not touch this data: move it elsewhere, or choose another cluster.base_dir"
    if record.cluster and record.cluster != inventory.cluster.name:
        return PreflightProblem(
            why, f"if this is your cluster, set cluster.name: {record.cluster}; otherwise {leave}", detail
        )
    if record.cluster and (outage := _find_outage(subject)):
        advice = decide(outage).advice(format_kbpg_command(inventory.path))
        return PreflightProblem(why, f"keep this data until there is a primary; {advice}", detail)
    if record.cluster and not seen.readable:
        return PreflightProblem(
            why, "kbpg diagnose shows whether a clone of the primary can replace it", detail
        )
    if not record.cluster and seen.path == data_directory_fact(inventory).mount:
        hint = f"{leave}; to adopt its cluster, first move it into pgdata ({PREPARATION_GUIDE})"
        return PreflightProblem(why, hint, detail)
    if not has_unrecorded_data(inventory, subject.facts, subject.host.name):
        return PreflightProblem(why, leave, detail)
    check = AdoptionCheck(subject.context, subject.facts)
    if not (check.has_primary or subject.adopting):
        return PreflightProblem(why, leave, detail)
    if doubts := check.find_obstacles(subject.host.name):
        hint = f"{leave}; or fix what prevents its adoption (docs/adopting.md)"
        return PreflightProblem(
            why, hint, ("the cluster cannot be adopted:", *(f"  {line}" for line in doubts), *detail)
        )
    if subject.adopting:
        return None
    return PreflightProblem(
        why, f"this cluster is running: {ADOPT_COMMAND} takes it over, one node at a time (docs/adopting.md)"
    )


def is_partly_adopted(subject: PreflightSubject) -> bool:
    found = subject.facts.get_or_none(cluster_record_fact(subject.inventory), subject.host.name)
    return is_adoption_in_progress(parse_json_object(found.text if found else None))


def has_unrecorded_data(inventory: Inventory, facts: Facts, host: str) -> bool:
    """Return whether the host is known to have data whose only problem is that it has no cluster record."""
    seen = facts.get_or_none(data_directory_fact(inventory), host)
    if seen is None or not seen.present:
        return False
    try:
        found = facts.get(cluster_record_fact(inventory), host)
    except NotKnown:
        return False
    if Ownership.from_record(found.text if found else None).cluster:
        return False
    ours = Ownership(inventory.cluster.name, "")
    return check_data_ownership(seen, ours, inventory.cluster.name, inventory.versions.postgresql) is None


def check_system_identifiers(subject: PreflightSubject) -> PreflightProblem | None:
    """All db hosts have the same system identifier."""
    inventory = subject.inventory
    states = subject.get_fact_by_host(data_directory_fact(inventory), db=True)
    records = subject.get_fact_by_host(cluster_record_fact(inventory), db=True)
    identifiers = {}
    for host in inventory.db:
        state = states.get(host.name)
        record = records.get(host.name)
        found = {
            state.system_identifier if state else "",
            Ownership.from_record(record.text).system_identifier if record else "",
        }
        identifiers[host.name] = frozenset(found - {""})
    why = describe_identifier_mismatch(subject.host.name, identifiers)
    if why is None:
        return None
    return PreflightProblem(
        f"{why}: all db hosts must have the same cluster's data",
        f"determine which data is correct; kbpg will not touch {data_directory_fact(inventory).mount}",
    )


def _find_outage(subject: PreflightSubject) -> Outage | None:
    """Return None unless the cluster has been initialized, and no node reports itself as its primary."""
    context, facts = subject.context, subject.facts
    records = subject.get_fact_by_host(cluster_record_fact(subject.inventory), db=True).values()
    recorded = {Ownership.from_record(record.text).system_identifier for record in records if record} - {""}
    nodes = subject.get_fact_by_host(NodeFact(subject.inventory.ports.patroni), db=True).values()
    has_primary = any(node.is_primary and node.system_identifier in recorded for node in nodes)
    if not recorded or has_primary:
        return None
    unreachable = frozenset(name for name in context.host_names if facts.get_error(SystemFact(), name))
    return OutageReader(context, facts, unreachable).read()


def check_majority_has_data(subject: PreflightSubject) -> PreflightProblem | None:
    """A recorded cluster has a primary, or this host has its data, or a majority of the db hosts do."""
    outage = _find_outage(subject)
    refused = why_not_start(outage, subject.host.name) if outage else None
    if outage is None or refused is None:
        return None
    hint = refused.hint or ""
    if not any(node.is_readable for node in outage.voters):
        path = ownership_record_path(subject.inventory.cluster.base_dir)
        removal = f"run `docker rm -f {PATRONI}` and remove {path} on every db host"
        hint += f"; to create a new, empty cluster, {removal}"
    return PreflightProblem(refused.message, hint, refused.detail)


def check_no_hidden_cluster(subject: PreflightSubject) -> PreflightProblem | None:
    """Before the first db host initializes a cluster, no db host shows signs of one whose files are out of sight.

    A host gets its record before its container, so a container without a record has lost its files.
    """
    context = subject.context
    if subject.host.name != subject.inventory.first_db.name:
        return None
    if is_cluster_initialized(context, subject.facts):
        return None
    records = subject.get_fact_by_host(cluster_record_fact(subject.inventory), db=True)
    containers = subject.get_fact_by_host(DB_CONTAINERS, db=True)
    signs = []
    for name in context.db_names:
        labels = containers.get(name, {}).get(PATRONI, {}).get("Config", {}).get("Labels") or {}
        if volume := find_unmounted_volume(context, subject.facts, name):
            signs.append(f"{name}: {volume}")
        elif LABEL_SPEC in labels and name not in records:
            signs.append(f"{name}: it has kbpg's container {PATRONI}, but none of its files")
    if not signs:
        return None
    return PreflightProblem(
        "a new cluster would be initialized, but the db hosts may already have one",
        f"mount the volumes that hold {subject.inventory.cluster.base_dir}; if they are permanently lost, remove "
        f"them from /etc/fstab, and run `docker rm -f {PATRONI}` on those hosts",
        tuple(signs),
    )


def check_immutable_settings(subject: PreflightSubject) -> PreflightProblem | None:
    """Settings that cannot change after initialization still have their recorded values."""
    inventory = subject.inventory
    found = subject.facts.get_or_none(cluster_record_fact(inventory), subject.host.name)
    differing = _describe_changed_ports(inventory, parse_json_object(found.text if found else None))
    containers = subject.facts.get_or_none(subject.needs.containers, subject.host.name) or {}
    mount = data_directory_fact(inventory).mount
    if PATRONI in containers and (source := _data_mount_source(containers[PATRONI], mount)) != mount:
        base = source.removesuffix(Layout("").data_mount) or "unknown"
        differing.insert(0, f"cluster.base_dir: recorded {base}, inventory has {inventory.cluster.base_dir}")
    if not differing:
        return None
    return PreflightProblem(
        f"{'; '.join(differing)}: cannot be changed after the cluster is created",
        "restore the recorded value in the inventory",
    )


def _data_mount_source(container: Mapping[str, Any], mount: str) -> str:
    """Return the host directory that the container mounts for data; "" if there is none.

    A container that was started by hand may mount it at another path, or mount a parent directory.
    """
    labels = (container.get("Config") or {}).get("Labels") or {}
    if LABEL_SPEC not in labels and is_mounted(container, mount):
        return mount
    binds = (container.get("HostConfig") or {}).get("Binds") or []
    mounts = [bind.split(":") for bind in binds]
    return next((parts[0] for parts in mounts if parts[1:2] == [CONTAINER_DATA_PATH]), "")


def _describe_changed_ports(inventory: Inventory, record: Mapping[str, Any]) -> list[str]:
    """Return the ports that differ from the record. Records from older kbpg versions have no ports."""
    recorded = record.get("ports")
    if not isinstance(recorded, dict):
        return []
    return [
        f"ports.{name}: recorded {recorded[name]}, inventory has {port}"
        for name, port in immutable_ports(inventory).items()
        if name in recorded and recorded[name] != port
    ]
