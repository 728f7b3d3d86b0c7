"""SSH public key authentication, with keys from ssh-agent or from files."""

import base64
import binascii
import io
import re
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import paramiko
from cryptography.hazmat.primitives import serialization as as_text
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from paramiko.pkey import UnknownKeyType

from kbpg.common.errors import AccessDenied, ConnectionLost, LoginTimeout
from kbpg.common.local import EncodingError, decode_text, expand_tilde
from kbpg.engine.transport.settings import Target

# --- ssh-agent ---


AGENT_ERRORS = (OSError, paramiko.SSHException, ValueError)
"""The errors from an agent that has exited, times out, refuses a request, or sends an invalid response."""


class AgentKey(paramiko.AgentKey):
    """An agent key. If the agent does not sign, the signature is empty and `report` receives the reason.

    paramiko requests the signature in the connection's own thread, where an exception would close the connection. The
    host rejects an empty signature like a wrong one, so the next key can be tried.
    """

    lost = False
    """Whether the agent connection is unusable, because a late response may still arrive on it."""

    def __init__(self, key: paramiko.AgentKey, report: Callable[[str], object]) -> None:
        super().__init__(key.agent, key.blob, key.comment)
        self._report = report

    def describe(self) -> str:
        return f"agent key {self.comment or self.get_name()}"

    def sign_ssh_data(self, *data: Any, **more: Any) -> Any:
        """Return the signature, or b"" if the agent did not sign."""
        try:
            return super().sign_ssh_data(*data, **more)
        except AGENT_ERRORS as exc:
            self.lost = isinstance(exc, OSError)
            self._report(f"{self.describe()}: the agent could not sign with it ({_describe_error(exc)})")
            return b""


class _Agent(paramiko.Agent):
    """paramiko's agent client with a timeout, in seconds, for each response. Raises one of `AGENT_ERRORS`."""

    def __init__(self, path: str, seconds: float) -> None:
        # Skip paramiko.Agent.__init__, which connects without a timeout
        super(paramiko.Agent, self).__init__()
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            connection.settimeout(seconds)
            connection.connect(path)
            connect: Any = getattr(self, "_connect")  # noqa: B009 (private, so the stubs leave it out)
            connect(connection)
        except BaseException:
            connection.close()
            raise


def agent_keys(
    path: str,
    seconds: float,
    report: Callable[[str], object],
    first: Sequence[bytes] = (),
    only: bool = False,
) -> Iterator[AgentKey]:
    """Yield the keys of the agent at the socket `path`: those whose public key is in `first`, then all others.

    With `only`, the others are omitted. `seconds` is the timeout for each response. Errors are passed to `report` and
    are not raised.
    """
    try:
        agent = _Agent(path, seconds)
    except AGENT_ERRORS as exc:
        report(f"could not get keys from the SSH agent at {path}: {_describe_error(exc)}")
        return
    try:
        places = {public: place for place, public in reversed(list(enumerate(first)))}
        keys = [key for key in agent.get_keys() if not only or key.blob in places]
        for each in sorted(keys, key=lambda key: places.get(key.blob, len(places))):
            yield (key := AgentKey(each, report))
            if key.lost:
                return
    finally:
        agent.close()


def _describe_error(exc: Exception) -> str:
    return (exc.strerror if isinstance(exc, OSError) else None) or str(exc) or type(exc).__name__


# --- Key files ---


_OPENSSH_PRIVATE_KEY = re.compile(rb"-----BEGIN OPENSSH PRIVATE KEY-----(.*?)-----END", re.DOTALL)
_MAGIC = b"openssh-key-v1\0"
"""The magic bytes of an OpenSSH private key (PROTOCOL.key in the OpenSSH sources)."""
_PUBLIC_KEY_LINE = re.compile(rb"(?:ssh-|ecdsa-|sk-)\S+ +(\S+)")


class UnusableKey(Exception):
    """kbpg cannot log in with a key file. `by_agent` is set if an agent could use the key."""

    def __init__(self, why: str, *, by_agent: bool = False) -> None:
        super().__init__(why)
        self.by_agent = by_agent


def load_private_key(path: Path, certificates: Sequence[Path] = ()) -> paramiko.PKey:
    """Load the key in `path`, with its certificate from the same directory or from `certificates`.

    All formats of ssh-keygen and openssl are accepted, also with a byte order mark, in UTF-16, or with Windows line
    endings. Raises `UnusableKey`.
    """
    try:
        saved = path.read_bytes()
    except OSError as exc:
        raise UnusableKey(f"could not be read: {exc.strerror or exc}") from exc
    content = _normalize_key_text(saved)
    if content.startswith(b"PuTTY-User-Key-File-"):
        raise UnusableKey(f"is a PuTTY key; convert it with: puttygen {path} -O private-openssh -o KEY")
    kind = _key_type(_embedded_public_key(content) or b"")
    if kind.startswith("sk-"):
        raise UnusableKey("is a FIDO key, which only an agent can use", by_agent=True)
    if kind == "ssh-dss":
        raise UnusableKey("is a DSA key, which kbpg does not support")
    if b"PRIVATE KEY-----" not in content:
        public = _PUBLIC_KEY_LINE.match(content)
        what = "a certificate" if public and b"-cert-" in public[0] else "a public key" if public else None
        why = f"is {what}, and no agent offered its private key" if what else "is not a valid private key"
        raise UnusableKey(why, by_agent=bool(what))
    try:
        known = content == saved and b"BEGIN PRIVATE KEY" not in content
        key = paramiko.PKey.from_path(path) if known else _convert_private_key(path, content)
        if key.public_blob is None:
            _attach_certificate(key, certificates)
        return key
    except (paramiko.PasswordRequiredException, TypeError) as exc:
        # cryptography raises TypeError for an encrypted key without a password
        raise UnusableKey("is encrypted, and no agent offered it", by_agent=True) from exc
    except UnusableKey:
        raise
    except UnknownKeyType as exc:
        raise UnusableKey("has a key type that kbpg does not support") from exc
    except Exception as exc:  # the libraries raise many exception types, and another key may work
        raise UnusableKey("is not a valid private key") from exc


def _attach_certificate(key: paramiko.PKey, certificates: Sequence[Path]) -> None:
    """Attach the first matching certificate to the key. A certificate contains its key's fields after a nonce."""
    own = paramiko.Message(key.asbytes())
    own.get_binary()
    for path in certificates:
        certificate = next(_read_public_key(path), b"")
        fields = paramiko.Message(certificate)
        if (
            b"-cert-" in fields.get_binary()
            and fields.get_binary()
            and fields.get_remainder().startswith(own.get_remainder())
        ):
            key.load_certificate(str(path))
            return


def _normalize_key_text(saved: bytes) -> bytes:
    try:
        return decode_text(saved).strip().encode() + b"\n"
    except EncodingError:
        return saved


def _convert_private_key(path: Path, content: bytes) -> paramiko.PKey:
    """Load a key that paramiko cannot read directly, because of its encoding or because it is in openssl's format."""
    by_ssh = b"BEGIN OPENSSH" in content
    loaded = (as_text.load_ssh_private_key if by_ssh else as_text.load_pem_private_key)(content, None)
    if not isinstance(loaded, (ec.EllipticCurvePrivateKey, ed25519.Ed25519PrivateKey, rsa.RSAPrivateKey)):
        raise UnusableKey("has a key type that kbpg does not support")
    text = loaded.private_bytes(as_text.Encoding.PEM, as_text.PrivateFormat.OpenSSH, as_text.NoEncryption())
    kind: type[paramiko.PKey] = paramiko.RSAKey
    if isinstance(loaded, ec.EllipticCurvePrivateKey):
        kind = paramiko.ECDSAKey
    elif isinstance(loaded, ed25519.Ed25519PrivateKey):
        kind = paramiko.Ed25519Key
    key = kind.from_private_key(io.StringIO(text.decode()))
    certificate = path.with_name(f"{path.name}-cert.pub")
    if certificate.is_file():
        key.load_certificate(str(certificate))
    return key


def read_public_keys(path: Path) -> Iterator[bytes]:
    """Yield the public keys for the key file `path` in wire format: its certificate first, then its own."""
    for name in (f"{path.name}-cert.pub", path.name, f"{path.name}.pub"):
        yield from _read_public_key(path.with_name(name))


def _read_public_key(path: Path) -> Iterator[bytes]:
    """Yield the public key in one file, or nothing if none can be read."""
    with suppress(OSError, binascii.Error, UnusableKey):
        content = _normalize_key_text(path.read_bytes())
        if embedded := _embedded_public_key(content):
            yield embedded
        elif public := _PUBLIC_KEY_LINE.match(content):
            yield base64.b64decode(public[1], validate=True)
        elif b"PRIVATE KEY-----" in content:
            yield load_private_key(path).asbytes()


def _embedded_public_key(content: bytes) -> bytes | None:
    """Return the public key inside an OpenSSH private key, which is readable even if the rest is encrypted."""
    found = _OPENSSH_PRIVATE_KEY.search(content)
    if not found:
        return None
    try:
        message = paramiko.Message(base64.b64decode(found[1]))
    except binascii.Error:
        return None
    if message.get_bytes(len(_MAGIC)) != _MAGIC:
        return None
    for _ in ("cipher", "derivation", "its options"):
        message.get_binary()
    return message.get_binary() if message.get_int() == 1 else None


def _key_type(public: bytes) -> str:
    return paramiko.Message(public).get_binary().decode(errors="replace")


# --- Authentication ---


MAX_ATTEMPTS = 5
"""Keys tried on one connection: sshd closes it after MaxAuthTries, 6 by default (sshd_config(5))."""


class _CandidateKeys:
    """The keys to try, in order and loaded on demand, and the reasons why others could not be used."""

    def __init__(self, target: Target) -> None:
        self._target = target
        self.tried: list[str] = []
        self.unusable: list[str] = []
        self.for_an_agent: list[Path] = []
        """Key files that would be usable if an agent held their keys."""
        self._offered: set[bytes] = set()

    def __iter__(self) -> Iterator[paramiko.PKey]:
        target = self._target
        if target.key:
            yield from self._from_files((target.key,))
            yield from self._from_agent(())
        else:
            yield from self._from_agent(target.more_keys)
            yield from self._from_files(target.more_keys)

    def _from_files(self, paths: tuple[Path, ...]) -> Iterator[paramiko.PKey]:
        for path in map(expand_tilde, paths):
            try:
                key = load_private_key(path, self._target.certificates)
            except UnusableKey as exc:
                if exc.by_agent and self._offered.intersection(read_public_keys(path)):
                    continue
                self.unusable.append(f"{path} {exc}")
                if exc.by_agent:
                    self.for_an_agent.append(path)
                continue
            if key.public_blob is not None:
                # KEY-cert.pub exists. Like ssh, try the plain key next, because it may be authorized itself
                self.tried.append(f"{path} with its certificate")
                yield key
                key.public_blob = None
            self.tried.append(str(path))
            yield key

    def _from_agent(self, named: tuple[Path, ...]) -> Iterator[paramiko.PKey]:
        """Yield the agent's keys. Like ssh, start with those of the named files, because hosts allow few attempts."""
        target = self._target
        if not target.agent:
            return
        # An agent's certificates are identified by their own files
        first = [public for path in (*target.certificates, *named) for public in read_public_keys(path)]
        keys = agent_keys(
            target.agent, target.connect_timeout, self.unusable.append, first, target.identities_only
        )
        for key in keys:
            self.tried.append(key.describe())
            self._offered.add(key.blob)
            yield key


def log_in(transport: paramiko.Transport, target: Target) -> None:
    """Authenticate `transport` as the target's user.

    Raises `AccessDenied` with the keys that were tried, `LoginTimeout` or `ConnectionLost`.
    """
    candidates = _CandidateKeys(target)
    for key in candidates:
        # Allow extra time for the agent to sign
        transport.auth_timeout = target.connect_timeout * (2 if isinstance(key, AgentKey) else 1)
        try:
            if transport.auth_publickey(target.user, key) == []:
                return
        except paramiko.BadAuthenticationType as exc:
            raise AccessDenied(
                target.name,
                f"{target.host_and_port} does not allow public key authentication for {target.user}, "
                f"only {', '.join(exc.allowed_types)}",
                hint=f"allow PubkeyAuthentication for {target.user} in its sshd_config",
            ) from exc
        except paramiko.AuthenticationException as exc:
            if str(exc).startswith("Authentication timeout"):  # paramiko has no class for it
                raise LoginTimeout(
                    target.name,
                    f"SSH authentication at {target.host_and_port} timed out after {transport.auth_timeout:g} s",
                    hint="check that the host is responsive",
                ) from exc
            if not transport.is_active():
                break
        except (paramiko.SSHException, EOFError, OSError) as exc:
            raise ConnectionLost(
                target.name, f"{target.host_and_port} closed the connection during authentication"
            ) from exc
        if len(candidates.tried) >= MAX_ATTEMPTS:
            break
    raise _access_denied_error(target, candidates)


def _access_denied_error(target: Target, candidates: _CandidateKeys) -> AccessDenied:
    tried = [f"key rejected: {key}" for key in candidates.tried]
    if candidates.for_an_agent and not candidates.tried:
        hint = f"ssh-add {candidates.for_an_agent[0]}"
    elif not candidates.tried:
        hint = "set `ssh.key` in the inventory, or start an agent and `ssh-add` a key"
    else:
        hint = f"ssh-copy-id -p {target.port} {target.user}@{target.host}, or set `ssh.user` and `ssh.key`"
    return AccessDenied(
        target.name,
        f"SSH authentication failed for user {target.user} at {target.host_and_port}",
        detail=(*tried, *candidates.unusable),
        hint=hint,
    )
