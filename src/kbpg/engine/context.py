"""The inputs from which every step computes its stages."""

from collections.abc import Iterable, Mapping
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import TYPE_CHECKING

from kbpg.credentials.scram import is_verifier
from kbpg.engine.capability import Capabilities
from kbpg.engine.transport.host import format_ssh_command
from kbpg.engine.transport.sql import Login
from kbpg.engine.transport.trust import TlsState
from kbpg.inventory.majors import MAJOR_VERSIONS, MajorVersion
from kbpg.inventory.topology import Topology
from kbpg.inventory.types import POOLER_ROLE
from kbpg.on_host.own_sessions import (
    own_settings,
)

if TYPE_CHECKING:
    from kbpg.credentials.certificate_store import Pki
    from kbpg.credentials.external_services import ExternalCertificates
    from kbpg.credentials.model import Credentials
    from kbpg.inventory.hosts import DbHost, Host
    from kbpg.inventory.model import Inventory


@dataclass(frozen=True)
class Scope:
    """The hosts that must reach the desired state: those `selected`, or else all. The others may be down."""

    selected: frozenset[str] = frozenset()
    lost: frozenset[str] = frozenset()
    """Those of the others that cannot return before this change has finished, so nothing may wait for them."""

    def __contains__(self, host: str) -> bool:
        return not self.selected or host in self.selected

    @property
    def is_limited(self) -> bool:
        return bool(self.selected)


@dataclass(frozen=True)
class SiblingCluster:
    """A second cluster on some of the db hosts, behind the same proxies and in the same consensus store."""

    hosts: frozenset[str]
    major: int
    serves_clients: bool


@dataclass(frozen=True)
class TransactionPolicy:
    """Whether the user has agreed to terminate long transactions, and the command that would give that consent."""

    may_cut: bool = False
    cut_command: str = "add --cut-transactions"


@dataclass(frozen=True)
class Context:
    """Everything that determines the desired state: inventory, credentials, certificates and capabilities.

    `inventory` is the one in effect. Where the cluster cannot follow the file yet, `declared` has the file's.
    A command's own choices do not belong here: pass them to the steps that need them. The exceptions are `scope` and
    `transactions`, which any step or operation may need.
    """

    inventory: Inventory
    credentials: Credentials
    _: KW_ONLY
    pki: Pki
    capabilities: Capabilities
    etcd_certificates: ExternalCertificates | None = None
    scope: Scope = Scope()
    transactions: TransactionPolicy = field(default=TransactionPolicy(), compare=False)
    sibling: SiblingCluster | None = None
    accepts_both_tls_modes: bool = False
    image_updates: Mapping[str, str] = field(default_factory=dict, hash=False)
    """By image name, the revision that an update has put or left in the place of `build.revision`."""
    _declared: Inventory | None = None

    @property
    def declared(self) -> Inventory:
        return self._declared or self.inventory

    def with_effective_inventory(self, inventory: Inventory) -> Context:
        return replace(self, inventory=inventory, _declared=self.declared)

    def with_previous_credentials(self, previous: Credentials | None) -> Context:
        return replace(self, credentials=replace(self.credentials, previous=previous))

    def limited_to(self, hosts: Iterable[str]) -> Context:
        return replace(self, scope=Scope(frozenset(hosts)))

    @property
    def tls(self) -> TlsState:
        return TlsState(self.inventory.tls.mode, self.accepts_both_tls_modes)

    @property
    def serving_major(self) -> int:
        """Return the PostgreSQL version that the proxies route to."""
        sibling = self.sibling
        return sibling.major if sibling and sibling.serves_clients else self.inventory.versions.postgresql

    @property
    def oldest_major(self) -> MajorVersion:
        """Return the oldest PostgreSQL version that the proxies may come to route to."""
        own = self.inventory.versions.postgresql
        return MAJOR_VERSIONS[min(own, self.sibling.major) if self.sibling else own]

    def make_login(self, user: str, field: str, database: str, port: int) -> Login:
        """Return a login with the password in the credentials' `field`, and the previous one as a fallback."""
        password = getattr(self.credentials, field)
        former = getattr(self.credentials.previous or self.credentials, field)
        return Login(user, password, database, port, former if former != password else None)

    def superuser_login(self, database: str = "postgres") -> Login:
        """Return the login for kbpg's own work on a node, which the defaults of roles and databases do not affect."""
        port = self.inventory.ports.postgresql
        login = self.make_login(self.credentials.superuser, "superuser_password", database, port)
        return replace(login, settings=own_settings(self.inventory.versions.postgresql))

    def application_login(self, port: int) -> Login:
        return self.make_login(
            self.credentials.app_user, "app_password", self.inventory.cluster.database, port
        )

    def pooled_login(self) -> Login:
        """Return kbpg's login through PgBouncer, which is the application's if its password is known.

        The others stay out of the application's database, whose search_path they could not override there.
        """
        port = self.inventory.ports.pgbouncer
        if not is_verifier(self.credentials.app_password):
            return self.application_login(port)
        if self.inventory.pgbouncer.superuser_access:
            return self.make_login(self.credentials.superuser, "superuser_password", "postgres", port)
        return self.make_login(POOLER_ROLE, "pgbouncer_password", "postgres", port)

    def ssh_command(self, name: str, command: str) -> str:
        """Return the command line with which the user runs `command` as root on a host."""
        host = self.inventory.host(name)
        return format_ssh_command(name, str(host.address), self.inventory.ssh_settings_for(host), command)

    @property
    def hosts(self) -> list[Host]:
        """Return all hosts, each once, except the db hosts of a sibling cluster."""
        return [*self.db_hosts, *(host for host in self.inventory.proxies if host.name not in self.db_names)]

    @property
    def host_names(self) -> list[str]:
        return [host.name for host in self.hosts]

    @property
    def db_hosts(self) -> list[DbHost]:
        """Return the nodes of this cluster. Those of a sibling are still in its consensus store."""
        return [host for host in self.inventory.db if not (self.sibling and host.name in self.sibling.hosts)]

    @property
    def topology(self) -> Topology:
        return Topology(tuple(self.db_hosts))

    @property
    def db_names(self) -> list[str]:
        """Return the names of the db hosts, in inventory order."""
        return [host.name for host in self.db_hosts]

    @property
    def db_names_within_limit(self) -> list[str]:
        return [name for name in self.db_names if name in self.scope]

    @property
    def db_names_outside_limit(self) -> list[str]:
        """Return the names of the db hosts that `--host` excludes, in inventory order."""
        return [name for name in self.db_names if name not in self.scope]

    @property
    def has_lost_spare_voters(self) -> bool:
        """Whether so many voters are lost that no other can restart without interrupting the quorum."""
        voters = self.topology.voters
        lost = self.scope.lost.intersection(voters)
        return bool(lost) and 2 * (len(voters) - len(lost) - 1) <= len(voters)

    @property
    def proxy_names(self) -> list[str]:
        """Return the names of the proxies, in inventory order."""
        return [host.name for host in self.inventory.proxies]
