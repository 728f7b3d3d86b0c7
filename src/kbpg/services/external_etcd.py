"""An etcd that kbpg does not manage, as a db host sees it. kbpg has only Patroni's privileges there."""

import base64
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, as_completed, wait
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from kbpg.common.parallel import run_in_background
from kbpg.common.secret import Secret
from kbpg.credentials.model import ETCD_PASSWORD
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, NotKnown
from kbpg.engine.transport import rest
from kbpg.engine.transport.host import Reader
from kbpg.inventory.external_etcd import EtcdEndpoint, ExternalEtcd
from kbpg.inventory.model import Inventory
from kbpg.services import etcd
from kbpg.services.data_directory import parse_json_object
from kbpg.services.quorum import Consensus, ConsensusMember, ConsensusSummary, MemberFact

if TYPE_CHECKING:
    from kbpg.credentials.external_services import ExternalCertificates

NOT_MANAGED = "kbpg does not manage the members of an external etcd"
CLIENT_FILE = "client.pem"
"""In `Layout.etcd_client_dir`. The certificate and its key share a file, so that they are replaced together."""
TIMEOUT, DISPLAY_TIMEOUT = 10.0, 1.5
"""Seconds until the first response. With `settling` it is the second, for the deadline of `kbpg status`."""
GRACE = 1.5
"""Seconds for the other endpoints after that; longer if the first was slow too."""


def key_prefix(inventory: Inventory, namespace: str | None = None) -> str:
    """Return the prefix of Patroni's keys in any consensus store, by default in the inventory's namespace."""
    return f"/{namespace or inventory.cluster.namespace or 'service'}/{inventory.cluster.name}/"


def _encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def _decode(text: str) -> str:
    return base64.b64decode(text).decode(errors="replace")


def _key_range(prefix: str) -> dict[str, str]:
    return {"key": _encode(prefix), "range_end": _encode(f"{prefix[:-1]}0")}  # "0" follows "/"


class SharedLogin:
    """The token for all connections to one endpoint. Each login costs etcd a bcrypt hash."""

    def __init__(self) -> None:
        self._headers: dict[str, str] = {}
        self._lock = threading.Lock()

    def authenticate(self, client: etcd.EtcdClient, timeout: float) -> None:
        """Give the client a token. Another client's login is awaited for only `timeout`: its host may hang."""
        client.headers = self._headers
        has_lock = self._lock.acquire(timeout=timeout)
        try:
            if not self._headers:
                client.log_in()
        except etcd.EtcdError as error:
            if "authentication is not enabled" not in error.reason:
                raise
        finally:
            if has_lock:
                self._lock.release()


_logins: dict[tuple[EtcdEndpoint, str, Secret], SharedLogin] = {}


@dataclass(frozen=True)
class ExternalEtcdView(ConsensusMember):
    """`has_quorum` means that this host can read and write Patroni's keys through some endpoint.

    `system_identifier` is that of the cluster which owns the keys, or None without one. `nodes` has the addresses of
    the running Patroni nodes, by name.
    """

    system_identifier: str | None = None
    nodes: Mapping[str, str] = field(default_factory=dict)

    @property
    def has_leader(self) -> bool:
        """etcd's leader is not known, but a write shows that there is one."""
        return self.has_quorum

    def keeps_quorum_without(self, address: str, others: Iterable[ConsensusMember] = ()) -> bool:
        return self.has_quorum

    def describe(self, peers: int) -> str:
        usable = len(self.endpoints) - len(self.endpoint_errors)
        return f"can read and write through {usable} of {len(self.endpoints)} etcd endpoints"


class ExternalSummary(ConsensusSummary):
    """The members are the endpoints. One is missing if any db host that can use etcd cannot use it."""

    failover_needs = "the external etcd. Run kbpg consensus status."

    def describe(self) -> str:
        return f"external, {self.connected} of {self.members} endpoints usable"


class ExternalConsensus(Consensus):
    """The views of the db hosts, which are only clients."""

    @property
    def is_healthy(self) -> bool:
        views = self.responding_members.values()
        return len(views) == len(self.members) and not any(view.endpoint_errors for view in views)

    def _member_json(self, name: str, address: str) -> dict[str, Any]:
        if view := self.responding_members.get(name):
            errors = {endpoint: error or None for endpoint, error in view.endpoints.items()}
            return {"host": name, "quorum": view.has_quorum, "endpoint_errors": errors}
        return super()._member_json(name, address)

    def summarize(self) -> ConsensusSummary:
        views = self.responding_members
        usable = [view for view in views.values() if view.has_quorum]
        endpoints = next(iter(views.values())).endpoints
        missing = tuple(e for e in endpoints if not usable or any(view.endpoints[e] for view in usable))
        isolated = tuple(name for name, view in views.items() if not view.has_quorum)
        term = max(view.term for view in views.values())
        count = len(endpoints)
        return ExternalSummary(
            None, bool(usable), term, count, count - len(missing), missing, isolated, self.store
        )

    def table(self) -> Iterator[tuple[str, ...]]:
        yield "db host", "etcd endpoint", "state"
        for name, view in self.seen.items():
            states = {"-": view} if isinstance(view, str) else view.endpoints
            yield from ((name, endpoint, error or "ok") for endpoint, error in states.items())

    @property
    def verdict(self) -> str:
        if not self.hosts_with_quorum:
            return "no db host can use etcd: there is no failover"
        if not self.is_healthy:
            return "degraded: not every db host can use every endpoint"
        return "all db hosts can use all endpoints"

    def why_not_remove(self, address: str) -> str:
        return NOT_MANAGED


@dataclass(frozen=True)
class ExternalEtcdFact(MemberFact):
    """Asks all endpoints at once."""

    settings: ExternalEtcd
    prefix: str
    password: Secret
    certificates: ExternalCertificates | None = field(repr=False)

    @classmethod
    def from_context(cls, context: Context) -> ExternalEtcdFact:
        settings = context.inventory.external_etcd
        password = context.credentials.external.get(ETCD_PASSWORD)
        assert settings is not None  # noqa: S101 (an inventory rule, and `with_store`)
        return cls(settings, key_prefix(context.inventory), password or Secret(""), context.etcd_certificates)

    @property
    def key(self) -> str:
        is_strict = self.certificates and self.certificates.is_strict
        return f"etcd:external:{self.prefix}{':strict' if is_strict else ''}"

    @contextmanager
    def _connect(self, host: Reader, endpoint: EtcdEndpoint, timeout: float) -> Iterator[etcd.EtcdClient]:
        tls = self.certificates.ssl_context if self.certificates else None
        with (
            etcd.reporting_errors(),
            closing(rest.open_connection(host, endpoint.host, endpoint.port, timeout, tls)) as connection,
        ):
            client = etcd.EtcdClient(host, connection, self.settings.user or "", self.password)
            if user := self.settings.user:  # with --client-cert-auth, etcd does not report a missing login
                connection.connect()  # a host that cannot reach etcd must not delay the others
                login = _logins.setdefault((endpoint, user, self.password), SharedLogin())
                login.authenticate(client, timeout / 2)
            yield client

    def _read_keys(
        self, host: Reader, endpoint: EtcdEndpoint, timeout: float
    ) -> tuple[str, ExternalEtcdView]:
        """Return etcd's cluster ID, and the keys.

        The write is never executed. It makes etcd require a quorum, free space and the permission to write.
        """
        request = {
            "success": [{"request_range": _key_range(self.prefix)}],
            "failure": [{"request_put": {"key": _encode(f"{self.prefix}leader")}}],
        }
        with self._connect(host, endpoint, timeout) as client:
            response = client.query("kv/txn", request)
            return response["header"]["cluster_id"], parse_keys(response, self.prefix)

    def fetch(self, reader: Reader) -> ExternalEtcdView:
        timeout = TIMEOUT if self.settling is None else DISPLAY_TIMEOUT
        endpoints = self.settings.members
        asked = {
            each.address: run_in_background(self._read_keys, reader, each, timeout) for each in endpoints
        }
        finished = _wait_for_responses(list(asked.values()), timeout)
        results: dict[str, tuple[str, ExternalEtcdView] | str] = {}
        for address, future in asked.items():
            try:
                results[address] = future.result() if future in finished else "timed out"
            except NotKnown as error:
                results[address] = error.reason
        return combine_results(results)

    def views(self, facts: Facts, hosts: Iterable[str]) -> dict[str, ExternalEtcdView]:
        """Return the results of the hosts that responded."""
        found = {name: facts.get_or_none(self, name) for name in hosts}
        return {name: view for name, view in found.items() if isinstance(view, ExternalEtcdView)}

    def delete_keys(self, host: Reader, address: str) -> None:
        """Delete the cluster's keys through the endpoint at `address`. Raises `NotKnown`."""
        endpoint = next(each for each in self.settings.members if each.address == address)
        with self._connect(host, endpoint, etcd.CHANGE_TIMEOUT) as client:
            client.change("kv/deleterange", _key_range(self.prefix))


def _wait_for_responses[T](requests: Sequence[Future[T]], timeout: float) -> set[Future[T]]:
    """Return the finished requests. Once one has succeeded, a dead endpoint costs only `GRACE`."""
    started = time.monotonic()
    with suppress(TimeoutError):
        next((each for each in as_completed(requests, timeout) if each.exception() is None), None)
    elapsed = time.monotonic() - started
    return wait(requests, max(0.0, min(max(GRACE, elapsed), timeout - elapsed))).done


def parse_keys(response: Mapping[str, Any], prefix: str) -> ExternalEtcdView:
    found = response["responses"][0]["response_range"].get("kvs", ())
    values = {_decode(each["key"]).removeprefix(prefix): _decode(each.get("value", "")) for each in found}
    leased = (_decode(each["key"]).removeprefix(prefix) for each in found if "lease" in each)
    urls = {
        key: str(parse_json_object(values[key]).get("api_url"))
        for key in leased
        if key.startswith("members/")
    }
    return ExternalEtcdView(
        leader=None,
        has_quorum=True,
        term=int(response["header"].get("raft_term", 0)),
        commit_index=int(response["header"].get("revision", 0)),
        log_length=0,
        partners={},
        has_keys="config" in values,
        system_identifier=values.get("initialize"),
        nodes={key.removeprefix("members/"): urlsplit(url).hostname or "" for key, url in urls.items()},
    )


def combine_results(results: Mapping[str, tuple[str, ExternalEtcdView] | str]) -> ExternalEtcdView:
    """`results` has, by endpoint, either the cluster ID and the keys, or the error."""
    usable = {address: each for address, each in results.items() if not isinstance(each, str)}
    errors = {address: each if isinstance(each, str) else "" for address, each in results.items()}
    if len({cluster for cluster, _ in usable.values()}) > 1:  # Patroni could elect a primary in each
        errors |= {
            a: f"is in etcd cluster {int(cluster):x}, unlike other endpoints"
            for a, (cluster, _) in usable.items()
        }
    elif usable:
        return replace(next(iter(usable.values()))[1], endpoints=errors)
    return ExternalEtcdView(
        leader=None, has_quorum=False, term=0, commit_index=0, log_length=0, partners={}, endpoints=errors
    )
