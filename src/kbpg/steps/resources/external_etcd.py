"""What an external etcd must satisfy before Patroni may use it. kbpg cannot repair any of it."""

from dataclasses import replace

from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, NotKnown
from kbpg.engine.model import Requirement
from kbpg.services.consensus_record import find_record, record_facts
from kbpg.services.data_directory import Ownership, cluster_record_fact, data_directory_fact
from kbpg.services.external_etcd import ExternalEtcdFact, ExternalEtcdView
from kbpg.services.patroni import NodeFact
lazy from kbpg.credentials.certificates.handshake import verifies_strictly

MANUAL = "docs/etcd.md#use-an-existing-etcd"


class ExternalEtcdAccess(Requirement):
    """This db host can read and write Patroni's keys."""

    id = "etcd:access"

    def __init__(self, context: Context) -> None:
        self._python = context.inventory.versions.python
        self._view = ExternalEtcdFact.from_context(context)
        self._patroni_view = self._view
        if context.etcd_certificates and verifies_strictly(self._python):
            strict = replace(context.etcd_certificates, is_strict=True)
            self._patroni_view = replace(self._view, certificates=strict)
        self.facts = (self._view, self._patroni_view)

    def problem(self, facts: Facts) -> list[str]:
        view = facts.get(self._view)
        if not view.has_quorum:
            return [
                f"cannot read and write {self._view.prefix} in etcd: {'; '.join(view.endpoint_errors)}",
                f"hint: check external_etcd in the inventory, and etcd itself ({MANUAL})",
            ]
        view = facts.get(self._patroni_view)
        if not view.has_quorum:
            return [
                f"Python {self._python}, which Patroni runs on (versions.python), rejects etcd's certificates: "
                + "; ".join(view.endpoint_errors),
                f'hint: make them conform to RFC 5280, or set versions.python: "3.12" ({MANUAL})',
            ]
        return []


class ExternalEtcdKeys(Requirement):
    """Patroni's keys in etcd are this cluster's. With any others, a node could become a second primary."""

    id = "etcd:keys"

    def __init__(self, context: Context) -> None:
        self._context = context
        self._view = ExternalEtcdFact.from_context(context)
        inventory = context.inventory
        self._record = cluster_record_fact(inventory)
        self._data = data_directory_fact(inventory)
        self._node = NodeFact(inventory.ports.patroni)
        self.facts = (self._view, self._data, self._node, *record_facts(context))

    def problem(self, facts: Facts) -> list[str]:
        names = self._context.db_names
        prefix = self._view.prefix
        view = self._usable_view(facts)
        records = (facts.get_or_none(self._record, name) for name in names)
        recorded = {Ownership.from_record(each.text).system_identifier for each in records if each} - {""}
        on_disk = {each.system_identifier for name in names if (each := facts.get_or_none(self._data, name))}
        in_use = find_record(self._context, facts).store == self._context.inventory.consensus
        foreign = view.system_identifier and view.system_identifier not in recorded | on_disk
        elsewhere = set(view.nodes.values()) - {host.address for host in self._context.inventory.db}
        if foreign or (elsewhere and not in_use):  # a clone has the same system identifier
            running = f", which is running on {', '.join(sorted(elsewhere))}" if elsewhere else ""
            return [
                f"the keys under {prefix} in etcd belong to another cluster{running}",
                f"hint: use another cluster.name or, if that cluster no longer exists: etcdctl del --prefix {prefix}",
            ]
        if not in_use:
            return []
        nodes = {name: node for name in names if (node := facts.get_or_none(self._node, name))}
        primaries = {node.name or name for name, node in nodes.items() if node.is_primary}
        clients = primaries or {each.name or name for name, each in nodes.items() if not view.has_keys}
        if clients and not clients & view.nodes.keys():
            return [
                f"Patroni on {', '.join(sorted(clients))} is not registered in this etcd",
                "hint: restore external_etcd.endpoints; to move to another etcd, first migrate to consensus: etcd; "
                "if the old one is lost, run docker stop patroni on all db hosts, then kbpg apply-all",
            ]
        return []

    def _usable_view(self, facts: Facts) -> ExternalEtcdView:
        for view in self._view.views(facts, self._context.db_names).values():
            if view.has_quorum:
                return view
        raise NotKnown("no db host can use etcd")
