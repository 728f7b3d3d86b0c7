"""Host keys: known ones pass, unknown ones are asked about, changed ones always stop.

Where the inventory pins a host's fingerprints, those pass, all others stop, and nobody is asked.

The file format is that of sshd(8), "SSH_KNOWN_HOSTS FILE FORMAT".
"""

from __future__ import annotations

import base64
import binascii
import fcntl
import fnmatch
import hashlib
import hmac
import os
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import paramiko
from paramiko.pkey import UnknownKeyType

from kbpg.errors import HostKeyError
from kbpg.local import Ask

# --- Certificates of hosts, which an authority of known_hosts signed: PROTOCOL.certkeys in the sources of OpenSSH ---


_HOST = 2
"""The type of a host's certificate; a user's is 1."""
_NUMBERS = {"ssh-ed25519": 1, "ssh-rsa": 2}
"""How many fields a public key has; an ECDSA key has 2."""


@dataclass(frozen=True)
class HostCertificate:
    """What a certificate says, and who signed it."""

    kind: int
    principals: tuple[str, ...]
    valid: range
    """Seconds since 1970."""
    critical: bytes
    authority: bytes
    """The public key of who signed it, in its wire form."""
    signed: bytes
    signature: bytes

    @classmethod
    def read(cls, blob: bytes) -> HostCertificate:
        """Return what is in a certificate's wire form."""
        message = paramiko.Message(blob)
        name = message.get_text().partition("-cert-")[0]
        for _ in range(1 + _NUMBERS.get(name, 2)):  # the nonce and the key
            message.get_binary()
        message.get_int64()  # its number
        kind = message.get_int()
        message.get_binary()  # its name
        listed = paramiko.Message(message.get_binary())
        principals = []
        while listed.get_remainder():
            principals.append(listed.get_text())
        valid = range(message.get_int64(), message.get_int64())
        critical = message.get_binary()
        message.get_binary()  # extensions
        message.get_binary()  # reserved
        authority = message.get_binary()
        signed = blob[: len(blob) - len(message.get_remainder())]
        return cls(kind, tuple(principals), valid, critical, authority, signed, message.get_binary())

    def proves(self, host: str) -> bool:
        """Return whether it is one for `host`, valid at this time, and signed by its authority."""
        return (
            self.kind == _HOST
            and (not self.principals or host in self.principals)
            and int(time.time()) in self.valid
            and not self.critical
            and self._is_signed()
        )

    def _is_signed(self) -> bool:
        signature = paramiko.Message(self.signature)
        algorithm = signature.get_text()
        signature.rewind()
        if algorithm == "ssh-rsa":  # by SHA-1, which OpenSSH does not take either
            return False
        try:
            kind = paramiko.Message(self.authority).get_text()
            authority = paramiko.PKey.from_type_string(kind, self.authority)
            return bool(authority.verify_ssh_sig(self.signed, signature))
        except (paramiko.SSHException, UnknownKeyType, ValueError):
            return False


# --- A host's key, looked up in the files of known hosts, and put to the user where it is in none ---


_one_at_a_time = threading.Lock()
"""Questions and file writes of connections that run in parallel must not interleave."""


def fingerprint_of(blob: bytes) -> str:
    """Return the fingerprint of a public key in its wire form: `SHA256:…`, spelled as `ssh-keygen -l` does."""
    digest = base64.b64encode(hashlib.sha256(blob).digest()).decode().rstrip("=")
    return f"SHA256:{digest}"


@dataclass(frozen=True)
class HostKey:
    """A public key as a host showed it: its type (`ssh-ed25519`), its wire form, and its certificate's, if any."""

    kind: str
    blob: bytes
    certificate: bytes | None = None

    @property
    def fingerprint(self) -> str:
        """Return `SHA256:…`, spelled as `ssh-keygen -l` does."""
        return fingerprint_of(self.blob)

    @property
    def encoded(self) -> str:
        """Return the key in base64, as known_hosts spells it."""
        return base64.b64encode(self.blob).decode()


@dataclass(frozen=True)
class KnownHostsLine:
    """A line of a known_hosts file that speaks of the host in question."""

    path: Path
    line: int
    kind: str
    encoded: str
    marker: str = ""
    """@revoked or @cert-authority."""

    @property
    def revoked(self) -> bool:
        """Return whether the key must not be taken."""
        return self.marker == "@revoked"

    @property
    def authority(self) -> bool:
        """Return whether the key is not the host's, but that of who signs its certificate."""
        return self.marker == "@cert-authority"

    @property
    def fingerprint(self) -> str:
        """Return `SHA256:…`, nothing where the line holds no key."""
        try:
            return fingerprint_of(base64.b64decode(self.encoded, validate=True))
        except (binascii.Error, ValueError):
            return ""


def known_keys(
    paths: Sequence[Path], name: str, *, host: str = "", old_name: str | None = None
) -> list[KnownHostsLine]:
    """Return what the files say about the host `name` (`host` or `[host]:port`), and what about `old_name`.

    Files that are missing or not readable say nothing. Raises `HostKeyError`, about `host` (default: `name`),
    for what is no file, such as a directory.
    """
    try:
        names = (name, old_name) if old_name else (name,)
        return [entry for path in paths for entry in _entries(path, names)]
    except OSError as exc:
        reason = (exc.strerror or str(exc)).lower()
        raise HostKeyError(
            host or name,
            f"its host key cannot be looked up in {exc.filename}: {reason}",
            hint="check `known_hosts` in the inventory and UserKnownHostsFile in ~/.ssh/config",
        ) from exc


def known_without_port(paths: Sequence[Path], name: str, *, host: str = "") -> list[KnownHostsLine]:
    """Return what the files say about `[host]:port` as a host of any port; nothing where `name` is without one.

    It may speak for a key, as with ssh, and not against one.
    """
    return known_keys(paths, place_of(name), host=host or name) if place_of(name) != name else []


def place_of(name: str) -> str:
    """Return `host` of `host` or `[host]:port`."""
    return name[1:].partition("]")[0] if name.startswith("[") else name


def _entries(path: Path, names: Sequence[str]) -> Iterator[KnownHostsLine]:
    try:
        text = path.read_text(encoding="utf-8", errors="replace")
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return
    for number, line in enumerate(text.splitlines(), 1):
        fields = line.split()
        if not fields or fields[0].startswith("#"):
            continue
        marker = fields.pop(0) if fields[0].startswith("@") else ""
        if len(fields) < 3 or not any(_speaks_of(fields[0], name) for name in names):
            continue
        if marker in ("", "@revoked", "@cert-authority"):
            yield KnownHostsLine(path, number, fields[1], fields[2], marker)


def _speaks_of(patterns: str, name: str) -> bool:
    if patterns.startswith("|1|"):
        return _hash_matches(patterns, name)
    matched = False
    for pattern in patterns.lower().split(","):
        # Brackets are literal in known_hosts, but a character class to fnmatch.
        glob = pattern.lstrip("!").replace("[", "[[]")
        if fnmatch.fnmatchcase(name, glob):
            if pattern.startswith("!"):
                return False
            matched = True
    return matched


def _hash_matches(hashed: str, name: str) -> bool:
    try:
        salt, digest = (base64.b64decode(part) for part in hashed.split("|")[2:4])
    except (binascii.Error, ValueError):
        return False
    return hmac.compare_digest(hmac.new(salt, name.encode(), hashlib.sha1).digest(), digest)


def verify(
    key: HostKey,
    *,
    host: str,
    where: str,
    name: str,
    paths: Sequence[Path],
    ask: Ask | None,
    accept_new: bool,
    pinned: Sequence[str] = (),
    old_name: str | None = None,
) -> bool:
    """Check the key that `host` showed; return whether a person was asked about it (which takes its time).

    Of `pinned` fingerprints it must have one, and then needs no entry in known_hosts. A new key that is accepted
    otherwise is appended to `paths[0]`. Raises `HostKeyError` for a key that is unknown and not accepted, not pinned,
    changed, or revoked.
    """
    known = known_keys(paths, name, host=host, old_name=old_name)
    if pinned:
        _check_pinned(key, host, where, pinned, known)
        return False
    besides = known_without_port(paths, name, host=host)
    if _is_certified(key, host, name, [*known, *besides]) or _is_known(key, host, where, known):
        return False
    if _is_known(key, host, where, [entry for entry in besides if entry.encoded == key.encoded]):
        return False
    with _one_at_a_time:
        # Somebody may have accepted it while this thread waited for its turn.
        if _is_known(key, host, where, known_keys(paths, name, host=host, old_name=old_name)):
            return False
        if not accept_new:
            _put_to_user(key, host, where, ask)
        _remember(key, host, name, paths[0])
    return not accept_new


def _check_pinned(
    key: HostKey, host: str, where: str, pinned: Sequence[str], known: Sequence[KnownHostsLine]
) -> None:
    if key.fingerprint not in pinned:
        have = [f"the inventory has {fingerprint}" for fingerprint in pinned]
        raise HostKeyError(
            host,
            f"the host key of {where} is none of those that the inventory pins",
            detail=(f"it shows a {key.kind} key with fingerprint {key.fingerprint}", *have),
            hint="on the host's own console, not through SSH: for f in /etc/ssh/ssh_host_*_key.pub; do ssh-keygen "
            "-lf $f; done; only if it prints what is shown here, correct `ssh.fingerprint` (of a jump host "
            "`ssh.jump_fingerprint`)",
        )
    # An entry of another type contradicts nothing: a host has a key of each.
    _is_known(key, host, where, [entry for entry in known if entry.revoked or entry.kind == key.kind])


def _is_certified(key: HostKey, host: str, name: str, known: Sequence[KnownHostsLine]) -> bool:
    """Return whether an authority of known_hosts has signed the key for the host that is called `name`."""
    if not key.certificate:
        return False

    try:
        certificate = HostCertificate.read(key.certificate)
    except ValueError:
        return False  # the key itself may be known
    signers = [entry for entry in known if entry.encoded == base64.b64encode(certificate.authority).decode()]
    for entry in known:
        if entry.revoked and (entry in signers or entry.encoded == key.encoded):
            raise HostKeyError(
                host,
                f"its host key is revoked in {entry.path}, line {entry.line}",
                hint="give the host a new key",
            )
    return any(entry.authority for entry in signers) and certificate.proves(place_of(name))


def _is_known(key: HostKey, host: str, where: str, known: Sequence[KnownHostsLine]) -> bool:
    for entry in known:
        if entry.revoked and entry.encoded == key.encoded:
            raise HostKeyError(
                host,
                f"its host key is revoked in {entry.path}, line {entry.line}",
                hint="give the host a new key",
            )
    valid = [entry for entry in known if not entry.marker]
    if any(entry.encoded == key.encoded for entry in valid):
        return True
    if valid:
        # Also when only the type differs: the known type was asked for first, so an honest host shows it.
        old = next((entry for entry in valid if entry.kind == key.kind), valid[0])
        raise HostKeyError(
            host,
            f"the host key of {where} has changed",
            detail=(
                f"it shows a {key.kind} key with fingerprint {key.fingerprint}",
                f"{old.path}, line {old.line}, has another {old.kind} key",
            ),
            hint=f"only if the host was reinstalled: remove line {old.line} of {old.path}",
        )
    return False


def _put_to_user(key: HostKey, host: str, where: str, ask: Ask | None) -> None:
    if ask is None:
        raise HostKeyError(
            host,
            f"the host key of {where} is unknown",
            detail=(f"it shows a {key.kind} key with fingerprint {key.fingerprint}",),
            hint="compare it with the host's own (`ssh-keygen -lf` there), then add --accept-new-host-keys",
        )
    question = (
        f"{host} ({where}) shows an unknown {key.kind} key with fingerprint {key.fingerprint}. Trust it?"
    )
    if not ask(question):
        raise HostKeyError(host, f"the host key of {where} was not accepted")


def _remember(key: HostKey, host: str, name: str, path: Path) -> None:
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        with os.fdopen(descriptor, "r+b") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            size = file.seek(0, os.SEEK_END)
            unfinished = bool(size) and os.pread(descriptor, 1, size - 1) != b"\n"
            before = "\n" if unfinished else ""
            file.write(f"{before}{name} {key.kind} {key.encoded}\n".encode())
    except OSError as exc:
        raise HostKeyError(host, f"its host key cannot be remembered in {path}: {exc.strerror}") from exc
