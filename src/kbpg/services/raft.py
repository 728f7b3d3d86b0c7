"""Query the Raft members with the utility commands of pysyncobj's wire protocol.

Messages are zlib-compressed pickles, encrypted with a key derived from the Raft password (`encryptor.py` and
`tcp_connection.py` of pysyncobj 0.3.17). Unpickling would let anyone with that password execute code, so this client
accepts only plain values and the class of a node's address.
"""

import base64
import hashlib
import io
import os
import pickle
import socket
import struct
import threading
import time
import zlib
from contextlib import nullcontext
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from cryptography.fernet import Fernet, InvalidToken

from kbpg.common.errors import Refused
from kbpg.common.secret import Secret
from kbpg.common.wait import Poll
from kbpg.engine.facts import ConnectTimeout, NotKnown
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Output, Reader, Writer, journaled_change
from kbpg.services.data_directory import parse_json_object
from kbpg.services.docker import ContainerProbe
from kbpg.services.files import FileState, make_directory
from kbpg.services.layout import OWNER, PATRONI
from kbpg.services.quorum import ConsensusMember, MemberFact
from kbpg.services.state_file import RAFT_REBUILD_STATE, is_plain_name

# --- The state file of a Raft rebuild ---


def rebuild_start_time(note: FileState | None) -> str:
    """Return the start time in a rebuild's state file, such as 20261123T154501Z; "" without a valid one."""
    started = parse_json_object(note.text).get("id") if note else None
    return str(started) if is_plain_name(started) else ""


def require_no_unfinished_rebuild(runtime: Runtime, host: str) -> None:
    """Raise `Refused` if a rebuild is unfinished, because Patroni on `host` must not be started then.

    A state file on any db host counts, since it may be the only one left (`operations/raft.py`). Raises `HostError`
    if `host` itself cannot be checked.
    """
    facts = runtime.refresh_facts(RAFT_REBUILD_STATE.facts_by_host(runtime.context))
    if left := RAFT_REBUILD_STATE.hosts_having(runtime.context, facts):
        raise Refused(
            f"cannot start Patroni on {host}: a Raft rebuild is unfinished (state file on {', '.join(left)})",
            hint="kbpg consensus rebuild",
        )
    facts.require(RAFT_REBUILD_STATE.fact(runtime.context), host)


# --- One Raft member ---


SALT = b"\x15%q\xe6\xbb\x02\xa6\xf8\x13q\x90\xcf6+\x1e\xeb"  # pysyncobj/encryptor.py
ITERATIONS = 100_000  # the same
TIMEOUT = 3.0
"""Seconds. A member responds between two ticks of 50 ms; pysyncobj's own tool would wait 900 s."""
RECONNECT_GRACE = 2.0
"""Seconds before a disconnected partner counts as unreachable: twice the image's `connectionRetryTime` (ADR 0022).
Followers send each other nothing, and pysyncobj drops a connection that was idle for 3.5 s as soon as one side sends
(`__processConnectionTimeout` in tcp_connection.py). That happens at each election, for about 25 ms, or for more than
a second if the other side gets no CPU time to accept the new connection."""
POLL_INTERVAL = 0.1
"""Seconds between polls during that time: two pysyncobj ticks."""
STATES = {0: "follower", 1: "candidate", 2: "leader"}  # _RAFT_STATE in pysyncobj/syncobj.py
MAX_MESSAGE = 1 << 20
"""Bytes; a status is under 2 kB."""
MALFORMED_RESPONSE_ERRORS = (ArithmeticError, AttributeError, ImportError, LookupError, TypeError, ValueError)
"""What parsing a malformed response may raise. pickle's manual ("Exceptions") names some and rules out none."""


class RaftPasswordMismatch(NotKnown):
    """The member uses a different password, or closed the connection as it would in that case."""


class RaftConnectionClosed(RaftPasswordMismatch):
    """A member that is starting or stopping also does this."""


@dataclass(frozen=True)
class RaftFact(MemberFact):
    """The Raft status of the host's own member. `former` is the previous password during a rotation."""

    port: int
    password: Secret
    former: Secret | None = None

    @property
    def key(self) -> str:
        return f"raft:{self.port}"

    def fetch(self, reader: Reader) -> ConsensusMember:
        """Return the status. Raises `NotKnown` if the member is not responding or the password differs.

        A disconnected partner or a log failure is reported only after `RECONNECT_GRACE` or `settling` seconds.
        """
        for _ in Poll(RECONNECT_GRACE if self.settling is None else self.settling, POLL_INTERVAL):
            status = fetch_raft_status(reader, self.port, self.password, former=self.former)
            if not status.disconnected_partners and not status.log_failure:
                break
        return status


def fetch_raft_status(
    reader: Reader, port: int, password: Secret, *, former: Secret | None = None
) -> ConsensusMember:
    """Return the current status of the host's member. Raises the same errors as `run_raft_command`."""
    timeout = max(TIMEOUT, reader.min_timeout)
    return _parse_status(run_raft_command(reader, port, password, ["status"], timeout=timeout, former=former))


def run_raft_command(
    reader: Reader,
    port: int,
    password: Secret,
    words: list[str],
    *,
    timeout: float = TIMEOUT,
    former: Secret | None = None,
) -> Any:
    """Run a utility command on the host's member and return its response, allowing `timeout` seconds per password.

    The commands are in `transport.py` and `syncobj.py` of pysyncobj; all except `status` are recorded in the journal.
    Raises `NotKnown` if the response is missing or malformed, `RaftPasswordMismatch` if the member accepts neither
    password, and `HostError` if the host is unreachable.
    """
    with nullcontext() if words == ["status"] else journaled_change(reader, ("Raft", *words)):
        try:
            return _send_command(reader, port, password, words, timeout)
        except RaftPasswordMismatch:
            if former is None:
                raise
            return _send_command(reader, port, former, words, timeout)


def _send_command(reader: Reader, port: int, password: Secret, words: list[str], timeout: float) -> Any:
    try:
        with reader.open_tcp(port, timeout=timeout) as stream:
            stream.settimeout(timeout)
            return _RaftConnection(stream, _get_cached_cipher(password)).request(words)
    except EOFError:
        raise RaftConnectionClosed(
            f"Raft on port {port} closed the connection; it may use another password"
        ) from None
    except OSError as error:
        kind = ConnectTimeout if isinstance(error, TimeoutError) else NotKnown
        raise kind(f"Raft on port {port}: {str(error) or type(error).__name__}") from None
    except InvalidToken, zlib.error, pickle.UnpicklingError, struct.error:
        raise RaftPasswordMismatch(f"Raft on port {port} uses another password") from None
    except MALFORMED_RESPONSE_ERRORS as error:
        raise NotKnown(f"Raft on port {port}: {_describe_bad_response(error)}") from None


def _describe_bad_response(error: Exception) -> str:
    return f"unexpected response ({type(error).__name__}: {error})"


def _parse_status(answer: Any) -> ConsensusMember:
    """Parse a member's response to `status`. Raises `NotKnown` if it is malformed."""
    if not isinstance(answer, dict):
        raise NotKnown(f"Raft returned {type(answer).__name__} instead of its status")
    try:
        return _status_from_dict(answer)
    except MALFORMED_RESPONSE_ERRORS as error:
        raise NotKnown(_describe_bad_response(error)) from None


def _status_from_dict(answer: dict[str, Any]) -> ConsensusMember:
    prefix = "partner_node_status_server_"
    leader = answer.get("leader")
    return ConsensusMember(
        leader=str(leader) if leader is not None else None,
        has_quorum=bool(answer["has_quorum"]),
        term=int(answer["raft_term"]),
        commit_index=int(answer["commit_idx"]),
        log_length=int(answer["log_len"]),
        partners={k.removeprefix(prefix): v == 2 for k, v in answer.items() if k.startswith(prefix)},
        address=str(answer.get("self", "")),
        state=STATES.get(int(answer.get("state", -1)), "unknown"),
        log_failure=_find_log_failure(answer),
    )


def _find_log_failure(answer: dict[str, Any]) -> str:
    """A leader sends its commit index with the entries, so a follower that accepts them is never behind it.

    Only a node reports `kbpg_log_failure` (on_host/node/adapter/raft.py), and those of earlier kbpg versions do not.
    """
    if failure := answer.get("kbpg_log_failure"):
        return str(failure)
    missing = int(answer.get("leader_commit_idx") or 0) - int(answer["commit_idx"])
    return f"it lacks {missing} of the leader's committed entries" if missing > 0 else ""


_KEY_DERIVATION_LOCK = threading.Lock()


def _get_cached_cipher(password: Secret) -> Fernet:
    """Return the cipher. Members are queried in parallel; the lock makes the 30 ms key derivation run once."""
    with _KEY_DERIVATION_LOCK:
        return _derive_cipher(password)


@lru_cache(maxsize=4)
def _derive_cipher(password: Secret) -> Fernet:
    key = hashlib.pbkdf2_hmac("sha256", password.reveal().encode(), SALT, ITERATIONS)
    return Fernet(base64.urlsafe_b64encode(key))


class _Node:
    """Stand-in for pysyncobj.node.TCPNode that keeps only the address."""

    def __setstate__(self, state: Any) -> None:
        self.address = str(state["_id"])

    def __str__(self) -> str:
        return getattr(self, "address", "?")


class _Unpickler(pickle.Unpickler):
    """Accepts only plain values, bytes (which protocol 2 encodes as a call) and a node's address."""

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("pysyncobj.node", "TCPNode"):
            return _Node
        if (module, name) == ("_codecs", "encode"):
            return lambda text, _encoding: text.encode("latin1")
        raise pickle.UnpicklingError(f"refused {module}.{name}")


def _decompress(packed: bytes) -> bytes:
    inflating = zlib.decompressobj()
    data = inflating.decompress(packed, MAX_MESSAGE)
    if not inflating.eof:
        raise pickle.UnpicklingError("message is truncated or too large")
    return data


class _RaftConnection:
    """One connection: keys are exchanged first, then every message carries the other side's key."""

    def __init__(self, stream: socket.socket, cipher: Fernet) -> None:
        self._stream = stream
        self._cipher = cipher
        self._mine = os.urandom(32)

    def request(self, message: list[str]) -> Any:
        self._send(self._mine)
        theirs = self._receive()
        self._send((theirs, message))
        return self._receive()

    def _send(self, message: object) -> None:
        packed = zlib.compress(pickle.dumps(message, 2), 3)
        data = self._cipher.encrypt_at_time(packed, int(time.monotonic()))
        self._stream.sendall(struct.pack("i", len(data)) + data)

    def _receive(self) -> Any:
        (length,) = struct.unpack("i", self._read_exactly(4))
        if not 0 < length <= MAX_MESSAGE:
            raise pickle.UnpicklingError(f"invalid message length {length}")
        key, message = _Unpickler(
            io.BytesIO(_decompress(self._cipher.decrypt(self._read_exactly(length))))
        ).load()
        if key != self._mine:
            raise pickle.UnpicklingError("response belongs to another connection")
        return message

    def _read_exactly(self, count: int) -> bytes:
        data = b""
        while len(data) < count:
            piece = self._stream.recv(count - len(data))
            if not piece:
                raise EOFError
            data += piece
        return data


def move_raft_directory_aside(host: Writer, raft: str, when: str) -> str:
    """Move the Raft directory aside, once per `when`, and create an empty one. Return the old one's new path."""
    aside = f"{raft}.before-{when}"

    def directory_exists(path: str) -> bool:
        return host.run(["test", "-d", path], check=False).ok

    # The directory is missing if an earlier run was killed between moving it and creating the new one
    if directory_exists(raft) and not directory_exists(aside):
        host.run(["mv", "-T", raft, aside])
    make_directory(host, raft, OWNER, 0o700)
    return aside


@dataclass(frozen=True)
class RaftPatchFact(ContainerProbe[bool]):
    """Whether the running Patroni has `RAFT_PATCH`."""

    container = PATRONI
    shortcut = 'ls "$root/usr/local/share/kbpg/"'
    script = f"docker exec {PATRONI} sh -c 'ls /usr/local/share/kbpg; true'"

    def parse(self, output: Output) -> bool:
        if not output.ok:
            raise NotKnown(f"the container {PATRONI} is not running")
        return RAFT_PATCH in output.stdout.split()


RAFT_PATCH = "raft-resent-entries.patch"
UNPATCHED_RISK = (
    "a busy Raft member can drop entries that it has acknowledged, such as the leader lock or the list of "
    "synchronous standbys, so a failover may lose commits"
)
