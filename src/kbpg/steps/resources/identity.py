"""The cluster record: each db host records the cluster's name and PostgreSQL's system identifier.

Before the first start, a host without data is claimed with a record that has no identifier. Data that appears later
belongs to this cluster, even if kbpg is killed in between. The identifier is added once the cluster is initialized.
Data without a matching record is foreign, and step 01 stops.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from kbpg.cluster.node_progress import poll_while_advancing
from kbpg.common.errors import NotConverged, Refused
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown
from kbpg.engine.model import ABSENT, Change, Requirement, Resource, Runtime, Want
from kbpg.inventory.model import Inventory
from kbpg.services.data_directory import (
    Ownership,
    cluster_record_fact,
    data_directory_fact,
    ownership_record_path,
    parse_json_object,
)
from kbpg.services.files import FileFact
from kbpg.services.patroni import NodeFact, primary_from_facts

# --- Initialization: Patroni may bootstrap a cluster only while no db host records or holds one ---


def initialization_facts(context: Context) -> Sequence[tuple[str, Fact[object]]]:
    """Return the facts that `is_cluster_initialized` needs: every db host's cluster record and data directory."""
    both = (cluster_record_fact(context.inventory), data_directory_fact(context.inventory))
    return [(name, fact) for name in context.db_names for fact in both]


def is_cluster_initialized(context: Context, facts: Facts) -> bool:
    """Return whether any db host records or holds a system identifier.

    A host whose state is unknown counts as initialized: two empty hosts are a quorum, and would bootstrap a second
    cluster while the third, which has the data, is down.
    """
    record = cluster_record_fact(context.inventory)
    data = data_directory_fact(context.inventory)
    for name in context.db_names:
        try:
            found, state = facts.get(record, name), facts.get(data, name)
        except NotKnown:
            return True
        if Ownership.from_record(found.text if found else None).system_identifier:
            return True
        if state.system_identifier or not state.readable:
            return True
    return False


def _restore_record(context: Context, facts: Facts) -> Mapping[str, Any]:
    """Return the record of an initial restore, from which every later run resumes it; empty if there is none."""
    record = cluster_record_fact(context.inventory)
    files = (facts.get_or_none(record, name) for name in context.db_names)
    records = (parse_json_object(each.text) for each in files if each)
    return next((each for each in records if each.get("restores")), {})


def restore_source_identifier(context: Context, facts: Facts) -> str:
    """Return the system identifier of the cluster whose backup is being restored; "" for a new, empty cluster."""
    return str(_restore_record(context, facts).get("restores", ""))


def is_disaster_recovery(context: Context, facts: Facts) -> bool:
    """Return whether the cluster is being initialized from its own backup, and not as a clone or empty."""
    record = _restore_record(context, facts)
    return bool(record) and not record.get("clone")


class NoExistingCluster(Requirement):
    """This db host neither holds nor records data, as a restore onto empty hosts requires.

    The remains of an interrupted restore do not count as data: pg_control is written last.
    """

    id = "identity:unborn"

    def __init__(self, context: Context) -> None:
        self._record = cluster_record_fact(context.inventory)
        self._data = data_directory_fact(context.inventory)
        self.facts = (self._record, self._data)

    def problem(self, facts: Facts) -> list[str]:
        found, data = facts.get(self._record), facts.get(self._data)
        record = parse_json_object(found.text if found else None)
        if record.get("restores") and not data.system_identifier:
            return []
        recorded = record.get("system_identifier")
        if not (data.present or recorded):
            return []
        return [
            f"this host already has a cluster: {data.path if data.present else f'recorded as cluster {recorded}'}",
            "hint: kbpg apply-all starts it again, or resumes an interrupted restore; kbpg destroy "
            "--with-data removes it",
        ]


class RemovedFile(Resource):
    def __init__(self, path: str) -> None:
        self.id = f"removed:{path}"
        self._fact = FileFact(path)
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        return ABSENT

    def have(self, facts: Facts) -> Want:
        return ABSENT if facts.get(self._fact) is None else {"file": "present"}

    def fix(self, runtime: Runtime, change: Change) -> None:
        runtime.host.run(["rm", "-f", self._fact.path])


# --- The cluster record ---


NOT_RECORDED = "not recorded"
NOT_REPORTED = "not reported by the primary yet"
BOOTSTRAP_TIMEOUT = 180.0
"""Seconds without progress for Patroni to finish its bootstrap once PostgreSQL accepts writes."""


def is_adoption_in_progress(record: Mapping[str, Any]) -> bool:
    return bool(record.get("adopting"))


def immutable_ports(inventory: Inventory) -> dict[str, int]:
    """Return the ports that cannot change after initialization: Patroni and Raft identify members by them."""
    ports = inventory.ports
    return {"postgresql": ports.postgresql, "patroni": ports.patroni, "raft": ports.raft}


def _cluster_names(context: Context) -> dict[str, str]:
    cluster = context.inventory.cluster
    return {"cluster": cluster.name, **({"namespace": cluster.namespace} if cluster.namespace else {})}


def claim_record(context: Context) -> bytes:
    """Return the record that assigns a host's present and future data to this cluster."""
    return (json.dumps({**_cluster_names(context), "system_identifier": ""}) + "\n").encode()


class ClusterRecord(Resource):
    """Base class of resources that read or write a db host's cluster record."""

    def __init__(self, context: Context) -> None:
        self._ports = immutable_ports(context.inventory)
        self._name = context.inventory.cluster.name
        self._names = _cluster_names(context)
        self._path = ownership_record_path(context.inventory.cluster.base_dir)
        self._fact = FileFact(self._path)
        self.facts = (self._fact,)

    def _read_record(self, facts: Facts) -> dict[str, Any]:
        found = facts.get(self._fact)
        return parse_json_object(found.text if found else None)

    def _require_same_cluster(self, change: Change) -> None:
        """Raise `Refused` if the host is recorded as part of another cluster."""
        if isinstance(change.have, Mapping) and change.have["cluster"] != self._name:
            raise Refused(
                f"this host belongs to cluster {change.have['cluster']}",
                hint=f"if that cluster no longer exists, check {self._path} and remove it",
            )

    def _write_record(self, runtime: Runtime, identifier: str, **more: object) -> None:
        record: dict[str, object] = {**self._names, "system_identifier": identifier, **more}
        if identifier:  # the ports may change until the cluster is initialized
            record["ports"] = self._ports
        runtime.host.write(self._path, (json.dumps(record) + "\n").encode(), owner="0:0", mode=0o600)


class NotBlockedByPreRestoreData(Requirement):
    """This db host is not waiting, for lack of disk space, for its pre-restore data to be discarded.

    Until that data is discarded the host cannot become a replica, and the steps would wait for it in vain.
    """

    id = "identity:place"

    def __init__(self, context: Context) -> None:
        self._data = data_directory_fact(context.inventory)
        self.facts = (self._data,)

    def problem(self, facts: Facts) -> list[str]:
        if not facts.get(self._data).is_placeholder:
            return []
        return [
            "this host still has its pre-restore data directory, and not enough disk space for a replica",
            "hint: run kbpg restore discard or kbpg restore undo, or name only the other hosts in --host",
        ]


class HostClaim(ClusterRecord):
    """The host belongs to this cluster. The claim is written once, after the preflight has found no data."""

    id = "identity:claimed"

    def want(self, facts: Facts) -> Want:
        return {"cluster": self._name}

    def have(self, facts: Facts) -> Want:
        record = self._read_record(facts)
        return {"cluster": str(record["cluster"])} if "cluster" in record else ABSENT

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Write the claim. Raises `Refused` if the host has another cluster's record."""
        self._require_same_cluster(change)
        self._write_record(runtime, "")


class RecordedSystemIdentifier(ClusterRecord):
    """The record has the primary's system identifier and the ports that the cluster was initialized with."""

    id = "identity:recorded"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._node = NodeFact(context.inventory.ports.patroni)
        self._hosts = context.db_names

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        return [(place, self._fact), *((host, self._node) for host in self._hosts)]

    def want(self, facts: Facts) -> Want:
        leader = primary_from_facts(facts, self._node, self._hosts)
        identifier = facts.get(self._node, leader).system_identifier or NOT_REPORTED
        return {"system_identifier": identifier, "ports": _format_ports(self._ports)}

    def have(self, facts: Facts) -> Want:
        record = self._read_record(facts)
        identifier, ports = record.get("system_identifier"), record.get("ports")
        return {
            "system_identifier": str(identifier or NOT_RECORDED),
            "ports": _format_ports(ports) if isinstance(ports, dict) else NOT_RECORDED,
        }

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Add what is missing. Raises `Refused` if a different identifier or port is recorded."""
        assert isinstance(change.have, Mapping)  # noqa: S101 (`have` above)
        assert isinstance(change.want, Mapping)  # noqa: S101 (`want` above)
        identifier = str(change.want["system_identifier"])
        if identifier == NOT_REPORTED:
            identifier = self._await_identifier(runtime)
        if change.have["system_identifier"] not in (NOT_RECORDED, identifier):
            raise Refused(
                f"the data on this host belongs to another cluster: {'; '.join(change.diff_lines())}"
            )
        if change.have["ports"] not in (NOT_RECORDED, change.want["ports"]):
            raise Refused(
                f"ports cannot be changed after the cluster is created: {'; '.join(change.diff_lines())}"
            )
        self._write_record(runtime, identifier)

    def _await_identifier(self, runtime: Runtime) -> str:
        """Patroni reports none during its bootstrap. Without replicas, no earlier stage waits for that to end."""
        primary = primary_from_facts(runtime.facts, self._node, self._hosts)
        for _ in poll_while_advancing(runtime, [primary], BOOTSTRAP_TIMEOUT):
            node = runtime.read(self._node, primary)
            if node and node.is_running and node.system_identifier:
                return node.system_identifier
        raise NotConverged(f"{primary} does not report its system identifier", hint="kbpg diagnose")


def _format_ports(ports: Mapping[str, object]) -> str:
    return ", ".join(f"{name} {port}" for name, port in ports.items())
