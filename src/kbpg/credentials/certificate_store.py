"""Read and write the directory of certificates and keys on the controller."""

import ipaddress
import os
import re
import ssl
import stat
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from enum import Enum, auto
from pathlib import Path

from kbpg.common.errors import CredentialsError, EncryptionError, describe_os_error
from kbpg.common.local import EncodingError, decode_text
from kbpg.common.secret import Secret
from kbpg.credentials import storage
from kbpg.inventory.model import Inventory
from kbpg.inventory.types import CA, CLIENT

# --- Certificates, keys and their file names ---


RENEW_BEFORE = timedelta(days=455)
"""Step 00 renews a certificate that expires sooner, so certificates are valid for 15 months after any apply-all."""
WARN_BEFORE = timedelta(days=30)
"""`kbpg diagnose` warns about a certificate that expires sooner."""
REPLACE_CA_COMMAND = "kbpg credentials replace-ca"
CA_FILE = "ca.crt"
"""The trusted CA certificates, in every directory of certificates on the controller and on the hosts."""
NEW_CA_KEY_FILE, FORMER_CA_FILE = "ca.new.key", "ca.former.crt"
"""They exist only while the CA is being replaced. No host name has a dot."""


class CaStage(Enum):
    """How far a replacement of the CA has got: see `ca_replacement.py`."""

    TRUSTING = auto()
    ISSUING = auto()
    RETIRING = auto()


@dataclass(frozen=True)
class LeafCertificate:
    """A leaf certificate, followed by any intermediate certificates that the user supplied, and its key, in PEM.

    A key that kbpg generated is unencrypted PKCS #8; one that the user supplied may be in any PEM format.
    """

    certificate: bytes
    key: Secret


@dataclass(frozen=True)
class Pki:
    """All certificates and keys that the cluster uses.

    `ca` is the PEM of the trusted CAs. `ca_key` is the key of the one that issues certificates; None if the user
    supplies the certificates, or with `ca_key_lost`. `hosts` is keyed by host name; `client` is kbpg's client
    certificate. Those in `unavailable` are missing or unusable and cannot be issued: they are placeholders that
    no service accepts. `fresh` lists the files that were just generated and have not been saved yet.
    `renewed` lists those that a later certificate on the hosts replaces; they are never saved (`renewal.py`).
    During a `replacement`, `former_ca` has the CAs that no longer issue certificates.

    `exposed` has the mode of each key, or of their directory, that other users can access, if that was tolerated.
    `notes` are warnings about user-supplied certificates that the cluster's services accept but strict TLS clients
    reject. `ldap_ca` verifies the servers of `access.ldap`.
    """

    ca: bytes
    ca_key: Secret | None
    hosts: Mapping[str, LeafCertificate] = field(hash=False)
    client: LeafCertificate
    fresh: frozenset[str] = field(default=frozenset(), compare=False)
    exposed: Mapping[Path, int] = field(default_factory=dict, hash=False, compare=False)
    notes: tuple[str, ...] = field(default=(), compare=False)
    ldap_ca: bytes = b""
    ca_key_lost: bool = False
    unavailable: frozenset[str] = frozenset()
    replacement: CaStage | None = None
    former_ca: bytes = b""
    renewed: frozenset[str] = frozenset()

    @property
    def is_user_supplied(self) -> bool:
        return self.ca_key is None and not self.ca_key_lost

    def private_keys(self) -> tuple[Secret, ...]:
        """Return every private key, so that they can be masked in output."""
        own = () if self.ca_key is None else (self.ca_key,)
        return (*own, self.client.key, *(leaf.key for leaf in self.hosts.values()))

    def file_contents(self) -> dict[str, Secret]:
        """Return the content of every file to save, by name; empty if the user supplies the certificates."""
        if self.is_user_supplied:
            return {}
        found = {certificate_file_name(CA): Secret(self.ca.decode())}
        if self.ca_key is not None:
            found[key_file_name(CA)] = self.ca_key
        for name, leaf in {CLIENT: self.client, **self.hosts}.items():
            if name not in self.unavailable:
                found[certificate_file_name(name)] = Secret(leaf.certificate.decode())
                found[key_file_name(name)] = leaf.key
        return {name: content for name, content in found.items() if name not in self.renewed}


def certificate_file_name(name: str) -> str:
    """Return the certificate's file name for a host name, `CA` or `CLIENT`."""
    return f"{name}.crt"


def key_file_name(name: str) -> str:
    return f"{name}.key"


# --- Subject alternative names ---


IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address
LOOPBACK_NAMES = ("localhost", "127.0.0.1")
"""The names used for local connections: by health checks, by Patroni, and from PgBouncer to HAProxy."""


@dataclass(frozen=True)
class SubjectAltNames:
    """Unique DNS names (lower case, no trailing dot) and IP addresses, in inventory order."""

    dns: tuple[str, ...]
    addresses: tuple[IpAddress, ...]

    def as_strings(self) -> tuple[str, ...]:
        return (*self.dns, *map(str, self.addresses))

    @classmethod
    def from_strings(cls, texts: Iterable[str]) -> SubjectAltNames:
        dns: dict[str, None] = {}
        addresses: dict[IpAddress, None] = {}
        for text in texts:
            try:
                addresses[ipaddress.ip_address(text)] = None
            except ValueError:
                dns[text.lower().rstrip(".")] = None
        return cls(tuple(dns), tuple(addresses))


def required_alt_names(inventory: Inventory) -> dict[str, SubjectAltNames]:
    """Return the subject alternative names that each host's certificate needs, by host name.

    HAProxy passes TLS through, so a client that connects to a proxy or the load balancer sees PostgreSQL's
    certificate. A db host's certificate must therefore cover every name that a client may use. A proxy's certificate
    is seen only by clients of that proxy.
    """

    def shared(site: Inventory) -> list[str]:
        return [each for each in (site.cluster.load_balancer, site.cluster.virtual_ip) if each]

    entrances = []
    for site in inventory.sites:
        entrances += [text for proxy in site.proxies for text in (proxy.name, proxy.address)] + shared(site)
    found = {}
    for host in inventory.hosts:
        others = entrances if inventory.is_db(host.name) else shared(inventory)
        found[host.name] = SubjectAltNames.from_strings((host.name, host.address, *LOOPBACK_NAMES, *others))
    return found


# --- Normalizing PEM text ---


PEM_LABELS = {
    ".crt": ("CERTIFICATE", "X509 CERTIFICATE"),
    ".key": ("PRIVATE KEY", "RSA PRIVATE KEY", "EC PRIVATE KEY", "ENCRYPTED PRIVATE KEY"),
}
"""The PEM labels (the words after BEGIN) expected in a file, by suffix."""
_BLOCK = re.compile(r"[ \t]*-----BEGIN ([A-Z0-9 ]+)-----.*?-----END \1-----", re.DOTALL)
_PARAMETERS = "EC PARAMETERS"
"""OpenSSL writes this block before a key, and every program skips it."""
_DER = re.compile(rb"\x30[\x81-\x84]")


def normalize_pem(data: bytes, suffix: str) -> str:
    """Return a file's content as PEM text; `suffix` says what it should contain.

    Text around the PEM blocks is kept, since programs skip it, and so is a file without a block of the expected kind.
    Anything that could confuse a program or does not belong is removed: a private key in a certificate file,
    non-ASCII characters, leading whitespace. Raises `EncodingError`.
    """
    if suffix == ".crt" and _DER.match(data):
        return ssl.DER_cert_to_PEM_cert(data)
    text = decode_text(data, errors="surrogateescape")
    blocks = [(match[1], match[0]) for match in _BLOCK.finditer(text)]
    matching = [block for kind, block in blocks if kind in PEM_LABELS[suffix]]
    strange = any(kind not in (*PEM_LABELS[suffix], _PARAMETERS) for kind, _ in blocks)
    if not matching or (
        text.isascii() and not strange and not re.search(r"^[ \t]+-----", text, re.MULTILINE)
    ):
        return text if text.endswith("\n") or not text else f"{text}\n"
    return _join_pem_blocks(matching)


def extract_pem_blocks(text: str) -> str:
    return _join_pem_blocks(match[0] for match in _BLOCK.finditer(text) if match[1] != _PARAMETERS)


def _join_pem_blocks(blocks: Iterable[str]) -> str:
    return "".join("\n".join(line.strip() for line in block.splitlines()) + "\n" for block in blocks)


# --- Reading and writing the directory ---


GROUP_AND_OTHER_BITS = 0o077
"""Group and other permissions, which neither a key nor its directory may have."""
MAX_BYTES = 262_144
"""Size limit of a file: a certificate takes 1 to 3 kB, a system's whole CA bundle about 220 kB."""
SUFFIXES = (".crt", ".key")


@dataclass(frozen=True)
class StoredCertificates:
    """The content of each file in the directory, by name; empty if the directory does not exist.

    `exposed` has the mode of each key, or of the directory, that other users can access, if that was tolerated.
    """

    directory: Path
    files: Mapping[str, Secret] = field(default_factory=dict, hash=False)
    exposed: Mapping[Path, int] = field(default_factory=dict, hash=False, compare=False)

    def path(self, name: str) -> Path:
        return self.directory / name

    @property
    def replacement(self) -> CaStage | None:
        """One whose new key is lost does not count: it must be started again."""
        if NEW_CA_KEY_FILE in self.files:
            return CaStage.TRUSTING
        if not {FORMER_CA_FILE, key_file_name(CA), certificate_file_name(CA)} <= self.files.keys():
            return None
        trusted = _BLOCK.findall(self.files[certificate_file_name(CA)].reveal())
        return CaStage.ISSUING if len(trusted) > 1 else CaStage.RETIRING

    def missing_or_outdated_files(self, pki: Pki) -> dict[str, str]:
        """Return the files of `pki` that need to be written, each as `missing` or `outdated`."""
        return {
            name: "outdated" if name in self.files else "missing"
            for name, content in pki.file_contents().items()
            if self.files.get(name) != content
        }


def load(directory: str | os.PathLike[str], *, lenient: bool = False) -> StoredCertificates:
    """Read `directory`. Raises CredentialsError listing every unusable file.

    Only files that end in one of `SUFFIXES` are read. A key or directory that other users can access is an error;
    with `lenient`, for read-only commands, it is reported in `exposed` instead. A symbolic link is always an error,
    because writing would replace it instead of following it.
    """
    place = Path(directory)
    problems: list[str] = []
    exposed: dict[Path, int] = {}
    try:
        status = place.lstat()
    except FileNotFoundError:
        return StoredCertificates(place)
    except OSError as error:
        raise CredentialsError(f"{place}: cannot be read: {describe_os_error(error)}") from error
    if not stat.S_ISDIR(status.st_mode):
        kind = "a symbolic link" if stat.S_ISLNK(status.st_mode) else "a file"
        raise CredentialsError(f"{place}: expected a directory, found {kind}", hint="move it elsewhere")
    # git does not keep modes, and encrypted keys need none
    encrypted = storage.has_members(place.parent) or storage.is_encrypted(
        storage.locate(place / key_file_name(CA))
    )
    if status.st_mode & GROUP_AND_OTHER_BITS and not encrypted:
        exposed[place] = stat.S_IMODE(status.st_mode)
    files = _read_directory(place, problems, exposed)
    if not lenient:
        problems = [*(describe_insecure_mode(path, mode) for path, mode in exposed.items()), *problems]
    if problems:
        raise CredentialsError(
            "\n".join(problems),
            hint=f"restrict access with chmod -R go= {place}; move out anything that is not a regular file",
        )
    return StoredCertificates(place, files, exposed)


def describe_insecure_mode(path: Path, mode: int) -> str:
    return f"{path}: has mode {mode:04o}, expected {'0600' if path.suffix == '.key' else '0700'}"


def _read_directory(place: Path, problems: list[str], exposed: dict[Path, int]) -> dict[str, Secret]:
    try:
        names = {storage.plain_path(path) for path in place.iterdir()}
        paths = sorted(path for path in names if path.suffix in SUFFIXES and path.stem[:1] != ".")
    except OSError as error:
        raise CredentialsError(f"{place}: cannot be read: {describe_os_error(error)}") from error
    found = {}
    for path in paths:
        try:
            found[path.name] = read_file(path, follow=False, exposed=exposed)
        except EncryptionError:
            raise
        except CredentialsError as error:
            problems.append(error.message)
    return found


def read_file(path: Path, *, follow: bool, exposed: dict[Path, int] | None = None, kind: str = "") -> Secret:
    """Read a certificate or key file; only its owner may have access to a key. Raises a one-line CredentialsError.

    `follow`: allow a symbolic link, for files that something else (a secret store) provides.
    `exposed`: collects the mode of each key that others can access; if it is None, such a key is an error.
    `kind`: ".crt" or ".key", for a file whose name does not tell.
    """
    kind = kind or path.suffix
    path = storage.locate(path)
    if not follow and path.is_symlink():
        raise CredentialsError(f"{path}: expected a file, found a symbolic link")
    try:
        data, status = storage.read_with_stat(path, MAX_BYTES + 1, follow=follow)
        if not stat.S_ISREG(status.st_mode):
            raise CredentialsError(f"{path}: not a regular file")
        if kind == ".key" and status.st_mode & GROUP_AND_OTHER_BITS and not storage.is_encrypted(path):
            if exposed is None:
                raise CredentialsError(describe_insecure_mode(path, stat.S_IMODE(status.st_mode)))
            exposed[path] = stat.S_IMODE(status.st_mode)
        data = storage.decode(path, data)
    except FileNotFoundError:
        raise CredentialsError(f"{path}: no such file") from None
    except OSError as error:
        raise CredentialsError(f"{path}: cannot be read: {describe_os_error(error)}") from error
    if len(data) > MAX_BYTES:
        raise CredentialsError(f"{path}: too large for a PEM file (more than {MAX_BYTES} bytes)")
    try:
        text = normalize_pem(data, kind)
    except EncodingError as error:
        raise CredentialsError(f"{path}: {error}") from None  # the cause quotes part of the file
    if not text.isascii():
        raise CredentialsError(f"{path}: not a text file: expected PEM format")
    return Secret(text)


def write(pki: Pki, stored: StoredCertificates) -> tuple[str, ...]:
    """Write the files of `pki` that are missing or outdated in `stored.directory`, and return their names.

    Each file is replaced atomically. A crash never leaves a certificate next to a key that it does not match: the
    certificate is removed before its key is replaced, and `complete_pki` issues a certificate for a key that has
    none. Raises CredentialsError.
    """
    names = tuple(stored.missing_or_outdated_files(pki))
    if not names:
        return ()
    contents = pki.file_contents()
    keys = storage.recipients(stored.directory.parent, *map(stored.path, contents))
    with storage.writing(stored.directory, stored.directory):
        for name in sorted(names, key=_write_order):
            path = stored.path(name)
            is_key = name.endswith(".key")
            if is_key:
                storage.locate(path).unlink(missing_ok=True)  # or it could be certified again
                path.with_suffix(".crt").unlink(missing_ok=True)
            storage.write(path, contents[name].reveal().encode("ascii"), keys if is_key else ())
    return names


def require_saved_to_disk(pki: Pki, directory: Path) -> None:
    """Raise CredentialsError if part of `pki` has not been saved: it must not be deployed to a host."""
    if pki.fresh:
        raise CredentialsError(
            f"{directory}: {', '.join(sorted(pki.fresh))}: missing, or out of date with the inventory",
            hint="run kbpg step 00 first",
        )


def _write_order(name: str) -> tuple[bool, bool]:
    """Sort key for writing: the CA first, and keys before certificates."""
    return not name.startswith(f"{CA}."), name.endswith(".crt")
