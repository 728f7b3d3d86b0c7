"""User-supplied certificates in many forms: kbpg accepts exactly those that the cluster's services accept."""

import ssl
from collections.abc import Callable
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from tests.fakes.pki_scenario import DAY, NOW, inventory
from tests.unit.credentials.test_pki_user_ca import NAMES, Own
from tests.unit.local.test_files_as_saved import SAVED

from kbpg.common.errors import CredentialsError
from kbpg.credentials.certificates.handshake import (
    HandshakeResult,
    handshake_in_memory,
    load_into_ssl_context,
    verify_by_handshake,
)
from kbpg.credentials.certificates.handshake import rfc5280_violations as informal_in
from kbpg.credentials.certificates.issuing import certificate_pem, issue_leaf_certificate, key_pem, new_key
from kbpg.credentials.certificates.loading import pki_for_inventory
from kbpg.credentials.certificates.parsing import HOST_USAGES, CertificateRequirements
from kbpg.engine.transport.trust import Trust, ca_certificate_file

NO_USAGE = "ca.crt: CN=root: it has no key usage (keyUsage=critical,keyCertSign,cRLSign)"


@pytest.fixture
def own(tmp_path: Path) -> Own:
    return Own(tmp_path / "own")


@pytest.fixture
def informal(own: Own) -> Own:
    """A root CA as `openssl req -x509` creates it."""
    own.root = own.authority("root", None, formal=False)
    own.put("ca.crt", certificate_pem(own.root))
    return own


def test_a_ca_that_only_strict_clients_reject_gives_a_warning(informal: Own) -> None:
    assert informal.read().notes == (f"{informal.directory}/{NO_USAGE}: Python 3.13 and newer reject it",)
    assert informal.read(dates=False).notes == ()


def test_a_ca_that_patronis_python_rejects_is_refused(informal: Own, tmp_path: Path) -> None:
    path = str(tmp_path / "inventory.yaml")
    strict = 'versions: {python: "3.13"}\ntls: {certificates: own}'
    with pytest.raises(CredentialsError) as caught:
        pki_for_inventory(inventory(strict, path=path), now=NOW)
    assert caught.value.message == (
        f"{informal.directory}/{NO_USAGE}: Python 3.13, which Patroni runs on (versions.python), rejects it"
    )
    assert pki_for_inventory(inventory(strict, path=path), now=NOW, early=False), (
        "a cluster that runs can be operated"
    )


@pytest.mark.parametrize("shows", ["ssl_context_with_client_cert", "ssl_context_without_client_cert"])
def test_kbpg_accepts_a_ca_without_key_usage_on_every_python(
    shows: str, informal: Own, monkeypatch: pytest.MonkeyPatch
) -> None:
    make = ssl.create_default_context

    def as_python_3_13(**how: str) -> ssl.SSLContext:
        context = make(**how)
        context.verify_flags |= ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
        return context

    monkeypatch.setattr(ssl, "create_default_context", as_python_3_13)
    client = getattr(Trust(informal.directory, "require"), shows)
    client.check_hostname = False
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load_into_ssl_context(server, informal.read().hosts["db-1"])
    handshake_in_memory(server, client)
    with pytest.raises(ssl.SSLCertVerificationError, match="key usage"):
        _strictly(server, as_python_3_13(cafile=str(informal.directory / "ca.crt")))


def _strictly(server: ssl.SSLContext, client: ssl.SSLContext) -> None:
    client.check_hostname = False
    handshake_in_memory(server, client)


def test_issued_certificates_pass_strict_verification(tmp_path: Path) -> None:
    pki = pki_for_inventory(inventory(path=str(tmp_path / "inventory.yaml")))
    for made in pki.hosts.values():
        assert verify_by_handshake(made, pki.client, pki.ca.decode()) == HandshakeResult()
        assert verify_by_handshake(made, made, pki.ca.decode()) == HandshakeResult()


def test_a_chain_that_openssl_refuses_is_refused(own: Own) -> None:
    own.root = own.authority("root", None)
    too_short = (
        x509.CertificateBuilder()
        .subject_name(own.root.subject)
        .issuer_name(own.root.subject)
        .public_key(own.root_key.public_key())
        .serial_number(1)
        .not_valid_before(NOW - DAY)
        .not_valid_after(NOW + 900 * DAY)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .sign(own.root_key, SHA256())
    )
    own.put("ca.crt", certificate_pem(too_short))
    assert "db-1.crt: rejected by OpenSSL: path length constraint exceeded" in own.problems()


def test_an_intermediate_ca_without_its_root_is_refused(own: Own) -> None:
    own.put("ca.crt", certificate_pem(own.issuer))
    assert own.problems()[0].startswith("db-1.crt: rejected by OpenSSL: unable to get issuer certificate")


def signed(own: Own, key: rsa.RSAPrivateKey, issuer_key: ed25519.Ed25519PrivateKey | None = None) -> None:
    """Give db-1 a certificate for `key`, signed by `issuer_key` or else by the intermediate CA."""
    made = issue_leaf_certificate(
        key, "db-1", CertificateRequirements(NAMES["db-1"], HOST_USAGES), own.issuer, own.key, NOW
    )
    if issuer_key:
        builder = x509.CertificateBuilder(
            made.issuer,
            made.subject,
            key.public_key(),
            made.serial_number,
            made.not_valid_before_utc,
            made.not_valid_after_utc,
            list(made.extensions),
        )
        made = builder.sign(issuer_key, None)
    own.put("db-1.key", key_pem(key).reveal().encode())
    own.put("db-1.crt", certificate_pem(made) + certificate_pem(own.issuer))


def test_a_key_that_is_too_short_is_refused(own: Own) -> None:
    signed(own, rsa.generate_private_key(65537, 1024))  # noqa: S505 (that is the point)
    assert own.problems() == ["db-1.crt: rejected by OpenSSL: ee key too small"]


def test_a_signature_that_scram_cannot_bind_to_is_refused(own: Own) -> None:
    signed(own, rsa.generate_private_key(65537, 2048), ed25519.Ed25519PrivateKey.generate())
    assert (
        "db-1.crt: is signed with an algorithm that SCRAM channel binding does not support"
        in own.problems()[0]
    )


@pytest.mark.parametrize("missing", [x509.KeyUsage, x509.SubjectKeyIdentifier, x509.BasicConstraints, None])
def test_strictness_warnings_agree_with_openssl(missing: type[x509.ExtensionType] | None, own: Own) -> None:
    builder = x509.CertificateBuilder(
        own.root.issuer,
        own.root.subject,
        own.root_key.public_key(),
        1,
        NOW - DAY,
        NOW + 900 * DAY,
    )
    for each in own.root.extensions:
        if not isinstance(each.value, missing or ()):
            builder = builder.add_extension(each.value, each.critical)
        elif missing is x509.BasicConstraints:
            builder = builder.add_extension(each.value, critical=False)
    root = builder.sign(own.root_key, SHA256())
    own.put("ca.crt", certificate_pem(root))
    pki = own.read()
    found = verify_by_handshake(pki.hosts["db-1"], pki.client, pki.ca.decode())
    assert found.refused is None
    assert (found.strictly is None) == (missing is None) == (informal_in(root, root=True) == [])
    assert (pki.notes == ()) == (missing is None)


PEM = {name: save for name, save in SAVED.items() if name != "joined files with marks"}
PEM |= {
    "text around it": lambda text: f"Bag Attributes\n  friendlyName: Geschäft\n{text}\n".encode(),
    "indented": lambda text: "".join(f"    {line}\n" for line in text.splitlines()).encode(),
    "no line end at the end": lambda text: text.rstrip("\n").encode(),
}


@pytest.mark.slow
@pytest.mark.parametrize("save", PEM.values(), ids=PEM)
def test_encoding_and_surrounding_text_do_not_change_what_is_read(
    save: Callable[[str], bytes], own: Own
) -> None:
    clean = own.read()
    for file in own.directory.iterdir():
        own.put(file.name, save(file.read_text()))
    found = own.read()
    assert found == clean
    assert (found.ca, found.hosts, found.client) == (clean.ca, clean.hosts, clean.client)
    assert Trust(own.directory, "require", authority=usable(own)).ssl_context_with_client_cert


def usable(own: Own) -> Path:
    """Return the CA file that the services get, and check that OpenSSL can read it."""
    found = ca_certificate_file(
        inventory("tls: {certificates: own}", path=str(own.directory.parent / "i.yaml"))
    )
    ssl.create_default_context(cafile=str(found))
    return found


def test_a_clean_ca_file_is_used_in_place(own: Own) -> None:
    assert usable(own) == own.directory / "ca.crt"
    own.put("ca.crt", SAVED["windows"]((own.directory / "ca.crt").read_text()))
    assert usable(own) == own.directory / "ca.crt"
    assert not (own.directory.parent / ".kbpg").exists()


def test_a_chain_may_be_in_any_order_and_der_is_read(own: Own) -> None:
    clean = own.read()
    own.put("db-1.crt", b"".join(map(certificate_pem, (own.root, own.issuer))) + first(own, "db-1.crt"))
    own.put("ca.crt", own.root.public_bytes(Encoding.DER))
    found = own.read()
    assert found.ca == clean.ca
    assert found.hosts["db-1"].certificate == clean.hosts["db-1"].certificate + certificate_pem(own.root)
    assert usable(own).read_bytes() == clean.ca


def first(own: Own, name: str) -> bytes:
    return certificate_pem(x509.load_pem_x509_certificate((own.directory / name).read_bytes()))


def test_a_key_in_a_certificate_file_is_dropped(own: Own) -> None:
    clean = own.read()
    for name in ("ca", "db-1"):
        own.put(
            f"{name}.crt",
            (own.directory / "db-1.key").read_bytes() + (own.directory / f"{name}.crt").read_bytes(),
        )
    found = own.read()
    assert (found.ca, found.hosts) == (clean.ca, clean.hosts)


@pytest.mark.parametrize("kind", ["EC", "RSA"])
def test_older_forms_of_keys_are_read(kind: str, own: Own) -> None:
    if kind == "RSA":
        signed(own, rsa.generate_private_key(65537, 2048))
    key = load_pem_private_key((own.directory / "db-1.key").read_bytes(), None)
    old = key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
    assert f"BEGIN {kind} PRIVATE KEY".encode() in old
    parameters = b"-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n"
    own.put("db-1.key", (parameters if kind == "EC" else b"") + old)
    assert own.read()


@pytest.mark.parametrize("form", [PrivateFormat.PKCS8, PrivateFormat.TraditionalOpenSSL])
def test_an_encrypted_key_and_a_signing_request_have_specific_errors(form: PrivateFormat, own: Own) -> None:
    key = load_pem_private_key((own.directory / "db-1.key").read_bytes(), None)
    own.put("db-1.key", key.private_bytes(Encoding.PEM, form, BestAvailableEncryption(b"secret")))
    request = x509.CertificateSigningRequestBuilder(own.root.subject).sign(new_key(), SHA256())
    own.put("db-2.crt", request.public_bytes(Encoding.PEM))
    assert own.problems() == [
        "db-1.key: the key is encrypted, and the services cannot prompt for a passphrase: use an unencrypted key",
        "db-2.crt: contains a certificate signing request, which the CA must sign first",
    ]
