"""Rebuild the consensus store while the nodes are split between two. They all restart on the new one, which is empty.

No node is started before all have stopped. The migration is recorded as finished only once every node has moved, so
an interrupted rebuild starts over.
"""

from dataclasses import replace

from kbpg.cluster.consensus_members import read_consensus
from kbpg.common.errors import Refused
from kbpg.common.local import format_kbpg_command
from kbpg.common.parallel import parallel_map
from kbpg.engine.model import Runtime
from kbpg.inventory.model import ConsensusName
from kbpg.operations.consensus import store_operations
from kbpg.operations.consensus_migration import Migration
from kbpg.operations.raft import Rebuild
from kbpg.services.consensus import consensus_store
from kbpg.services.consensus_record import ConsensusRecord, with_store
from kbpg.services.docker import DB_CONTAINERS
from kbpg.services.installed_certificates import certificate_facts, empty_hosts
from kbpg.services.layout import BRIDGE, PATRONI, PATRONI_STOP_TIMEOUT, RAFT_VOTER
from kbpg.services.saved_logs import remove_container_keeping_log
from kbpg.steps.resources.first_primary import choose_first_primary


class MigrationRebuild:
    """`runtime` has the context of the store that the migration leaves, and `new` that of `store`."""

    def __init__(
        self, runtime: Runtime, record: ConsensusRecord, store: ConsensusName, without: tuple[str, ...]
    ) -> None:
        context = runtime.context
        empty = empty_hosts(context, runtime.refresh_facts(certificate_facts(context)))
        hosts = {name: host for name, host in runtime.hosts.items() if name not in empty}
        self._old = replace(runtime, hosts=hosts)
        self.new = replace(self._old, context=with_store(context, store))
        self._runtime = runtime
        self._given_up = without
        self._without = (*without, *empty)
        self._migration = Migration(self._old, record, store)
        self._nodes = [name for name in context.db_names if name in hosts]

    def check(self) -> None:
        """Raise `Refused` if the rebuild is unnecessary, or could lose more than `without` gives up."""
        seen = Rebuild(self.new, self._without).read_state()
        refusal = f"cannot rebuild {seen.consensus.title}"
        if seen.leaders and seen.consensus.hosts_with_quorum and read_consensus(self._old).hosts_with_quorum:
            raise Refused(
                f"{refusal}: both stores have a quorum, and {seen.leaders[0]} is the primary",
                hint=f"finish the migration with {format_kbpg_command(self.new.context.inventory.path, 'apply-all')}",
            )
        if unstoppable := ", ".join(seen.hosts_with_unresponsive_docker):
            raise Refused(
                f"{refusal}: Docker on {unstoppable} is not responding", hint="fix it, or power the host off"
            )
        # A host that looks empty is left out of the rebuild, but may only lack its volume
        choose_first_primary(replace(self.new, hosts=self._runtime.hosts), self._given_up, stops_nodes=True)
        store_operations(self.new).require_can_be_emptied()

    def run(self) -> str:
        """Return the primary. Raises `KbpgError`."""
        self.new.report(f"stopping Patroni and PostgreSQL on {', '.join(self._nodes)}")
        parallel_map(self._stop_node, self._nodes)
        return store_operations(self.new).start_empty(
            self._without, self._migration.finish_with_stopped_nodes
        )

    def _stop_node(self, name: str) -> None:
        """The old store stops too: with its quorum, a host that returns could take its leader lock."""
        runtime = self._old.for_place(name)
        if PATRONI in runtime.refresh_facts({name: (DB_CONTAINERS,)}).get(DB_CONTAINERS):
            with remove_container_keeping_log(runtime, PATRONI, PATRONI_STOP_TIMEOUT):
                pass
        others = (BRIDGE, RAFT_VOTER, *consensus_store(runtime.context).own_containers)
        runtime.host.run(["docker", "stop", "--time", "5", *others], check=False)
