"""Verify SSH host keys: accept known keys, prompt for unknown keys, and always reject changed keys.

If the inventory pins a host's fingerprints, only those are accepted, and there is no prompt.

The file format is that of sshd(8), "SSH_KNOWN_HOSTS FILE FORMAT".
"""

import base64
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

from kbpg.common.errors import HostKeyError, describe_os_error
from kbpg.common.prompts import YesNoPrompt
from kbpg.engine.transport.settings import Target

# --- Host certificates (PROTOCOL.certkeys in the OpenSSH sources) ---


_HOST_CERTIFICATE_TYPE = 2
"""The type of a host certificate. A user certificate has type 1."""
_KEY_FIELD_COUNTS = {"ssh-ed25519": 1, "ssh-rsa": 2}
"""The number of fields in a public key, by type. An ECDSA key has 2."""


@dataclass(frozen=True)
class HostCertificate:
    kind: int
    principals: tuple[str, ...]
    valid: range
    """Seconds since 1970."""
    critical: bytes
    authority: bytes
    """The CA's public key, in wire format."""
    signed: bytes
    signature: bytes

    @classmethod
    def parse(cls, blob: bytes) -> HostCertificate:
        message = paramiko.Message(blob)
        name = message.get_text().partition("-cert-")[0]
        for _ in range(1 + _KEY_FIELD_COUNTS.get(name, 2)):  # the nonce and the key
            message.get_binary()
        message.get_int64()  # serial number
        kind = message.get_int()
        message.get_binary()  # key id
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

    def is_valid_for_host(self, host: str) -> bool:
        return (
            self.kind == _HOST_CERTIFICATE_TYPE
            and (not self.principals or host in self.principals)
            and int(time.time()) in self.valid
            and not self.critical
            and self._has_valid_signature()
        )

    def _has_valid_signature(self) -> bool:
        signature = paramiko.Message(self.signature)
        algorithm = signature.get_text()
        signature.rewind()
        if algorithm == "ssh-rsa":  # SHA-1, which OpenSSH rejects too
            return False
        try:
            kind = paramiko.Message(self.authority).get_text()
            authority = paramiko.PKey.from_type_string(kind, self.authority)
            return bool(authority.verify_ssh_sig(self.signed, signature))
        except paramiko.SSHException, UnknownKeyType, ValueError:
            return False


# --- known_hosts files ---


_prompt_lock = threading.Lock()
"""Serializes the prompts and file writes of parallel connections."""


def fingerprint_of(blob: bytes) -> str:
    """Return the fingerprint of a public key in wire format, as `ssh-keygen -l` prints it: `SHA256:…`."""
    digest = base64.b64encode(hashlib.sha256(blob).digest()).decode().rstrip("=")
    return f"SHA256:{digest}"


@dataclass(frozen=True)
class HostKey:
    """A public key that a host presented: its type (`ssh-ed25519`), with key and certificate in wire format."""

    kind: str
    blob: bytes
    certificate: bytes | None = None

    @property
    def fingerprint(self) -> str:
        return fingerprint_of(self.blob)

    @property
    def base64_key(self) -> str:
        """Return the key in base64, as known_hosts stores it."""
        return base64.b64encode(self.blob).decode()


@dataclass(frozen=True)
class KnownHostsLine:
    path: Path
    line: int
    kind: str
    encoded: str
    marker: str = ""
    """@revoked or @cert-authority."""

    @property
    def is_revoked(self) -> bool:
        return self.marker == "@revoked"

    @property
    def is_cert_authority(self) -> bool:
        return self.marker == "@cert-authority"

    @property
    def fingerprint(self) -> str:
        """Return `SHA256:…`, or an empty string if the line has no valid key."""
        try:
            return fingerprint_of(base64.b64decode(self.encoded, validate=True))
        except ValueError:
            return ""


def known_keys(
    paths: Sequence[Path], name: str, *, host: str = "", old_name: str | None = None
) -> list[KnownHostsLine]:
    """Return the entries for the host `name` (`host` or `[host]:port`) and for `old_name`.

    Missing and unreadable files are skipped. Raises `HostKeyError` for `host` (default: `name`) if a path is not a
    file, such as a directory.
    """
    try:
        names = (name, old_name) if old_name else (name,)
        return [entry for path in paths for entry in _read_matching_entries(path, names)]
    except OSError as exc:
        raise HostKeyError(
            host or name,
            f"could not look up the host key in {exc.filename}: {describe_os_error(exc)}",
            hint="check `known_hosts` in the inventory and UserKnownHostsFile in ~/.ssh/config",
        ) from exc


def known_keys_without_port(paths: Sequence[Path], name: str, *, host: str = "") -> list[KnownHostsLine]:
    """Return the entries for `[host]:port` that are listed without a port. Empty if `name` has no port.

    As in ssh, such an entry can confirm a key but cannot reject one.
    """
    return known_keys(paths, strip_port(name), host=host or name) if strip_port(name) != name else []


def strip_port(name: str) -> str:
    return name[1:].partition("]")[0] if name.startswith("[") else name


def _read_matching_entries(path: Path, names: Sequence[str]) -> Iterator[KnownHostsLine]:
    try:
        text = path.read_text(encoding="utf-8", errors="replace")
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return
    for number, line in enumerate(text.splitlines(), 1):
        fields = line.split()
        if not fields or fields[0].startswith("#"):
            continue
        marker = fields.pop(0) if fields[0].startswith("@") else ""
        if len(fields) < 3 or not any(_matches_host_patterns(fields[0], name) for name in names):
            continue
        if marker in ("", "@revoked", "@cert-authority"):
            yield KnownHostsLine(path, number, fields[1], fields[2], marker)


def _matches_host_patterns(patterns: str, name: str) -> bool:
    if patterns.startswith("|1|"):
        return _hash_matches(patterns, name)
    return _matches_patterns(name, patterns.lower().split(","))


def _hash_matches(hashed: str, name: str) -> bool:
    try:
        salt, digest = (base64.b64decode(part) for part in hashed.split("|")[2:4])
    except ValueError:
        return False
    return hmac.compare_digest(hmac.new(salt, name.encode(), hashlib.sha1).digest(), digest)


def verify_host_key(key: HostKey, target: Target, *, ask: YesNoPrompt | None, accept_new: bool) -> bool:
    """Verify the key that the target presented. Return whether the user was prompted, which takes time.

    If there are pinned fingerprints, the key must match one, and needs no known_hosts entry. Otherwise a newly
    accepted key is saved in the first file. Raises `HostKeyError` if the key is unknown and not accepted, not pinned,
    changed or revoked.
    """
    host, where, name, paths = target.name, target.host_and_port, target.key_name, target.known_hosts
    known = known_keys(paths, name, host=host, old_name=target.old_key_name)
    if target.pinned:
        _check_pinned_fingerprint(key, host, where, target.pinned, known)
        return False
    besides = known_keys_without_port(paths, name, host=host)
    if _is_signed_by_known_ca(key, host, name, [*known, *besides]) or _is_known(key, host, where, known):
        return False
    if _is_known(key, host, where, [entry for entry in besides if entry.encoded == key.base64_key]):
        return False
    with _prompt_lock:
        # The key may have been accepted while this thread waited for the lock.
        if _is_known(key, host, where, known_keys(paths, name, host=host, old_name=target.old_key_name)):
            return False
        if not accept_new:
            _confirm_unknown_key(key, host, where, ask)
        _append_to_known_hosts(key, host, name, paths[0])
    return not accept_new


def _check_pinned_fingerprint(
    key: HostKey, host: str, where: str, pinned: Sequence[str], known: Sequence[KnownHostsLine]
) -> None:
    if key.fingerprint not in pinned:
        have = [f"the inventory has {fingerprint}" for fingerprint in pinned]
        raise HostKeyError(
            host,
            f"the host key of {where} does not match any fingerprint in the inventory",
            detail=(f"the host presented an {key.kind} key with fingerprint {key.fingerprint}", *have),
            hint="on the host's console, not over SSH, run: for f in /etc/ssh/ssh_host_*_key.pub; do ssh-keygen "
            "-lf $f; done; only if that prints the fingerprint presented here, correct `ssh.fingerprint` "
            "(`ssh.jump_fingerprint` for a jump host)",
        )
    # An entry of another type is no conflict: a host has one key of each type.
    _is_known(key, host, where, [entry for entry in known if entry.is_revoked or entry.kind == key.kind])


def _is_signed_by_known_ca(key: HostKey, host: str, name: str, known: Sequence[KnownHostsLine]) -> bool:
    if not key.certificate:
        return False

    try:
        certificate = HostCertificate.parse(key.certificate)
    except ValueError:
        return False  # the key itself may be known
    signers = [entry for entry in known if entry.encoded == base64.b64encode(certificate.authority).decode()]
    _reject_revoked(host, [entry for entry in known if entry in signers or entry.encoded == key.base64_key])
    return any(entry.is_cert_authority for entry in signers) and certificate.is_valid_for_host(
        strip_port(name)
    )


def _reject_revoked(host: str, entries: Sequence[KnownHostsLine]) -> None:
    for entry in entries:
        if entry.is_revoked:
            message = f"its host key is revoked in {entry.path}, line {entry.line}"
            raise HostKeyError(host, message, hint="generate a new host key")


def _is_known(key: HostKey, host: str, where: str, known: Sequence[KnownHostsLine]) -> bool:
    _reject_revoked(host, [entry for entry in known if entry.encoded == key.base64_key])
    valid = [entry for entry in known if not entry.marker]
    if any(entry.encoded == key.base64_key for entry in valid):
        return True
    if valid:
        # Also if only the type differs: the known type was requested first, so the real host would present it.
        old = next((entry for entry in valid if entry.kind == key.kind), valid[0])
        raise HostKeyError(
            host,
            f"the host key of {where} has changed",
            detail=(
                f"the host presented an {key.kind} key with fingerprint {key.fingerprint}",
                f"{old.path}, line {old.line}, has a different {old.kind} key",
            ),
            hint=f"only if the host was reinstalled: remove line {old.line} of {old.path}",
        )
    return False


def _confirm_unknown_key(key: HostKey, host: str, where: str, ask: YesNoPrompt | None) -> None:
    if ask is None:
        raise HostKeyError(
            host,
            f"the host key of {where} is unknown",
            detail=(f"the host presented an {key.kind} key with fingerprint {key.fingerprint}",),
            hint="compare it with the output of `ssh-keygen -lf` on the host, then add --accept-new-host-keys",
        )
    question = (
        f"{host} ({where}) presented an unknown {key.kind} key with fingerprint {key.fingerprint}. Trust it?"
    )
    if not ask(question):
        raise HostKeyError(host, f"the host key of {where} was not accepted")


def _append_to_known_hosts(key: HostKey, host: str, name: str, path: Path) -> None:
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        with os.fdopen(descriptor, "r+b") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            size = file.seek(0, os.SEEK_END)
            unfinished = bool(size) and os.pread(descriptor, 1, size - 1) != b"\n"
            before = "\n" if unfinished else ""
            file.write(f"{before}{name} {key.kind} {key.base64_key}\n".encode())
    except OSError as exc:
        raise HostKeyError(host, f"could not save the host key in {path}: {exc.strerror}") from exc


def _matches_patterns(text: str, patterns: Sequence[str]) -> bool:
    """Return whether a pattern matches `text` and no negated (!) pattern does: ssh_config(5), PATTERNS."""
    found = False
    for pattern in patterns:
        glob = pattern.lstrip("!").replace("[", "[[]")  # only * and ? are special
        if fnmatch.fnmatchcase(text, glob):
            if pattern.startswith("!"):
                return False
            found = True
    return found
