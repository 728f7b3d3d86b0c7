"""Open an authenticated SSH connection to one host, through jump hosts if necessary."""

import contextlib
import errno
import importlib
import logging
import signal
import socket
import time
from typing import Any

import paramiko
from paramiko.packet import Packetizer
from paramiko.ssh_exception import IncompatiblePeer

from kbpg.common.errors import ConnectionLost, HostError, LoginTimeout, Unreachable
from kbpg.common.prompts import YesNoPrompt
from kbpg.engine.transport.known_hosts import HostKey, known_keys, known_keys_without_port, verify_host_key
from kbpg.engine.transport.login import log_in
from kbpg.engine.transport.settings import Target, resolve_jump_hosts
from kbpg.inventory.hosts import Ssh

# paramiko's log repeats, with tracebacks, what kbpg reports in one line
logging.getLogger("paramiko").setLevel(logging.CRITICAL + 1)

# --- Workaround for a race in paramiko's channels ---
# paramiko builds a message under the channel's lock, and sends it after releasing it. In between, another thread
# (paramiko's own, if the host closes the channel) may have closed the channel. sshd has then either forgotten the
# channel number and drops the whole connection ("ieof packet referred to nonexistent channel"), or reused the number
# for the next channel, whose input is then truncated.


class Channel(paramiko.Channel):
    """A paramiko channel that never sends a message after it was closed."""

    transport: Any
    lock: Any

    def shutdown(self, how: int) -> None:
        """Shut down reading (0), writing (1) or both (2), like a socket."""
        if how in (0, 2):
            super().shutdown(0)
        if how in (1, 2):
            with self.lock:
                message = self._send_eof()  # type: ignore[attr-defined]  # private, but the fix needs it
            if message is not None:
                self._send_unless_closed(message)

    def _send(self, data: bytes, message: paramiko.Message) -> int:
        """Send as much of `data` as fits after the header `message`, and return the number of bytes sent."""
        with self.lock:
            if self.closed:
                raise OSError("Socket is closed")
            size = int(self._wait_for_send_window(len(data)))  # type: ignore[attr-defined]
            if size == 0:
                return 0
            message.add_string(data[:size])
        self._send_unless_closed(message)
        return size

    def _send_unless_closed(self, message: paramiko.Message) -> None:
        """Send `message` unless the channel is closed, which is checked while no other thread can send.

        Waits during a key exchange. The message is dropped if the connection is lost or the channel is closed, since
        nothing is waiting for it then. Raises `paramiko.SSHException` if a key exchange times out.
        """
        transport = self.transport
        until = time.monotonic() + transport.clear_to_send_timeout
        while transport.active:
            transport.clear_to_send.wait(0.1)
            with transport.clear_to_send_lock:
                if transport.clear_to_send.is_set():
                    if not self.closed:
                        with contextlib.suppress(EOFError):
                            transport._send_message(message)
                    return
            if time.monotonic() > until:
                raise paramiko.SSHException("key exchange timed out")


# paramiko's transports create channels through this name, and offer no other way to substitute the class
_transport: Any = importlib.import_module("paramiko.transport")
_transport.Channel = Channel


# --- TCP connection ---


DEAD_PEER_TIMEOUT = 15
"""Seconds without a response after which a host is considered unreachable."""


def connect_tcp(target: Target) -> socket.socket:
    """Connect to the target's SSH port. Raises `Unreachable`."""
    try:
        sock = socket.create_connection((target.host, target.port), timeout=target.connect_timeout)
    except (OSError, UnicodeError) as exc:
        raise _unreachable_error(target, exc) from exc
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    # Keepalives cannot detect written data that is never acknowledged, because the writer itself is blocked.
    user_timeout = getattr(socket, "TCP_USER_TIMEOUT", None)
    if user_timeout is not None:
        sock.setsockopt(socket.IPPROTO_TCP, user_timeout, DEAD_PEER_TIMEOUT * 1000)
    return sock


def _unreachable_error(target: Target, exc: OSError | UnicodeError) -> Unreachable:
    if isinstance(exc, (socket.gaierror, UnicodeError)):
        message = f"could not resolve host name {target.host}"
        hint = "check `ssh.host` in the inventory and HostName in ~/.ssh/config"
    elif isinstance(exc, ConnectionRefusedError):
        message = f"{target.host_and_port} refused the connection"
        hint = "check that sshd is running on that port"
    elif isinstance(exc, TimeoutError):
        message = f"connection to {target.host_and_port} timed out after {target.connect_timeout:g} s"
        hint = "check that the host is up and that no firewall blocks the controller"
    elif exc.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH):
        message = f"no route to {target.host_and_port}"
        hint = "check that the controller can reach that network, or set `ssh.jump` to use a jump host"
    else:
        message = f"could not connect to {target.host_and_port}: {exc.strerror or exc}"
        hint = None
    return Unreachable(target.name, message, hint=hint)


# --- SSH connection ---


KEEPALIVE_INTERVAL = 5
"""Idle seconds after which a keepalive request is sent."""

# AES-GCM moves 250-300 MB/s through paramiko on a 2-core machine, and AES-CTR with any SHA-2 MAC 140-190 MB/s
# (measured with 200 MB through `cat`). The key exchanges cost about the same, so the post-quantum one comes first.
# CBC, 3DES, SHA-1 and MD5 are excluded.
CIPHERS = ("aes128-gcm@openssh.com", "aes256-gcm@openssh.com", "aes128-ctr", "aes192-ctr", "aes256-ctr")
MACS = ("hmac-sha2-256-etm@openssh.com", "hmac-sha2-512-etm@openssh.com", "hmac-sha2-256", "hmac-sha2-512")
KEX = ("mlkem768x25519-sha256", "curve25519-sha256@libssh.org", "ecdh-sha2-nistp256", "ecdh-sha2-nistp384")


class _Packetizer(Packetizer):
    """Tracks since when a keepalive has been unanswered, and whether reading has stopped."""

    waiting_since: float | None = None
    ended = False

    def read_message(self) -> Any:
        try:
            message = super().read_message()
        except EOFError, OSError, paramiko.SSHException:  # each of these terminates paramiko's thread
            self.ended = True
            raise
        self.waiting_since = None
        return message


_BASE_TRANSPORT: Any = paramiko.Transport
"""paramiko's transport class, untyped for access to the private tables that the type stubs omit."""


class SshTransport(paramiko.Transport):
    """A paramiko transport that prefers fast algorithms, detects a dead peer, and reports exit signals."""

    gave_up: str | None = None
    """Why this side closed the connection, if the peer was unresponsive for too long."""

    certified = False
    """Whether a known CA may have signed a certificate for the host key."""

    packetizer: _Packetizer
    _preferred_ciphers = CIPHERS
    _preferred_macs = MACS
    _preferred_kex = tuple(
        # What paramiko offers depends on the version of `cryptography`.
        name
        for name in dict.fromkeys((*KEX, *_BASE_TRANSPORT._preferred_kex))
        if name in _BASE_TRANSPORT._kex_info
    )
    _preferred_keys: tuple[str, ...] = _BASE_TRANSPORT._preferred_keys

    def __init__(self, sock: Any) -> None:
        super().__init__(sock, packetizer_class=_Packetizer)
        self._channel_handler_table = {
            **_BASE_TRANSPORT._channel_handler_table,
            paramiko.common.MSG_CHANNEL_REQUEST: _on_channel_request,
        }

    def run(self) -> None:
        """Serve the connection until it closes.

        If the underlying connection (through a jump host) closes first, paramiko's thread may still try to close a
        channel on it. That error is ignored: the users of this connection have already received one.
        """
        with contextlib.suppress(EOFError, OSError):
            super().run()

    @property
    def preferred_keys(self) -> tuple[str, ...]:
        """Return the host key types to request, with certificates first if a CA is known."""
        names: tuple[str, ...] = _BASE_TRANSPORT.preferred_keys.fget(self)
        return tuple(sorted(names, key=lambda name: "-cert-" not in name)) if self.certified else names

    def prefer_host_keys(self, known: list[str]) -> None:
        """Request the known host key types first, so that a known host is recognised."""
        first = [
            name for kind in known for name in _signature_algorithms(kind) if name in self._preferred_keys
        ]
        self._preferred_keys = tuple(dict.fromkeys((*first, *self._preferred_keys)))

    def enable_keepalive(self) -> None:
        """Send keepalive requests to an idle peer from now on, and close the connection if it does not respond."""
        self.packetizer.set_keepalive(KEEPALIVE_INTERVAL, self._send_keepalive_or_disconnect)

    @property
    def alive(self) -> bool:
        """Return whether the connection is up. This is False as soon as any channel has seen it close.

        paramiko's `is_active` stays True until all channels have been notified. A reader that sees its channel close
        and checks immediately would therefore blame the service at the other end.
        """
        return self.is_active() and not self.packetizer.ended

    def open_channel(self, *arguments: Any, **options: Any) -> Any:
        """Raises `paramiko.SSHException` also if the connection is reset meanwhile, as by a host that reboots."""
        try:
            return super().open_channel(*arguments, **options)
        except OSError as error:
            raise paramiko.SSHException(str(error)) from error

    def unresponsive_seconds(self) -> float:
        """Return the seconds since the unanswered keepalive was sent, or 0 if there is none."""
        since = self.packetizer.waiting_since
        return 0.0 if since is None else time.monotonic() - since

    def _send_user_message(self, message: paramiko.Message) -> None:
        """Send a message. paramiko drops it if the connection is dead; also drop it if the connection dies meanwhile.

        Otherwise the threads that copy data for a forwarded port exit with a traceback.
        """
        with contextlib.suppress(EOFError):
            super()._send_user_message(message)  # type: ignore[misc]  # private

    def _send_keepalive_or_disconnect(self) -> None:
        if self.packetizer.waiting_since is None:
            self.packetizer.waiting_since = time.monotonic()
            ping = paramiko.Message()
            ping.add_byte(paramiko.common.cMSG_GLOBAL_REQUEST)
            ping.add_string("keepalive@openssh.com")
            ping.add_boolean(True)
            self._send_user_message(ping)
        elif self.unresponsive_seconds() >= DEAD_PEER_TIMEOUT - KEEPALIVE_INTERVAL - 0.5:
            self.gave_up = f"no response for {DEAD_PEER_TIMEOUT} s"
            # Not an OSError: one without exactly two arguments kills paramiko's thread without waking any waiter.
            raise paramiko.SSHException(self.gave_up)


def _signature_algorithms(kind: str) -> tuple[str, ...]:
    return ("rsa-sha2-512", "rsa-sha2-256") if kind == "ssh-rsa" else (kind,)


def _on_channel_request(channel: Any, message: Any) -> None:
    """Handle a channel request. Convert `exit-signal`, which paramiko ignores, to exit status 128 + signal number."""
    start = message.packet.tell()
    if message.get_text() != "exit-signal":
        message.packet.seek(start)
        channel._handle_request(message)
        return
    message.get_boolean()
    number = getattr(signal, f"SIG{message.get_text()}", signal.SIGKILL)
    channel.exit_status = 128 + int(number)
    channel.status_event.set()


def open_connection(
    target: Target, settings: Ssh, *, ask: YesNoPrompt | None, accept_new: bool
) -> list[SshTransport]:
    """Connect and log in. Return the transports of the jump hosts in order, followed by the host's own.

    Raises `Unreachable`, `HostKeyError` and `AccessDenied`, after closing everything that was opened.
    """
    opened: list[SshTransport] = []
    hops = resolve_jump_hosts(target, settings)
    try:
        for hop in (*hops, target):
            before = opened[-1] if opened else None
            opened.append(_connect_and_log_in(hop, before, ask=ask, accept_new=accept_new))
    except BaseException:
        close_all(opened)
        raise
    return opened


def close_all(transports: list[SshTransport]) -> None:
    for transport in reversed(transports):
        # Wakes the transport's thread, which otherwise checks only every 0.1 s whether it should exit.
        with contextlib.suppress(OSError):
            transport.sock.shutdown(socket.SHUT_RDWR)
        transport.close()


def _connect_and_log_in(
    target: Target, through: SshTransport | None, *, ask: YesNoPrompt | None, accept_new: bool
) -> SshTransport:
    transport = _handshake(target, through)
    try:
        if _check_host_key(transport, target, ask=ask, accept_new=accept_new):
            # The user was prompted, which may have taken longer than sshd's login grace time.
            transport.close()
            transport = _handshake(target, through)
            _check_host_key(transport, target, ask=None, accept_new=False)
        log_in(transport, target)
    except BaseException:
        close_all([transport])
        raise
    transport.enable_keepalive()
    return transport


def _handshake(target: Target, through: SshTransport | None) -> SshTransport:
    # Read these first, so that an unusable file does not leave a connection open
    known = known_keys(target.known_hosts, target.key_name, host=target.name, old_name=target.old_key_name)
    besides = known_keys_without_port(target.known_hosts, target.key_name, host=target.name)
    sock = connect_tcp(target) if through is None else _connect_via_jump_host(target, through)
    transport = SshTransport(sock)
    # A known key that is not pinned is useless: the pinned one may be of another type
    preferred = [
        entry for entry in (*known, *besides) if not target.pinned or entry.fingerprint in target.pinned
    ]
    transport.prefer_host_keys([entry.kind for entry in preferred if not entry.marker])
    signed = any(entry.is_cert_authority for entry in (*known, *besides))
    transport.certified = signed and not target.pinned
    transport.banner_timeout = transport.handshake_timeout = target.connect_timeout
    started = time.monotonic()
    try:
        transport.start_client(timeout=target.connect_timeout)
        if not transport.initial_kex_done:
            raise TimeoutError
    except (paramiko.SSHException, EOFError, OSError) as exc:
        close_all([transport])
        sock.close()
        raise _handshake_error(target, exc, time.monotonic() - started) from exc
    return transport


def _handshake_error(target: Target, exc: Exception, seconds: float) -> HostError:
    if isinstance(exc, IncompatiblePeer):
        return Unreachable(
            target.name,
            f"{target.host_and_port} and kbpg have no SSH algorithm in common",
            detail=(str(exc),),
        )
    # Decided by elapsed time: paramiko reports an unresponsive peer and one that disconnects in the same way.
    if seconds > 0.9 * target.connect_timeout:
        return LoginTimeout(
            target.name,
            f"SSH handshake with {target.host_and_port} timed out after {target.connect_timeout:g} s",
            hint="the port accepts connections; check that it is the SSH port and that the host is responsive",
        )
    return Unreachable(
        target.name,
        f"{target.host_and_port} closed the connection before authentication",
        detail=(str(exc),) if str(exc) else (),
        hint="check that this is the SSH port; sshd also disconnects if too many logins are pending (MaxStartups)",
    )


def _check_host_key(
    transport: SshTransport, target: Target, *, ask: YesNoPrompt | None, accept_new: bool
) -> bool:
    shown = transport.get_remote_server_key()
    certificate = shown.public_blob.key_blob if shown.public_blob else None
    key = HostKey(shown.get_name(), shown.asbytes(), certificate)
    return verify_host_key(key, target, ask=ask, accept_new=accept_new)


def _connect_via_jump_host(target: Target, through: SshTransport) -> Any:
    try:
        return through.open_channel(
            "direct-tcpip", (target.host, target.port), ("127.0.0.1", 0), timeout=target.connect_timeout
        )
    except paramiko.SSHException as exc:
        if not through.is_active():
            raise ConnectionLost(target.name, "the connection to its jump host was lost") from exc
        raise Unreachable(
            target.name,
            f"the jump host could not connect to {target.host_and_port}",
            detail=(str(exc),),
            hint="check that the host is up and that the jump host allows TCP forwarding",
        ) from exc
