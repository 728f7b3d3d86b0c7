"""Whose data this is: each db host records the cluster's name and PostgreSQL's system identifier.

Before the first start a host is claimed (a record without identifier, and only where there is no data): data
that appears afterwards is this cluster's own, even if kbpg is killed in between. When the cluster is born
the identifier is filled in. Data that no record explains is foreign, and step 01 stops there.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown
from kbpg.engine.model import ABSENT, Change, Resource, Site, Want
from kbpg.errors import Refused
from kbpg.inventory.model import Inventory
from kbpg.services.data_directory import DataFact, Ownership, read_record, record_path
from kbpg.services.files import FileFact
from kbpg.services.layout import Layout
from kbpg.services.patroni import NodeFact, leader_of

# --- Whether the cluster is born: Patroni may initialise one only while no db host knows or holds any ---


def _facts(base_dir: str) -> tuple[FileFact, DataFact]:
    return FileFact(record_path(base_dir)), DataFact(Layout(base_dir).data)


def signs(context: Context) -> Sequence[tuple[str, Fact[object]]]:
    """Return what has to be asked to know it: every db host's record and data."""
    both = _facts(context.inventory.cluster.base_dir)
    return [(name, fact) for name in context.db_names for fact in both]


def born(context: Context, facts: Facts) -> bool:
    """Return whether any db host records or holds a system identifier.

    A host that does not tell counts as one that does: two empty hosts are a quorum, and would give birth to a
    second cluster while the third, which holds the data, is away.
    """
    record, data = _facts(context.inventory.cluster.base_dir)
    for name in context.db_names:
        try:
            found, state = facts.get(record, name), facts.get(data, name)
        except NotKnown:
            return True
        if Ownership.of(found.text if found else None).system_identifier:
            return True
        if state.system_identifier or not state.readable:
            return True
    return False


def restores(context: Context, facts: Facts) -> str:
    """Return the system identifier of the lost cluster whose backup becomes the first data; "" for a new cluster.

    The first db host records it, so that every later run goes on with that restore.
    """
    record, _ = _facts(context.inventory.cluster.base_dir)
    records = (facts.known(record, name) for name in context.db_names)
    found = (str(read_record(each.text).get("restores") or "") for each in records if each)
    return next((each for each in found if each), "")


class Unborn(Resource):
    """This db host neither holds nor records data: a restore from nothing would have to give way to it.

    What a restore from nothing has left that was broken off is none: pg_control comes last.
    """

    id = "identity:unborn"

    def __init__(self, context: Context) -> None:
        self._record, self._data = _facts(context.inventory.cluster.base_dir)
        self.facts = (self._record, self._data)

    def want(self, facts: Facts) -> Want:
        """Return that there is nothing."""
        return {"data": "none"}

    def have(self, facts: Facts) -> Want:
        """Return what there is."""
        found, data = facts.get(self._record), facts.get(self._data)
        record = read_record(found.text if found else None)
        if record.get("restores") and not data.system_identifier:
            return {"data": "none"}
        recorded = record.get("system_identifier")
        return {"data": data.path if data.present else f"recorded, {recorded}" if recorded else "none"}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return what is there, and what to do."""
        return [
            f"this host has a cluster already: {'; '.join(change.lines())}",
            "hint: kbpg apply-all brings it back, or goes on with a restore that was broken off; kbpg destroy "
            "--with-data removes it",
        ]

    def fix(self, site: Site, change: Change) -> None:
        """Never: this is a requirement."""
        raise Refused("a restore from nothing wants empty db hosts")


class RemovedFile(Resource):
    """Nothing is at `path` any more: what was there has served its purpose earlier in the same step."""

    def __init__(self, path: str) -> None:
        self.id = f"removed:{path}"
        self._path, self._fact = path, FileFact(path)
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        """Return that nothing is there."""
        return ABSENT

    def have(self, facts: Facts) -> Want:
        """Return whether something is."""
        return ABSENT if facts.get(self._fact) is None else {"file": "present"}

    def fix(self, site: Site, change: Change) -> None:
        """Remove the file."""
        site.host.run(["rm", "-f", self._path])


# --- The record of whose data a db host holds ---


NOT_RECORDED = "not recorded"


def adopting(record: Mapping[str, Any]) -> bool:
    """Return whether a record says that its cluster is being taken over, and not all of its nodes are yet."""
    return bool(record.get("adopting"))


def fixed_ports(inventory: Inventory) -> dict[str, int]:
    """Return the ports that a cluster keeps for life: Patroni and Raft know each other by them."""
    ports = inventory.ports
    return {"postgresql": ports.postgresql, "patroni": ports.patroni, "raft": ports.raft}


class ClusterRecord(Resource):
    """The record on one db host."""

    def __init__(self, context: Context) -> None:
        self._ports = fixed_ports(context.inventory)
        self._name = context.inventory.cluster.name
        self._path = record_path(context.inventory.cluster.base_dir)
        self._fact = FileFact(self._path)
        self.facts = (self._fact,)

    def _read(self, facts: Facts) -> dict[str, Any]:
        found = facts.get(self._fact)
        return read_record(found.text if found else None)

    def _require_own(self, change: Change) -> None:
        """Raise `Refused` where the host is recorded as another cluster's."""
        if isinstance(change.have, Mapping) and change.have["cluster"] != self._name:
            raise Refused(
                f"this host belongs to the cluster {change.have['cluster']}",
                hint=f"if that cluster is gone for good, look at {self._path} and remove it",
            )

    def _write(self, site: Site, identifier: str, **more: object) -> None:
        record: dict[str, object] = {"cluster": self._name, "system_identifier": identifier, **more}
        if identifier:  # until the cluster is born its ports may still change
            record["ports"] = self._ports
        site.host.write(self._path, (json.dumps(record) + "\n").encode(), owner="0:0", mode=0o600)


class PlaceNotHeld(Resource):
    """This db host is no replica only because its disk has room for the data of before a restore alone.

    Until that is given up, the steps would wait for a replica that nobody makes.
    """

    id = "identity:place"

    def __init__(self, context: Context) -> None:
        self._data = _facts(context.inventory.cluster.base_dir)[1]
        self.facts = (self._data,)

    def want(self, facts: Facts) -> Want:
        """Return that it has a replica's data, or gets it."""
        return {"data": "the cluster's"}

    def have(self, facts: Facts) -> Want:
        """Return what there is."""
        return {"data": "that of before a restore" if facts.get(self._data).held else "the cluster's"}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return what to do."""
        return [
            "this host keeps the data of before a restore, and has no room for a replica's",
            "hint: kbpg restore --discard, or --undo; or --limit with all other hosts",
        ]

    def fix(self, site: Site, change: Change) -> None:
        """Never: this is a requirement."""
        raise Refused("a host keeps the data of before a restore", hint="kbpg restore --discard")


class Claimed(ClusterRecord):
    """The host belongs to this cluster. A claim is written once, where the preflight found no data."""

    id = "identity:claimed"

    def want(self, facts: Facts) -> Want:
        """Return the cluster's name."""
        return {"cluster": self._name}

    def have(self, facts: Facts) -> Want:
        """Return the name recorded."""
        record = self._read(facts)
        return {"cluster": str(record["cluster"])} if "cluster" in record else ABSENT

    def fix(self, site: Site, change: Change) -> None:
        """Write the claim. Raises `Refused` where another cluster's record stands."""
        self._require_own(change)
        self._write(site, "")


class Identified(ClusterRecord):
    """The record holds the system identifier of the cluster that the leader leads, and the ports it was born with."""

    id = "identity:recorded"

    def __init__(self, context: Context, node: NodeFact) -> None:
        super().__init__(context)
        self._node, self._hosts = node, context.db_names

    def asks(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        """Ask the record here and every node for itself."""
        return [(place, self._fact), *((host, self._node) for host in self._hosts)]

    def want(self, facts: Facts) -> Want:
        """Return the leader's system identifier and the ports. Raises `NotKnown` without a leader."""
        leader = leader_of(facts, self._node, self._hosts)
        identifier = facts.get(self._node, leader).system_identifier
        if not identifier:
            raise NotKnown(f"{leader} does not tell its system identifier yet")
        return {"system_identifier": identifier, "ports": _shown(self._ports)}

    def have(self, facts: Facts) -> Want:
        """Return the identifier and the ports recorded."""
        record = self._read(facts)
        identifier, ports = record.get("system_identifier"), record.get("ports")
        return {
            "system_identifier": str(identifier or NOT_RECORDED),
            "ports": _shown(ports) if isinstance(ports, dict) else NOT_RECORDED,
        }

    def fix(self, site: Site, change: Change) -> None:
        """Fill in what is not recorded. Raises `Refused` where another identifier or port stands."""
        assert isinstance(change.have, Mapping)  # noqa: S101 (`have` above)
        assert isinstance(change.want, Mapping)  # noqa: S101 (`want` above)
        if change.have["system_identifier"] not in (NOT_RECORDED, change.want["system_identifier"]):
            raise Refused(f"the data here belongs to another cluster: {'; '.join(change.lines())}")
        if change.have["ports"] not in (NOT_RECORDED, change.want["ports"]):
            raise Refused(f"the ports are fixed once the cluster is born: {'; '.join(change.lines())}")
        self._write(site, str(change.want["system_identifier"]))


def _shown(ports: Mapping[str, object]) -> str:
    return ", ".join(f"{name} {port}" for name, port in ports.items())
