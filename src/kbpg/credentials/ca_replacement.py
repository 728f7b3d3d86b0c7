"""The controller's files during a replacement of the CA. They determine its stage, and what the steps install.

    stage      ca.crt       ca.key  ca.new.key  ca.former.crt
    TRUSTING   old and new  old     new
    ISSUING    old and new  new                 old
    RETIRING   new          new                 old

The old key may be lost. Each function can be repeated after an interruption, and raises `CredentialsError`.
"""

from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509

from kbpg.common.errors import CredentialsError
from kbpg.credentials import storage
from kbpg.credentials.certificate_store import CA_FILE, FORMER_CA_FILE, NEW_CA_KEY_FILE, Pki, read_file
from kbpg.credentials.certificates.issuing import certificate_pem, create_ca_certificate, key_pem, new_key
from kbpg.credentials.certificates.parsing import (
    PrivateKey,
    certificate_for_key,
    key_matches_certificate,
    naming_file,
    parse_private_key,
    read_certificates,
)

CA_KEY_FILE = "ca.key"


def add_new_ca(directory: Path, pki: Pki, cluster: str) -> None:
    """Begin `TRUSTING`. The old CA stays first in the file, for clients that read only one certificate."""
    key = new_key()
    certificate = create_ca_certificate(key, cluster, datetime.now(UTC))
    _write(directory, CA_FILE, pki.ca + certificate_pem(certificate))
    _write(directory, NEW_CA_KEY_FILE, key_pem(key).reveal().encode())


def load_new_ca(directory: Path, key_file: str = NEW_CA_KEY_FILE) -> tuple[x509.Certificate, PrivateKey]:
    with naming_file(directory / key_file):
        key = parse_private_key(read_file(directory / key_file, follow=False))
    certificate = certificate_for_key(_read_certificates(directory, CA_FILE), key)
    if not key_matches_certificate(key, certificate):
        raise CredentialsError(
            f"{directory / key_file}: matches no certificate in {CA_FILE}",
            hint="get the current files, or remove the key to start the replacement again",
        )
    return certificate, key


def switch_to_new_key(directory: Path) -> None:
    """Begin `ISSUING`. CAs that an unfinished earlier replacement has retired stay among the former ones."""
    new, key = load_new_ca(directory)
    earlier = _read_certificates(directory, FORMER_CA_FILE) if (directory / FORMER_CA_FILE).exists() else []
    former = dict.fromkeys((*earlier, *_read_certificates(directory, CA_FILE)))
    _write(directory, FORMER_CA_FILE, b"".join(certificate_pem(each) for each in former if each != new))
    _write(directory, CA_KEY_FILE, key_pem(key).reveal().encode())
    _remove(directory, NEW_CA_KEY_FILE)


def remove_old_ca(directory: Path) -> None:
    """Begin `RETIRING`."""
    new, _ = load_new_ca(directory, CA_KEY_FILE)
    _write(directory, CA_FILE, certificate_pem(new))


def forget_former_ca(directory: Path) -> None:
    """End the replacement."""
    _remove(directory, FORMER_CA_FILE)


def _read_certificates(directory: Path, name: str) -> list[x509.Certificate]:
    return read_certificates(directory / name, follow=False)


def _write(directory: Path, name: str, content: bytes) -> None:
    path = directory / name
    recipients = storage.recipients(directory.parent, path, directory / CA_KEY_FILE)
    with storage.writing(directory, path):
        storage.write(path, content, recipients if path.suffix == ".key" else ())


def _remove(directory: Path, name: str) -> None:
    path = directory / name
    with storage.writing(directory, path):
        path.unlink(missing_ok=True)
        storage.encrypted_path(path).unlink(missing_ok=True)
