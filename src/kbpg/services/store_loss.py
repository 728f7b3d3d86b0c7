"""Recognize a consensus store that has lost its data or Patroni's keys."""

from dataclasses import dataclass

from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactsByHost, NotKnown
from kbpg.engine.model import Runtime
from kbpg.services.consensus import consensus_state, consensus_store
from kbpg.services.data_directory import DataFact, cluster_record_fact
from kbpg.services.external_etcd import key_prefix
from kbpg.services.files import FileFact
from kbpg.services.layout import host_paths
from kbpg.services.patroni import ConfigFact, NoConfiguration


@dataclass(frozen=True)
class StoreLoss:
    """`lost` are the hosts whose members have lost their data, if the `remaining` ones are too few for a quorum.

    Without `lost`, the store works but lacks Patroni's keys. `chosen` is the node that may take the lock, or "".
    """

    title: str
    lost: tuple[str, ...] = ()
    remaining: tuple[str, ...] = ()
    chosen: str = ""

    def __str__(self) -> str:
        if self.lost:
            return f"{self.title} has lost its data on {', '.join(self.lost)}"
        return f"{self.title} does not have the cluster's keys"


class StoreInspector:
    def __init__(self, context: Context) -> None:
        paths = host_paths(context)
        port = context.inventory.ports.patroni
        self._context = context
        self._store = consensus_store(context)
        self._config = ConfigFact(port)
        self._status = self._store.status_fact()
        self._data = DataFact(paths.data_mount)
        self._record = cluster_record_fact(context.inventory)
        self._chosen = FileFact(paths.first_primary_file)
        self._member_data = self._store.data_fact()
        facts = (self._config, self._status, self._data, self._record, self._chosen, self._member_data)
        self.facts: FactsByHost = {
            host.name: tuple(filter(None, facts)) for host in context.inventory.topology.voter_hosts
        }

    def read_loss(self, runtime: Runtime) -> StoreLoss | None:
        return self.find_loss(runtime.refresh_facts(self.facts))

    def find_loss(self, facts: Facts) -> StoreLoss | None:
        nodes = [name for name in self.facts if self._has_node(facts, name)]
        members = consensus_state(facts, self._context)
        names = self._context.topology.voters
        prefix = key_prefix(self._context.inventory)
        chosen = next(
            (n for n in names if (f := facts.get_or_none(self._chosen, n)) and f.text == prefix), ""
        )
        remaining = tuple(name for name in self.facts if self._may_have_member(facts, name))
        lost = tuple(name for name in nodes if name not in remaining)
        if lost and len(remaining) <= len(lost) and not members.hosts_with_quorum:
            return StoreLoss(self._store.title, lost, remaining, chosen)
        known = {self._has_keys(facts, name) for name in members.hosts_with_quorum} - {None}
        return StoreLoss(self._store.title, chosen=chosen) if nodes and known == {False} else None

    def _has_node(self, facts: Facts, host: str) -> bool:
        data = facts.get_or_none(self._data, host)
        return bool(data and data.version and facts.get_or_none(self._record, host))

    def _may_have_member(self, facts: Facts, host: str) -> bool:
        if self._member_data is None or facts.get_or_none(self._status, host) is not None:
            return True
        return facts.get_or_none(self._member_data, host) is not False

    def _has_keys(self, facts: Facts, host: str) -> bool | None:
        if (found := facts.get(self._status, host).has_keys) is not None:
            return found
        try:
            facts.get(self._config, host)
        except NoConfiguration:
            return False
        except NotKnown:
            return None
        return True
