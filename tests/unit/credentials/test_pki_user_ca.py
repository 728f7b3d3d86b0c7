"""Certificates issued by the user's own CA."""

from datetime import timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from tests.fakes.pki_scenario import DAY, NOW, inventory, parsed

from kbpg.common.errors import CredentialsError
from kbpg.credentials.certificate_store import Pki, SubjectAltNames, required_alt_names
from kbpg.credentials.certificates.issuing import (
    certificate_pem,
    create_ca_certificate,
    issue_leaf_certificate,
    key_pem,
    new_key,
)
from kbpg.credentials.certificates.loading import pki_for_inventory
from kbpg.credentials.certificates.parsing import CLIENT_USAGE, HOST_USAGES, SERVER, CertificateRequirements
from kbpg.credentials.certificates.user_supplied import load_user_certificates

CLUSTER = inventory()
NAMES = required_alt_names(CLUSTER)


SIGNS = create_ca_certificate(new_key(), "any", NOW).extensions.get_extension_for_class(x509.KeyUsage).value


class Own:
    """A directory as a user would fill it: their own root CA, and an intermediate CA."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        directory.mkdir()
        self.root_key, self.key = new_key(), new_key()
        self.root = self.authority("root", None)
        self.issuer = self.authority("between", 0)
        self.put("ca.crt", certificate_pem(self.root))
        self.leaf("kbpg", SubjectAltNames((), ()), (CLIENT_USAGE,))
        for name, names in NAMES.items():
            self.leaf(name, names)

    def authority(self, name: str, length: int | None, *, formal: bool = True) -> x509.Certificate:
        """Return the root CA, or the intermediate one if `length` is given. Not `formal`: as from `openssl req
        -x509`.
        """
        key = self.root_key if length is None else self.key
        subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
        builder = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(subject if length is None else self.root.subject)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(NOW - DAY)
            .not_valid_after(NOW + 1000 * DAY)
            .add_extension(x509.BasicConstraints(ca=True, path_length=length), critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
            .add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_public_key(self.root_key.public_key()), critical=False
            )
        )
        if formal:
            builder = builder.add_extension(SIGNS, critical=True)
        return builder.sign(self.root_key, SHA256())

    def leaf(
        self,
        name: str,
        names: SubjectAltNames,
        usages: tuple[x509.ObjectIdentifier, ...] = HOST_USAGES,
        *,
        age: timedelta = timedelta(0),
    ) -> None:
        key = new_key()
        made = issue_leaf_certificate(
            key, name, CertificateRequirements(names, usages), self.issuer, self.key, NOW - age
        )
        self.put(f"{name}.crt", certificate_pem(made) + certificate_pem(self.issuer))
        self.put(f"{name}.key", key_pem(key).reveal().encode())

    def put(self, name: str, content: bytes) -> None:
        path = self.directory / name
        path.write_bytes(content)
        path.chmod(0o600)

    def read(self, *, dates: bool = True) -> Pki:
        return load_user_certificates(self.directory, NAMES, now=NOW, dates=dates)

    def problems(self) -> list[str]:
        with pytest.raises(CredentialsError) as caught:
            self.read()
        assert "PRIVATE" not in "\n".join(caught.value.lines())
        return [line.removeprefix(f"{self.directory}/") for line in caught.value.message.splitlines()]


@pytest.fixture
def own(tmp_path: Path) -> Own:
    return Own(tmp_path / "own")


def test_valid_certificates_are_used_unchanged(own: Own) -> None:
    before = {path.name: path.read_bytes() for path in own.directory.iterdir()}
    pki = own.read()
    assert pki.ca_key is None
    assert pki.file_contents() == {}
    assert pki.ca == before["ca.crt"]
    assert set(pki.hosts) == set(NAMES)
    assert pki.hosts["db-1"].certificate == before["db-1.crt"]
    assert pki.hosts["db-1"].key.reveal().encode() == before["db-1.key"]
    assert pki.client.certificate == before["kbpg.crt"]
    assert {path.name: path.read_bytes() for path in own.directory.iterdir()} == before


def test_the_inventory_names_the_directory(own: Own, tmp_path: Path) -> None:
    path = str(tmp_path / "inventory.yaml")
    found = pki_for_inventory(inventory("tls: {certificates: own}", path=path), now=NOW)
    assert found == own.read()
    assert not (tmp_path / "credentials").exists()


def test_symbolic_links_to_user_certificates_are_followed(own: Own, tmp_path: Path) -> None:
    (own.directory / "db-1.key").rename(tmp_path / "secret")
    (own.directory / "db-1.key").symlink_to(tmp_path / "secret")
    assert own.read()


def test_all_problems_are_reported_at_once(own: Own) -> None:
    names = NAMES["db-1"]
    own.leaf("db-1", SubjectAltNames(names.dns[1:], names.addresses[1:]))
    own.leaf("db-2", NAMES["db-2"], age=826 * DAY)
    own.leaf("db-3", NAMES["db-3"], (SERVER,))
    (own.directory / "px-1.crt").unlink()
    own.put("px-2.key", key_pem(new_key()).reveal().encode())
    (own.directory / "kbpg.key").chmod(0o644)
    assert own.problems() == [
        "kbpg.key: has mode 0644, expected 0600",
        "db-1.crt: is not valid for db-1, 192.0.2.1 (subject alternative names)",
        f"db-2.crt: expired on {NOW - DAY - timedelta(hours=1):%Y-%m-%d}",
        "db-3.crt: does not allow clientAuth (extended key usage)",
        "px-1.crt: no such file",
        "px-2.crt: does not match the key in px-2.key",
    ]


def test_an_expired_certificate_does_not_block_read_only_commands(own: Own) -> None:
    own.leaf("db-2", NAMES["db-2"], age=826 * DAY)
    assert own.problems()
    assert own.read(dates=False)


def test_the_chain_must_lead_to_the_ca(own: Own) -> None:
    first = (own.directory / "db-1.crt").read_bytes()
    own.put("db-1.crt", certificate_pem(parsed(first)))
    assert own.problems() == [
        "db-1.crt: was not issued by ca.crt, directly or through an intermediate CA in this file"
    ]
    own.put("ca.crt", certificate_pem(own.root) + certificate_pem(own.issuer))
    assert own.read().ca.count(b"BEGIN CERTIFICATE") == 2


def test_another_ca_is_refused(own: Own) -> None:
    own.put("ca.crt", certificate_pem(create_ca_certificate(new_key(), "root", NOW)))
    assert len(own.problems()) == len(NAMES) + 1
    own.put("ca.crt", (own.directory / "db-1.crt").read_bytes())
    assert "ca.crt: CN=db-1 is not a CA certificate" in own.problems()


def test_an_expired_ca_is_refused(own: Own) -> None:
    with pytest.raises(CredentialsError, match="CN=root expired on"):
        load_user_certificates(own.directory, NAMES, now=NOW + 3653 * DAY)


def test_a_wildcard_matches_one_label(own: Own) -> None:
    cluster = inventory("", path="i.yaml").model_copy(
        update={"cluster": CLUSTER.cluster.model_copy(update={"load_balancer": "pg.example.org"})}
    )
    names = required_alt_names(cluster)
    for name, wanted in names.items():
        dns = tuple("*.example.org" if each == "pg.example.org" else each for each in wanted.dns)
        own.leaf(name, SubjectAltNames(dns, wanted.addresses))
    assert load_user_certificates(own.directory, names, now=NOW)
    for name, wanted in names.items():
        own.leaf(name, SubjectAltNames(("*.org", *wanted.dns[:-1]), wanted.addresses))
    with pytest.raises(CredentialsError, match=r"is not valid for pg\.example\.org"):
        load_user_certificates(own.directory, names, now=NOW)


def test_a_missing_directory_is_reported_and_not_created(tmp_path: Path) -> None:
    with pytest.raises(CredentialsError) as caught:
        load_user_certificates(tmp_path / "none", NAMES, now=NOW)
    assert f"{tmp_path}/none/ca.crt: no such file" in caught.value.message
    assert not list(tmp_path.iterdir())
