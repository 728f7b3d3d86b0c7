"""Health checks for data directories: their owner, their integrity, and the cluster that they belong to."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import replace

from kbpg.cluster.assessment.host_promises import HIDDEN_DATA_REMEDY
from kbpg.health.check import HOST_FAULT, NO_SINGLE_PRIMARY, Check, Observation
from kbpg.health.checks.containers import last_log_lines
from kbpg.health.checks.damaged_files import with_running_file_repair
from kbpg.health.checks.remedies import is_rejoining
from kbpg.health.checks.replacement import confirm_damage
from kbpg.health.checks.system import observe_preflight
from kbpg.health.finding import Action, Repair, Severity, step_repair
from kbpg.health.snapshot import Snapshot
from kbpg.services.damaged_files import CONTROL_FILE
from kbpg.services.data_directory import (
    Ownership,
    cluster_record_fact,
    data_directory_fact,
    describe_data_directory,
    is_own_data_with_bad_pg_control,
    parse_json_object,
)
from kbpg.services.host_probes import MOUNTS_PROBE
from kbpg.services.layout import PATRONI
from kbpg.services.patroni import CLONING_STATE
from kbpg.steps.resources.files import DataDirectoryOwner
from kbpg.steps.resources.identity import is_adoption_in_progress
from kbpg.steps.resources.ownership import ServiceFilesOwner
from kbpg.steps.resources.preflight.data import check_data_directory, check_system_identifiers

CONTROL_FILE_REJECTED = re.compile(
    r"system ID is invalid|Error when calling pg_controldata"
    r"|(FATAL|PANIC):  .*(pg_control|control file|database files are incompatible)"
)
"""What Patroni (ha.py, postgresql/__init__.py) and PostgreSQL (xlog.c) log when they cannot use pg_control."""


def check_hidden_data(snapshot: Snapshot) -> Iterable[Observation]:
    for each in snapshot.health.verifications:
        if each.probe == MOUNTS_PROBE:
            yield Observation(each.host, each.detail)


def check_data_directory_permissions(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the data directories with the wrong owner or mode, or that contain files of another owner."""
    for _, found in snapshot.drifted_resources(DataDirectoryOwner):
        host = found.placed.place
        change = found.change
        if change is None or not isinstance(change.have, Mapping):
            continue
        node = snapshot.patroni_status(host)
        works = node is not None and node.state in ("running", "streaming")
        evidence = tuple(
            line for line in last_log_lines(snapshot, host, PATRONI) if "permission" in line.lower()
        )
        yield Observation(
            host,
            f"{snapshot.paths.pgdata}: {'; '.join(found.lines)}",
            evidence,
            f"{{kbpg}} {'step 01' if node else 'apply-all'} --host {host}",
            severity=Severity.WARNING if works else Severity.CRITICAL,
            repair=Repair(
                Action.OWN_DATA,
                host,
                f"restore the owner and mode 0700 of {snapshot.paths.pgdata}, and let Patroni start PostgreSQL",
                parameters={"path": snapshot.paths.pgdata, "container": PATRONI},
            ),
        )


def check_service_file_owners(snapshot: Snapshot) -> Iterable[Observation]:
    for _, found in snapshot.drifted_resources(ServiceFilesOwner):
        host = found.placed.place
        will = f"restore the owner of the files that the services on {host} write"
        repair = step_repair("01", host, will)
        yield Observation(host, found.lines[0].removesuffix(" → none"), repair=repair)


def check_corrupt_replica_data(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the replicas whose data belongs to this cluster but is unreadable, if the primary can replace it."""
    for host in snapshot.connected_db_hosts:
        leader = find_reinit_source(snapshot, host)
        data = snapshot.facts.get_or_none(data_directory_fact(snapshot.inventory), host)
        if not leader or data is None or is_rejoining(snapshot, host):  # pg_rewind rewrites pg_control
            continue
        streams = host in snapshot.streaming_replicas
        identifier = snapshot.facts.get(snapshot.ask.views.identifier, leader)[0][0]
        record = cluster_record_fact(snapshot.inventory).path
        seen = Observation(
            host,
            f"{data.path}/global/pg_control is corrupt: PostgreSQL "
            + ("is running, but would fail to restart" if streams else "cannot start"),
            (
                describe_data_directory(data),
                f"{record} shows that the data belongs to this cluster, system identifier {identifier}",
                f"the primary {leader} has system identifier {identifier}, accepts writes and has a quorum",
                *last_log_lines(snapshot, host, PATRONI),
            ),
            severity=Severity.WARNING if streams else None,
        )
        damage = confirm_damage(
            host,
            has_failed_itself=any(map(CONTROL_FILE_REJECTED.search, snapshot.container_log(host, PATRONI))),
            second_check="pg_control has no system identifier",
        )
        if streams:
            yield with_running_file_repair(seen, CONTROL_FILE)
        elif damage:
            yield replace(seen, remedy=damage.command, repair=damage.repair(leader))
        else:
            yield seen


def find_reinit_source(snapshot: Snapshot, host: str) -> str:
    """Return the primary from which this host's unreadable data can be reinitialized, or "" if there is none.

    This applies the safety conditions for replacing data as far as a snapshot allows; the repair checks them again.
    """
    inventory, leader = snapshot.inventory, snapshot.primary
    data = snapshot.facts.get_or_none(data_directory_fact(inventory), host)
    found = snapshot.facts.get_or_none(cluster_record_fact(inventory), host)
    if (
        not leader
        or host == leader
        or data is None
        or found is None
        or is_adoption_in_progress(parse_json_object(found.text))
    ):
        return ""
    owner = Ownership.from_record(found.text)
    node = snapshot.patroni_status(host)
    if not is_own_data_with_bad_pg_control(
        data, owner, inventory.cluster.name, inventory.versions.postgresql
    ):
        return ""
    if node is not None and node.state == CLONING_STATE:  # a base backup writes pg_control last
        return ""
    postgres = snapshot.facts.get_or_none(snapshot.ask.postgres, leader)
    member = snapshot.member_status(leader)
    if not postgres or postgres.read_only or not member or not member.has_quorum:
        return ""
    rows = snapshot.facts.get_or_none(snapshot.ask.views.identifier, leader)
    same_cluster = rows and str(rows[0][0]) == owner.system_identifier
    return leader if same_cluster and snapshot.health.state.acting_primaries == [leader] else ""


STORAGE_CHECKS = (
    Check(
        "data-hidden",
        "the running node's data is hidden by another volume or directory",
        Severity.CRITICAL,
        "the next start would use what is there now, which lacks everything that was written since",
        HIDDEN_DATA_REMEDY,
        check_hidden_data,
    ),
    Check(
        "data-permissions",
        "the data directory has the wrong owner or mode",
        Severity.CRITICAL,
        "PostgreSQL refuses to start if it does not own the data directory or other users can read it",
        "{kbpg} step 01 --host {host}",
        check_data_directory_permissions,
        explained_by=(*HOST_FAULT, "raft-rebuild-unfinished"),
    ),
    Check(
        "file-owner",
        "a service's files have the wrong owner",
        Severity.WARNING,
        "the service cannot write them, which breaks WAL archiving, backups, restores or its next start",
        "{kbpg} step 01 --host {host}",
        check_service_file_owners,
        explained_by=(*HOST_FAULT, "data-permissions"),
    ),
    Check(
        "data-unreadable",
        "the replica's data directory is corrupt",
        Severity.CRITICAL,
        "PostgreSQL cannot start without pg_control, so a replica that has failed on it must be reinitialized; "
        "the host's state file shows that the data is this cluster's, and a healthy primary with the same system "
        "identifier can replace it",
        "{kbpg} logs --host {host} patroni",
        check_corrupt_replica_data,
        explained_by=(*HOST_FAULT, *NO_SINGLE_PRIMARY, "cluster-unmanaged", "data-shared"),
    ),
)


def check_other_cluster_data(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the data directories that may belong to another cluster. `data-unreadable` reports corrupt ones."""
    found = observe_preflight(check_data_directory, db_only=True)(snapshot)
    return (seen for seen in found if not find_reinit_source(snapshot, seen.host))


IDENTITY_CHECKS = (
    Check(
        "data-foreign",
        "the data directory does not match this cluster",
        Severity.CRITICAL,
        "the data is unknown, unreadable or another cluster's, or the inventory has another cluster name, namespace "
        "or major version; kbpg does not modify it",
        "correct the inventory; move the data elsewhere only if it belongs to another cluster",
        check_other_cluster_data,
        explained_by=(*HOST_FAULT, "cluster-unmanaged"),
    ),
    Check(
        "identity-differs",
        "system identifiers differ between hosts",
        Severity.CRITICAL,
        "the data directories belong to different clusters: one cannot be a replica of the other",
        "find out which host has the correct data",
        observe_preflight(check_system_identifiers, db_only=True),
        explained_by=("host-unreachable", "docker-down", "data-foreign"),
    ),
)
