"""A client for etcd's JSON API, and the queries of the member that kbpg runs on a db host."""

import base64
import hashlib
import http.client
import json
import re
import ssl
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from typing import Any

from kbpg.common.parallel import parallel_map
from kbpg.common.secret import Secret
from kbpg.common.wait import Poll
from kbpg.engine.context import Context
from kbpg.engine.facts import CallFact, NotKnown
from kbpg.engine.transport import rest
from kbpg.engine.transport.host import Reader, Writer, journaled_change
from kbpg.inventory.types import CLIENT
from kbpg.services.data_directory import parse_json_object
from kbpg.services.layout import host_paths
from kbpg.services.quorum import ConsensusMember, MemberFact

TIMEOUT = 3.0
PEER_TIMEOUT, DISPLAY_PEER_TIMEOUT = 1.5, 1.0
"""The second is for a caller that only displays the status; it fits into the deadline of `kbpg status`."""
CHANGE_TIMEOUT = 10.0
"""Seconds for a change; etcd itself gives up after 7."""
RECONNECT_GRACE, POLL_INTERVAL = 1.0, 0.25
ROOT, PATRONI_ROLE = "root", "patroni"
ROOT_PASSWORD_FILE = "root-password"  # noqa: S105
"""In `Layout.etcd_data_dir`, where Patroni cannot read it."""
QUOTA = 256 << 20
"""Bytes. An hour of Patroni's changes, which is what compaction leaves, takes a few megabytes."""
NO_SPACE_ALARM = "NOSPACE"
BEHIND = "it has not applied the leader's committed entries in time"
_DERIVING = threading.Lock()


def patroni_user(password: Secret) -> str:
    """Return Patroni's user name. Each password has its own, so that two can be valid during a rotation."""
    with _DERIVING:  # or each host's thread would miss the cache
        return _derive_user_name(password)


@lru_cache(maxsize=4)
def _derive_user_name(password: Secret) -> str:
    digest = hashlib.pbkdf2_hmac("sha256", password.reveal().encode(), b"kbpg etcd user", 100_000)
    return f"{PATRONI_ROLE}-{digest.hex()[:8]}"


class EtcdError(NotKnown):
    """etcd responded with an error."""


@dataclass(frozen=True)
class EtcdMember:
    """`address` is the "address:port" for its peers. A learner does not count towards the quorum."""

    id: str
    address: str
    learner: bool


def parse_members(response: Mapping[str, Any]) -> list[EtcdMember]:
    return [
        EtcdMember(each["ID"], each["peerURLs"][0].removeprefix("https://"), bool(each.get("isLearner")))
        for each in response["members"]
    ]


class EtcdClient:
    """One connection. It logs in when etcd first requires that."""

    def __init__(
        self, host: Reader, connection: http.client.HTTPConnection, user: str, password: Secret
    ) -> None:
        self._host = host
        self._connection = connection
        self._user = user
        self._password = password
        self.headers: dict[str, str] = {}

    def log_in(self) -> None:
        body = {"name": self._user, "password": self._password.reveal()}
        self.headers["Authorization"] = self._post("auth/authenticate", body, {})["token"]

    def query(self, path: str, body: Mapping[str, Any] | None = None) -> Any:
        try:
            return self._post(path, body or {}, self.headers)
        except EtcdError as error:
            if not self._user or not re.search(
                "user name is empty|invalid auth token|revision of auth store", error.reason
            ):
                raise
        self.log_in()
        return self._post(path, body or {}, self.headers)

    def change(self, path: str, body: Mapping[str, Any]) -> Any:
        """Like `query`, but recorded in the journal, without a password."""
        shown = json.dumps({key: value for key, value in body.items() if key != "password"})
        with journaled_change(self._host, ("etcd", path, shown)):
            return self.query(path, body)

    def members(self) -> list[EtcdMember]:
        return parse_members(self.query("cluster/member/list"))

    def _post(self, path: str, body: Mapping[str, Any], headers: Mapping[str, str]) -> Any:
        self._connection.request("POST", f"/v3/{path}", json.dumps(body), dict(headers))
        response = self._connection.getresponse()
        text = response.read().decode(errors="replace")
        if response.status != http.client.OK:
            message = (
                parse_json_object(text).get("message")
                or f"HTTP {response.status}: {' '.join(text.split()):.200}"
            )
            raise EtcdError(str(message))
        return json.loads(text)


@contextmanager
def reporting_errors(prefix: str = "") -> Iterator[None]:
    """Within the block, a failed connection or an unexpected response raises `NotKnown`."""
    try:
        yield
    except ssl.SSLCertVerificationError as error:
        raise NotKnown(f"{prefix}certificate verification failed: {error.verify_message}") from None
    except (OSError, http.client.HTTPException) as error:
        raise NotKnown(f"{prefix}{str(error) or type(error).__name__}") from None
    except (AttributeError, LookupError, TypeError, ValueError) as error:
        raise NotKnown(f"{prefix}unexpected response ({type(error).__name__})") from None


@contextmanager
def connect(host: Reader, port: int, user: str, password: Secret, timeout: float) -> Iterator[EtcdClient]:
    """Connect to the host's own member, with kbpg's client certificate. Errors within the block raise `NotKnown`."""
    with (
        reporting_errors(f"etcd on port {port}: "),
        closing(rest.open_tls_connection(host, port, timeout)) as connection,
    ):
        yield EtcdClient(host, connection, user, password)


def read_root_password(context: Context, host: Writer) -> Secret:
    return Secret(host.run(["cat", f"{host_paths(context).etcd_data_dir}/{ROOT_PASSWORD_FILE}"]).stdout)


@contextmanager
def connect_as_root(context: Context, host: Writer, timeout: float = CHANGE_TIMEOUT) -> Iterator[EtcdClient]:
    password = read_root_password(context, host)
    with connect(host, context.inventory.ports.etcd, ROOT, password, timeout) as client:
        yield client


def reaches_peer(host: Reader, timeout: float, peer: str) -> bool:
    """Return whether the member at `peer` ("address:port") responds to the host.

    etcd's own metric of active peers is unreliable in 3.5: it counts a lost host for minutes, and after a partition
    it can omit a connected one until the next restart.
    """
    address, _, port = peer.rpartition(":")
    try:
        with closing(rest.open_tls_connection(host, int(port), timeout, address)) as connection:
            if host.trust and host.trust.client_name != CLIENT:
                connection.connect()  # after the handshake, this port rejects a certificate for another address
                return True
            connection.request("GET", "/raft/probing")
            return connection.getresponse().status == http.client.OK
    except OSError, http.client.HTTPException:
        return False


def parse_status(status: Mapping[str, Any], members: Sequence[EtcdMember]) -> ConsensusMember:
    """Combine a member's status and its member list. etcd does not tell which partners are connected, so none is."""
    own = status["header"]["member_id"]
    leader = status.get("leader")
    addresses = {each.id: each.address for each in members}
    partners = [each.address for each in members if each.id != own and not each.learner]
    learner = bool(status.get("isLearner"))
    return ConsensusMember(
        leader=addresses.get(leader or ""),
        has_quorum=bool(leader) and not learner,  # a leader without a quorum steps down within two seconds
        term=int(status.get("raftTerm", 0)),
        commit_index=int(status.get("raftIndex", 0)),
        log_length=0,
        partners=dict.fromkeys(partners, False),
        address=addresses.get(own, ""),
        state="learner" if learner else "leader" if leader == own else "follower" if leader else "candidate",
        alarms=tuple(dict.fromkeys(re.findall(r"alarm:(\w+)", " ".join(status.get("errors", ()))))),
    )


@dataclass(frozen=True)
class EtcdFact(MemberFact):
    port: int
    password: Secret
    prefix: str

    @property
    def key(self) -> str:
        return f"etcd:status:{self.prefix}"

    def fetch(self, reader: Reader) -> ConsensusMember:
        timeout = max(TIMEOUT, reader.min_timeout)
        with connect(reader, self.port, patroni_user(self.password), self.password, timeout) as client:
            for _ in Poll(RECONNECT_GRACE if self.settling is None else self.settling, POLL_INTERVAL):
                status = parse_status(client.query("maintenance/status"), client.members())
                status = replace(status, partners=self._probe_partners(reader, list(status.partners)))
                if not status.disconnected_partners:
                    break
            return self._read_key(client, status) if status.has_quorum else status

    def _read_key(self, client: EtcdClient, status: ConsensusMember) -> ConsensusMember:
        """A member responds to this only once it has applied all that the leader has committed."""
        key = base64.b64encode(f"{self.prefix}config".encode()).decode()
        try:
            return replace(
                status, has_keys="kvs" in client.query("kv/range", {"key": key, "keys_only": True})
            )
        except TimeoutError:
            return replace(status, log_failure=BEHIND)
        except EtcdError as error:  # Patroni's user may not exist yet
            return replace(status, log_failure=BEHIND if "timed out" in error.reason else "")

    def _probe_partners(self, reader: Reader, partners: Sequence[str]) -> dict[str, bool]:
        timeout = PEER_TIMEOUT if self.settling is None else DISPLAY_PEER_TIMEOUT
        reaches = partial(reaches_peer, reader, max(timeout, reader.min_timeout))
        return dict(zip(partners, parallel_map(reaches, partners), strict=True))


@dataclass(frozen=True)
class PatroniLoginFact(CallFact[bool]):
    """Whether etcd requires a login, and lets Patroni's user read with this password."""

    port: int
    password: Secret
    key = "etcd:login"
    live = True

    def fetch(self, reader: Reader) -> bool:
        with connect(reader, self.port, patroni_user(self.password), self.password, TIMEOUT) as client:
            try:
                client.log_in()
                client.query("kv/range", {"key": ROOT_KEY})
            except EtcdError as error:
                if re.search("authentication (failed|is not enabled)|permission denied", error.reason):
                    return False
                raise
        return True


ROOT_KEY, ROOT_KEY_END = "Lw==", "MA=="
"""The range of all keys that begin with a slash, in base64. An upgrade changes the next part, the namespace."""
