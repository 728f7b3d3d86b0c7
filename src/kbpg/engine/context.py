"""The inputs from which every step computes its stages."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kbpg.hosts.sql import Login
from kbpg.hosts.trust import TlsState

if TYPE_CHECKING:
    from kbpg.credentials.certificate_store import Pki
    from kbpg.credentials.external_etcd import EtcdCertificates
    from kbpg.credentials.model import Credentials
    from kbpg.inventory.model import ConsensusName, DbHost, Host, Inventory


@dataclass(frozen=True)
class Split:
    """During a major version upgrade the db hosts form two clusters, and a context describes one of them.

    `inventory` is the one in the file, and `excluded` are the other cluster's hosts. `serving` is the major version
    that the proxies route to, and `old` the one before the upgrade.
    """

    inventory: Inventory
    excluded: frozenset[str]
    serving: int
    old: int


@dataclass(frozen=True)
class Context:
    """Everything that determines the desired state: the inventory, the credentials and the certificates.

    `between`: all services accept connections with and without TLS, during a change to the inventory's TLS mode.
    `adopting`: take over a cluster that kbpg did not start, once it is verified to match the inventory.
    `allow_collation_change`: roll out an image even if it changes the version of a collation in use.
    `former`: the previous credentials during an unfinished
    rotation. `limit`: the hosts named by `--limit`; empty means all. `future_primary`: roles and databases are
    applied on this host, which runs a restored copy, instead of on the primary. `next_consensus`: the store in
    the inventory file while a migration is due or unfinished; `inventory` then has the one in use.
    """

    inventory: Inventory
    credentials: Credentials
    adopting: bool = False
    allow_collation_change: bool = False
    between: bool = False
    former: Credentials | None = None
    limit: frozenset[str] = frozenset()
    future_primary: str = ""
    split: Split | None = None
    next_consensus: ConsensusName | None = None
    pki: Pki = field(kw_only=True)
    etcd_certificates: EtcdCertificates | None = None

    @property
    def tls(self) -> TlsState:
        return TlsState(self.inventory.tls.mode, self.between)

    def make_login(self, user: str, field: str, database: str, port: int) -> Login:
        """Return a login with the password in the credentials' `field`, and the previous one as a fallback."""
        password = getattr(self.credentials, field)
        former = getattr(self.former, field) if self.former else password
        return Login(user, password, database, port, former if former != password else None)

    def superuser_login(self, database: str = "postgres") -> Login:
        """Return the superuser's login for PostgreSQL on a db host."""
        port = self.inventory.ports.postgresql
        return self.make_login(self.credentials.superuser, "superuser_password", database, port)

    def application_login(self, port: int) -> Login:
        """Return the application's login for its database, through `port` on a proxy."""
        return self.make_login(
            self.credentials.app_user, "app_password", self.inventory.cluster.database, port
        )

    @property
    def hosts(self) -> list[Host]:
        """Return all hosts, each once, except the db hosts of the other cluster during an upgrade."""
        return [*self.db_hosts, *(host for host in self.inventory.proxies if host.name not in self.db_names)]

    @property
    def host_names(self) -> list[str]:
        return [host.name for host in self.hosts]

    @property
    def db_hosts(self) -> list[DbHost]:
        """Return the nodes of this cluster. The other db hosts of an upgrade are still in its consensus store."""
        return [host for host in self.inventory.db if not (self.split and host.name in self.split.excluded)]

    @property
    def db_names(self) -> list[str]:
        """Return the names of the db hosts, in inventory order."""
        return [host.name for host in self.db_hosts]

    @property
    def db_names_outside_limit(self) -> list[str]:
        """Return the names of the db hosts that `--limit` excludes, in inventory order."""
        return [name for name in self.db_names if self.limit and name not in self.limit]

    @property
    def proxy_names(self) -> list[str]:
        """Return the names of the proxies, in inventory order."""
        return [host.name for host in self.inventory.proxies]
