"""The directory of certificates and keys on the controller: read as it is, and written."""

from __future__ import annotations

import base64
import ipaddress
import os
import re
import stat
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from kbpg.errors import CredentialsError
from kbpg.inventory.types import CA, CLIENT
from kbpg.local import EncodingError, decode, locked, replace_file
from kbpg.secret import Secret

if TYPE_CHECKING:
    from kbpg.inventory.model import Inventory


# --- What the certificates and keys of a cluster are, and the files they stand in ---


RENEW_BEFORE = timedelta(days=455)
"""Step 00 renews a certificate that has less time left, so a cluster runs for 15 months after any apply-all."""
WARN_BEFORE = timedelta(days=30)
"""`kbpg diagnose` warns of a certificate that has less time left."""


@dataclass(frozen=True)
class Leaf:
    """Somebody's certificate, followed by intermediate ones if a user gave such, and its key; both PEM.

    The key is PKCS #8 and not encrypted where kbpg made it, in any PEM form where a user gave it.
    """

    certificate: bytes
    key: Secret


@dataclass(frozen=True)
class Pki:
    """Every certificate that the cluster uses, and the keys.

    `ca` is the PEM of whom everybody trusts, `ca_key` its key, None where the certificates are the user's own.
    `hosts` is by the inventory's names, `client` is kbpg's own. `fresh` are the names of the files whose content
    was made just now: nobody has written it down yet. `exposed` are the keys on the controller, or their directory,
    that others have a right to, with their mode, where that was no reason to refuse them. `notes` say which of the
    user's own certificates strict programs refuse, though none of the cluster's does.
    """

    ca: bytes
    ca_key: Secret | None
    hosts: Mapping[str, Leaf] = field(hash=False)
    client: Leaf
    fresh: frozenset[str] = field(default=frozenset(), compare=False)
    exposed: Mapping[Path, int] = field(default_factory=dict, hash=False, compare=False)
    notes: tuple[str, ...] = field(default=(), compare=False)

    def private_keys(self) -> tuple[Secret, ...]:
        """Return every private key, for whoever removes secrets from what is shown."""
        own = () if self.ca_key is None else (self.ca_key,)
        return (*own, self.client.key, *(leaf.key for leaf in self.hosts.values()))

    def files(self) -> dict[str, Secret]:
        """Return the content of every file by its name; empty where the certificates are the user's own."""
        if self.ca_key is None:
            return {}
        found = {certificate_file(CA): Secret(self.ca.decode()), key_file(CA): self.ca_key}
        for name, leaf in {CLIENT: self.client, **self.hosts}.items():
            found[certificate_file(name)] = Secret(leaf.certificate.decode())
            found[key_file(name)] = leaf.key
        return found


def certificate_file(name: str) -> str:
    """Return the name of the file with a certificate: a host's, `CA` or `CLIENT`."""
    return f"{name}.crt"


def key_file(name: str) -> str:
    """Return the name of the file with a key."""
    return f"{name}.key"


# --- Which names and addresses each host's certificate must be good for ---


IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address
LOCAL = ("localhost", "127.0.0.1")
"""What a host's own programs call it by: health checks, Patroni, PgBouncer to HAProxy."""


@dataclass(frozen=True)
class Names:
    """DNS names (lower case, no dot at the end) and IP addresses, each once, in the order of the inventory."""

    dns: tuple[str, ...]
    addresses: tuple[IpAddress, ...]

    def texts(self) -> tuple[str, ...]:
        """Return all of them as text."""
        return (*self.dns, *map(str, self.addresses))

    @classmethod
    def of(cls, texts: Iterable[str]) -> Names:
        """Return what `texts` are: an IP address where one can be read as such, else a DNS name."""
        dns: dict[str, None] = {}
        addresses: dict[IpAddress, None] = {}
        for text in texts:
            try:
                addresses[ipaddress.ip_address(text)] = None
            except ValueError:
                dns[text.lower().rstrip(".")] = None
        return cls(tuple(dns), tuple(addresses))


def names_of(inventory: Inventory) -> dict[str, Names]:
    """Return the names that each host's certificate must be good for, by the host's name.

    A client connects to a proxy or to the load balancer and, HAProxy passing TLS through, sees PostgreSQL's own
    certificate: a db host's is good for every name that a client may have used. Of the proxies, a client sees the
    certificate of the one that it connected to.
    """
    balancer = inventory.cluster.load_balancer
    shared = [balancer] if balancer else []
    doors = [text for proxy in inventory.proxies for text in (proxy.name, proxy.address)]
    found = {host.name: Names.of((host.name, host.address, *LOCAL, *doors, *shared)) for host in inventory.db}
    for proxy in inventory.proxies:
        found[proxy.name] = Names.of((proxy.name, proxy.address, *LOCAL, *shared))
    return found


# --- The text of a certificate or key file as programs read it, from whatever a person saved: no cryptography ---


KINDS = {
    ".crt": ("CERTIFICATE", "X509 CERTIFICATE"),
    ".key": ("PRIVATE KEY", "RSA PRIVATE KEY", "EC PRIVATE KEY", "ENCRYPTED PRIVATE KEY"),
}
"""What a file holds, by the end of its name: the words behind BEGIN."""
_BLOCK = re.compile(r"[ \t]*-----BEGIN ([A-Z0-9 ]+)-----.*?-----END \1-----", re.DOTALL)
_PARAMETERS = "EC PARAMETERS"
"""OpenSSL writes them before a key, and every program skips them."""
_DER = re.compile(rb"\x30[\x81-\x84]")


def text_of(data: bytes, suffix: str) -> str:
    """Return a file's PEM text; `suffix` says what it holds.

    Text around the PEM stays, as programs skip it, and so does a file that holds nothing of its kind. Taken out is
    what would mislead a program or does not belong there: a private key in a certificate's file, characters that are
    not ASCII, blanks in front of a line. Raises `EncodingError`.
    """
    if suffix == ".crt" and _DER.match(data):
        lines = base64.encodebytes(data).decode("ascii").replace("\n", "")
        wrapped = "\n".join(lines[at : at + 64] for at in range(0, len(lines), 64))
        return f"-----BEGIN CERTIFICATE-----\n{wrapped}\n-----END CERTIFICATE-----\n"
    text = decode(data, errors="surrogateescape")
    blocks = [(match[1], match[0]) for match in _BLOCK.finditer(text)]
    wanted = [block for kind, block in blocks if kind in KINDS[suffix]]
    strange = any(kind not in (*KINDS[suffix], _PARAMETERS) for kind, _ in blocks)
    if not wanted or (text.isascii() and not strange and not re.search(r"^[ \t]+-----", text, re.MULTILINE)):
        return text if text.endswith("\n") or not text else f"{text}\n"
    return _joined(wanted)


def only_pem(text: str) -> str:
    """Return the certificates or keys in `text`, without what stands around them."""
    return _joined(match[0] for match in _BLOCK.finditer(text) if match[1] != _PARAMETERS)


def _joined(blocks: Iterable[str]) -> str:
    return "".join("\n".join(line.strip() for line in block.splitlines()) + "\n" for block in blocks)


# --- The directory of certificates and keys on the controller: read as it is, and written ---


FILE_MODE = 0o600
OTHERS = 0o077
"""Rights of anybody but the owner: a key has none of them, and neither has its directory."""
MAX_BYTES = 262_144
"""A larger file is no certificate: one takes 1 to 3 kB, a whole system's bundle of authorities about 220 kB."""
SUFFIXES = (".crt", ".key")


@dataclass(frozen=True)
class Stored:
    """What the directory holds: the content of each file by its name. Empty where there is no directory.

    `exposed` are the keys, or the directory, that others have a right to, with their mode, where that was no reason
    to refuse them.
    """

    directory: Path
    files: Mapping[str, Secret] = field(default_factory=dict, hash=False)
    exposed: Mapping[Path, int] = field(default_factory=dict, hash=False, compare=False)

    def path(self, name: str) -> Path:
        """Return where a file is, or would be."""
        return self.directory / name

    def differing(self, pki: Pki) -> dict[str, str]:
        """Return what of `pki` the directory lacks: the files' names, and `missing` or `outdated`."""
        return {
            name: "outdated" if name in self.files else "missing"
            for name, content in pki.files().items()
            if self.files.get(name) != content
        }


def load(directory: str | os.PathLike[str], *, lenient: bool = False) -> Stored:
    """Return what `directory` holds, as it is. Raises CredentialsError with every file that cannot be used.

    Only files that end in one of `SUFFIXES` are looked at. A key, or the directory, that others have a right to is
    refused (`lenient`: told of in `Stored.exposed`, for who only looks), and so is a symbolic link: it would be
    replaced by a file, and not followed.
    """
    place = Path(directory)
    problems: list[str] = []
    exposed: dict[Path, int] = {}
    try:
        status = place.lstat()
    except FileNotFoundError:
        return Stored(place)
    except OSError as error:
        raise CredentialsError(f"{place}: cannot be read: {_reason(error)}") from error
    if not stat.S_ISDIR(status.st_mode):
        kind = "a symbolic link" if stat.S_ISLNK(status.st_mode) else "no directory"
        raise CredentialsError(f"{place}: {kind}: wanted a directory", hint="move it away")
    if status.st_mode & OTHERS:
        exposed[place] = stat.S_IMODE(status.st_mode)
    files = _files(place, problems, exposed)
    if not lenient:
        problems = [*(too_open(path, mode) for path, mode in exposed.items()), *problems]
    if problems:
        raise CredentialsError(
            "\n".join(problems), hint=f"chmod -R go= {place} keeps others out; move away what is no file"
        )
    return Stored(place, files, exposed)


def too_open(path: Path, mode: int) -> str:
    """Return what is wrong with a key, or the directory, that others have a right to."""
    return f"{path}: mode {mode:04o}: wanted {'0600' if path.suffix == '.key' else '0700'}"


def _files(place: Path, problems: list[str], exposed: dict[Path, int]) -> dict[str, Secret]:
    try:
        paths = sorted(path for path in place.iterdir() if path.suffix in SUFFIXES and path.stem[:1] != ".")
    except OSError as error:
        raise CredentialsError(f"{place}: cannot be read: {_reason(error)}") from error
    found = {}
    for path in paths:
        try:
            found[path.name] = read_file(path, follow=False, exposed=exposed)
        except CredentialsError as error:
            problems.append(error.message)
    return found


def read_file(path: Path, *, follow: bool, exposed: dict[Path, int] | None = None) -> Secret:
    """Return the text of a file; a key must be its owner's alone. Raises CredentialsError with one line.

    `follow`: whether it may be a symbolic link, as where somebody else (a secret store) puts the files there.
    `exposed`: gets the mode of each key that others may read; without it such a key is an error.
    """
    # O_NONBLOCK: opening a named pipe would wait for a writer.
    flags = os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK | (0 if follow else os.O_NOFOLLOW)
    if not follow and path.is_symlink():
        raise CredentialsError(f"{path}: a symbolic link: wanted a file")
    try:
        descriptor = os.open(path, flags)
        try:
            status = os.fstat(descriptor)
            if not stat.S_ISREG(status.st_mode):
                raise CredentialsError(f"{path}: not a file")
            if path.suffix == ".key" and status.st_mode & OTHERS:
                if exposed is None:
                    raise CredentialsError(too_open(path, stat.S_IMODE(status.st_mode)))
                exposed[path] = stat.S_IMODE(status.st_mode)
            with open(descriptor, "rb", closefd=False) as stream:
                data = stream.read(MAX_BYTES + 1)
        finally:
            os.close(descriptor)
    except FileNotFoundError:
        raise CredentialsError(f"{path}: no such file") from None
    except OSError as error:
        raise CredentialsError(f"{path}: cannot be read: {_reason(error)}") from error
    if len(data) > MAX_BYTES:
        raise CredentialsError(f"{path}: more than {MAX_BYTES} bytes: wanted PEM")
    try:
        text = text_of(data, path.suffix)
    except EncodingError as error:
        raise CredentialsError(f"{path}: {error}") from None  # it quotes a part of the file
    if not text.isascii():
        raise CredentialsError(f"{path}: not text: wanted PEM")
    return Secret(text)


def write(pki: Pki, stored: Stored) -> tuple[str, ...]:
    """Write what `stored.directory` lacks of `pki` and return the names; what is the same is left alone.

    Each file is always the old one or the new one, and no certificate ever stands beside a key that it does not
    fit, whenever the process is killed: before a key is replaced its certificate is removed, and `complete` makes a
    certificate for a key that has none. Raises CredentialsError.
    """
    names = tuple(stored.differing(pki))
    if not names:
        return ()
    contents = pki.files()
    try:
        with locked(stored.directory):
            for name in sorted(names, key=_keys_first):
                path = stored.path(name)
                if path.suffix == ".key":
                    path.with_suffix(".crt").unlink(missing_ok=True)
                replace_file(path, contents[name].reveal().encode("ascii"), mode=FILE_MODE)
    except BlockingIOError as error:
        raise CredentialsError(
            f"{stored.directory}: another kbpg is writing it", hint="try again when it has ended"
        ) from error
    except OSError as error:
        raise CredentialsError(f"{stored.directory}: cannot be written: {_reason(error)}") from error
    return names


def demand_written(pki: Pki, directory: Path) -> None:
    """Raise CredentialsError where a part of `pki` is nowhere but in memory: it must not reach a host."""
    if pki.fresh:
        raise CredentialsError(
            f"{directory}: {', '.join(sorted(pki.fresh))}: missing, or not what the inventory asks for",
            hint="run kbpg step 00 first",
        )


def _keys_first(name: str) -> tuple[bool, bool]:
    """Return the place in the order of writing: the authority before all others, keys before certificates."""
    return not name.startswith(f"{CA}."), name.endswith(".crt")


def _reason(error: OSError) -> str:
    return (error.strerror or str(error)).lower()
