"""What a rebuild, a migration, a password rotation, an upgrade and a removal do in each consensus store."""

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace

from kbpg.cluster.consensus_members import read_consensus, request_member_removal, take_leadership_from
from kbpg.cluster.outage.permit import Permit
from kbpg.cluster.patroni_change import await_stored_configuration
from kbpg.common.errors import Refused
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import STOPS_PRIMARY, Interruption, Runtime
from kbpg.inventory.external_etcd import EXTERNAL_ETCD
from kbpg.operations import store_rebuild
from kbpg.operations.consensus_bridge import Bridge
from kbpg.operations.failover import await_promotion
from kbpg.operations.raft import Rebuild
from kbpg.operations.raft_password import WritePatroniFiles, rotate_raft_password
from kbpg.operations.store_rebuild import RebuildPlan
from kbpg.services.external_etcd import ExternalEtcdFact, ExternalEtcdView, key_prefix
from kbpg.services.files import directory_timestamp
from kbpg.services.layout import host_paths
from kbpg.services.raft import move_raft_directory_aside
from kbpg.steps.resources.first_primary import choose_first_primary, prepare_empty_store


@dataclass(frozen=True)
class StoreOperations:
    """The defaults suit a store whose members run next to Patroni. All methods raise `KbpgError`."""

    runtime: Runtime

    def plan_rebuild(self, without: tuple[str, ...]) -> RebuildPlan | Rebuild:
        """Return how to rebuild the store: by starting it empty, or by restarting the nodes one after another."""
        if store_rebuild.has_lost_only_keys(self.runtime):
            return store_rebuild.plan_rebuild(self.runtime, without, reset=False)
        return self._plan_new_quorum(without)

    def _plan_new_quorum(self, without: tuple[str, ...]) -> RebuildPlan | Rebuild:
        return store_rebuild.plan_rebuild(self.runtime, without, reset=True)

    def require_can_be_emptied(self) -> None:
        """Raise `Refused` if `start_empty` would fail."""

    def start_empty(self, without: tuple[str, ...], start_nodes: Callable[[], None]) -> str:
        """Empty the store while all nodes are stopped, start them, and return the primary."""
        permit = choose_first_primary(self.runtime, without)
        primary = permit.node
        self._empty(permit)
        start_nodes()
        await_promotion(self.runtime, primary)
        await_stored_configuration(self.runtime, primary)
        return primary

    def _empty(self, permit: Permit) -> None:
        store_rebuild.rebuild(self.runtime, RebuildPlan(permit, reset=True))

    @property
    def password_change_interruption(self) -> Interruption:
        return Interruption()

    def password_change_warning(self) -> str | None:
        """Return what the user must agree to before `change_password`."""
        return None

    def change_password(self, write: WritePatroniFiles, proxies: Runtime) -> list[str]:
        """Do what a reload of Patroni does not, and return lines that describe the impact.

        `proxies` has the PgBouncers of all sites.
        """
        return []

    def keep_quorum_without(self, host: str, address: str) -> None:
        """Prepare for stopping Patroni on a host that is being removed, but whose vote is needed for that."""

    def start_empty_member(self, bridge: Bridge) -> None:
        """Make the site's host serve the store that a migration moves to."""

    def keep_member_running(self, bridge: Bridge) -> None:
        """Make the site's host go on serving the store that its Patroni has just left."""

    def require_namespace_access(self, namespace: str) -> None:
        """Raise `Refused` unless the db hosts can write the cluster's keys in this namespace."""

    def delete_remote_keys(self, system_identifiers: Collection[str]) -> bool:
        """Delete the stopped cluster's keys if they are not on the db hosts. Return whether any were deleted."""
        return False


class RaftOperations(StoreOperations):
    """A member is part of Patroni's process: it stops with it, and reads the password only at startup."""

    def _plan_new_quorum(self, without: tuple[str, ...]) -> Rebuild:
        return Rebuild(self.runtime, without)

    def start_empty(self, without: tuple[str, ...], start_nodes: Callable[[], None]) -> str:
        """A rebuild needs the nodes' containers. Without a log, their members wait."""
        rebuild = Rebuild(self.runtime, without)
        directory = host_paths(self.runtime.context).raft_dir
        for name in rebuild.names:
            move_raft_directory_aside(self.runtime.hosts[name], directory, directory_timestamp())
        start_nodes()
        return rebuild.run(rebuild.read_state())

    @property
    def password_change_interruption(self) -> Interruption:
        return STOPS_PRIMARY

    def password_change_warning(self) -> str | None:
        context = self.runtime.context
        lost = ", ".join(name for name in context.topology.voters if name in context.scope.lost)
        return f"without {lost}, writes are interrupted while the other nodes restart" if lost else None

    def change_password(self, write: WritePatroniFiles, proxies: Runtime) -> list[str]:
        return rotate_raft_password(self.runtime, write, proxies)

    def keep_quorum_without(self, host: str, address: str) -> None:
        take_leadership_from(self.runtime, host)
        request_member_removal(self.runtime, address)

    def start_empty_member(self, bridge: Bridge) -> None:
        move_raft_directory_aside(self.runtime.host, host_paths(bridge.old).raft_dir, directory_timestamp())
        bridge.start_raft_voter(self.runtime)

    def keep_member_running(self, bridge: Bridge) -> None:
        bridge.start_raft_voter(self.runtime)


class ExternalEtcdOperations(StoreOperations):
    def _plan_new_quorum(self, without: tuple[str, ...]) -> RebuildPlan:
        raise Refused("kbpg does not manage an external etcd", hint="repair it with etcd's own tools")

    def require_can_be_emptied(self) -> None:
        if not read_consensus(self.runtime).hosts_with_quorum:
            raise Refused("the external etcd has no quorum", hint="repair it with etcd's own tools")

    def _empty(self, permit: Permit) -> None:
        self.delete_remote_keys(set(Rebuild(self.runtime).read_state().recorded.values()))
        if not store_rebuild.has_lost_only_keys(self.runtime):
            raise Refused("the external etcd still has the cluster's keys", hint="delete them, and try again")
        prepare_empty_store(self.runtime, permit, reset=False)

    def require_namespace_access(self, namespace: str) -> None:
        prefix = key_prefix(self.runtime.context.inventory, namespace)
        fact = replace(ExternalEtcdFact.from_context(self.runtime.context), prefix=prefix)
        for view in self._read_views(fact).values():
            if not view.has_quorum:
                raise Refused(
                    f"cannot write {prefix} in etcd, where the new version's cluster would keep its keys",
                    detail=view.endpoint_errors,
                    hint="etcdctl role grant-permission ROLE --prefix readwrite /pg",
                )

    def delete_remote_keys(self, system_identifiers: Collection[str]) -> bool:
        """Another cluster's keys are kept.

        A failure is only reported: it must not prevent the removal of a cluster whose etcd is gone.
        """
        runtime = self.runtime
        fact = ExternalEtcdFact.from_context(runtime.context)
        why = "no db host can use it"
        for name, view in self._read_views(fact).items():
            if not view.has_quorum:
                continue
            if not view.system_identifier or view.system_identifier not in system_identifiers:
                return False
            endpoint = next(each for each, error in view.endpoints.items() if not error)
            try:
                fact.delete_keys(runtime.hosts[name], endpoint)
            except NotKnown as error:
                why = error.reason
            else:
                return True
        runtime.report(f"could not delete the keys in etcd ({why}); run: etcdctl del --prefix {fact.prefix}")
        return False

    def _read_views(self, fact: ExternalEtcdFact) -> dict[str, ExternalEtcdView]:
        names = self.runtime.context.db_names
        return fact.views(self.runtime.refresh_facts(dict.fromkeys(names, (fact,))), names)


STORE_OPERATIONS = {"raft": RaftOperations, "etcd": StoreOperations, EXTERNAL_ETCD: ExternalEtcdOperations}


def store_operations(runtime: Runtime) -> StoreOperations:
    return STORE_OPERATIONS[runtime.context.inventory.consensus](runtime)
