"""The certificate directory: which files are kept, reissued or refused."""

import stat
from datetime import datetime, timedelta
from pathlib import Path

import pytest
from tests.fakes.pki_scenario import DAY, NOW, Store, inventory, parsed
from tests.fakes.small_cluster import HOSTS

from kbpg.common.errors import CredentialsError
from kbpg.common.secret import Secret
from kbpg.credentials import certificate_store, storage
from kbpg.credentials.certificate_store import load, required_alt_names, write
from kbpg.credentials.certificates.cluster_ca import complete_pki
from kbpg.credentials.certificates.issuing import CA_LIFETIME

NAMES = ("db-1", "db-2", "db-3", "kbpg", "px-1", "px-2")
LEAVES = {f"{name}.crt" for name in NAMES}
KEYS = {f"{name}.key" for name in NAMES}
ALL = {"ca.crt", "ca.key"} | LEAVES | KEYS


@pytest.fixture
def kept(tmp_path: Path) -> Store:
    """Return a complete certificate directory."""
    found = Store(tmp_path / "credentials" / "pki")
    found.run()
    return found


def refused(place: Store, now: datetime = NOW, *, early: bool = True) -> str:
    before = place.files() if place.directory.is_dir() else {}
    with pytest.raises(CredentialsError) as caught:
        place.complete(now, early=early)
    assert "PRIVATE" not in "\n".join(caught.value.lines())
    assert (place.files() if place.directory.is_dir() else {}) == before
    return "\n".join(caught.value.lines())


def test_a_missing_directory_needs_every_file_and_is_not_created_yet(tmp_path: Path) -> None:
    place = Store(tmp_path / "pki")
    pki = place.complete()
    assert pki.fresh == ALL
    assert not place.directory.exists()
    assert load(place.directory).missing_or_outdated_files(pki) == dict.fromkeys(ALL, "missing")


def test_all_files_are_private_to_the_owner(kept: Store) -> None:
    assert stat.S_IMODE(kept.directory.stat().st_mode) == 0o700
    assert stat.S_IMODE(kept.directory.parent.stat().st_mode) == 0o700
    assert set(kept.files()) == ALL
    assert {stat.S_IMODE(path.stat().st_mode) for path in kept.directory.iterdir()} == {0o600}


@pytest.mark.parametrize("days", [0, 1, 365])
def test_valid_files_are_kept_byte_for_byte(kept: Store, days: int) -> None:
    before = kept.files()
    pki = kept.run(NOW + days * DAY)
    assert pki.fresh == frozenset()
    assert kept.files() == before
    assert {name: text.reveal().encode() for name, text in pki.file_contents().items()} == before


@pytest.mark.parametrize("later", [370 * DAY, 830 * DAY])
def test_an_expiring_certificate_is_reissued_for_the_same_key(kept: Store, later: timedelta) -> None:
    before = kept.files()
    pki = kept.run(NOW + later)
    assert pki.fresh == LEAVES
    assert kept.changed(before) == LEAVES
    assert parsed(pki.hosts["db-1"].certificate).not_valid_after_utc > NOW + later + 820 * DAY
    assert kept.run(NOW + later).fresh == frozenset()


def test_a_command_that_saves_nothing_does_not_renew_expiring_certificates(kept: Store) -> None:
    for days in (367, 1000, 4000):
        assert kept.complete(NOW + days * DAY, early=False).fresh == frozenset()


def test_renewal_generates_new_keys_and_keeps_the_ca(kept: Store) -> None:
    before = kept.files()
    pki = kept.run(renew=True)
    assert pki.fresh == LEAVES | KEYS == kept.changed(before)
    assert pki.ca == before["ca.crt"]


def test_a_new_proxy_reissues_the_certificates_of_the_db_hosts(kept: Store) -> None:
    before = kept.files()
    more = inventory(hosts=HOSTS + "  - {name: px-3, address: 192.0.2.13}\n")
    pki = kept.run(cluster=more)
    assert pki.fresh == {"db-1.crt", "db-2.crt", "db-3.crt", "px-3.crt", "px-3.key"} == kept.changed(before)


def test_files_of_removed_hosts_are_kept(kept: Store) -> None:
    (kept.directory / "old.crt").write_text("whatever\n")
    before = kept.files()
    assert kept.run().fresh == frozenset()
    assert kept.files() == before


def test_a_certificate_from_another_ca_is_replaced(kept: Store, tmp_path: Path) -> None:
    other = Store(tmp_path / "other")
    other.run()
    for name in ("px-1.crt", "px-1.key"):
        (kept.directory / name).write_bytes((other.directory / name).read_bytes())
    assert kept.complete().fresh == {"px-1.crt", "px-1.key"}


@pytest.mark.parametrize(
    ("removed", "fresh"),
    [
        (["db-1.crt"], {"db-1.crt"}),
        (["db-1.key"], {"db-1.crt", "db-1.key"}),
        (["kbpg.crt", "kbpg.key"], {"kbpg.crt", "kbpg.key"}),
        (["ca.crt"], {"ca.crt"}),
    ],
)
def test_missing_files_are_issued(kept: Store, removed: list[str], fresh: set[str]) -> None:
    for name in removed:
        (kept.directory / name).unlink()
    before = kept.files()
    assert kept.run().fresh == fresh == kept.changed(before)
    assert kept.run().fresh == frozenset()


def test_without_the_ca_key_nothing_is_issued_or_written(kept: Store) -> None:
    for name in ("ca.key", "kbpg.crt", "db-2.key"):
        (kept.directory / name).unlink()
    before = kept.files()
    pki = kept.run(NOW + 800 * DAY)
    assert (pki.ca_key_lost, pki.unavailable, pki.fresh) == (True, {"kbpg", "db-2"}, set())
    assert pki.hosts["db-1"].certificate == before["db-1.crt"]
    assert kept.files() == before
    assert kept.complete(NOW + 900 * DAY).unavailable == set(NAMES)
    with pytest.raises(CredentialsError, match=r"ca\.key is missing"):
        kept.complete(renew=True)


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(ALL))
@pytest.mark.parametrize(
    "content", ["", "no PEM\n", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"]
)
def test_invalid_pem_is_refused(kept: Store, name: str, content: str) -> None:
    (kept.directory / name).write_text(content)
    assert f"{kept.directory}/{name}: could not read a " in refused(kept)


@pytest.mark.parametrize("name", ["ca", "db-1", "kbpg"])
def test_a_mismatched_key_is_refused(kept: Store, name: str) -> None:
    (kept.directory / f"{name}.key").write_bytes((kept.directory / "px-1.key").read_bytes())
    assert f"{kept.directory}/{name}.crt: does not match the key in {name}.key" in refused(kept)


def test_a_leaf_certificate_is_refused_as_the_ca(kept: Store) -> None:
    for suffix in ("crt", "key"):
        (kept.directory / f"ca.{suffix}").write_bytes((kept.directory / f"px-1.{suffix}").read_bytes())
    assert f"{kept.directory}/ca.crt: is not a self-signed CA certificate" in refused(kept)


def test_an_expired_or_not_yet_valid_ca_is_refused(kept: Store) -> None:
    text = refused(kept, NOW + CA_LIFETIME)
    assert f"{kept.directory}/ca.crt: expired on 2036-" in text
    assert "replace-ca" in text
    assert refused(kept, NOW - DAY).startswith(
        f"{kept.directory}/ca.crt: is not valid until 2026-06-01 11:00 UTC"
    )
    (kept.directory / "db-1.crt").unlink()
    assert kept.complete(NOW + CA_LIFETIME, early=False).unavailable == {"db-1"}


def test_a_certificate_does_not_outlive_its_ca(kept: Store) -> None:
    later = NOW + CA_LIFETIME - 10 * DAY
    pki = kept.run(later)
    assert parsed(pki.hosts["db-1"].certificate).not_valid_after_utc == parsed(pki.ca).not_valid_after_utc
    assert kept.complete(later + DAY).fresh == frozenset()


def test_all_problems_are_reported_at_once(kept: Store) -> None:
    (kept.directory / "db-1.crt").write_text("nonsense\n")
    (kept.directory / "px-2.key").write_text("nonsense\n")
    text = refused(kept)
    assert f"{kept.directory}/db-1.crt: could not read a certificate" in text
    assert f"{kept.directory}/px-2.key: could not read a private key" in text


@pytest.mark.parametrize("name", ["db-1.key", "ca.key"])
def test_a_key_that_others_may_read_is_refused(kept: Store, name: str) -> None:
    (kept.directory / name).chmod(0o640)
    text = refused(kept)
    assert f"{kept.directory}/{name}: has mode 0640, expected 0600" in text
    assert "chmod" in text


def test_a_directory_that_others_may_enter_is_refused(kept: Store) -> None:
    kept.directory.chmod(0o755)
    assert f"{kept.directory}: has mode 0755, expected 0700" in refused(kept)


def test_lenient_loading_reports_exposed_keys(kept: Store) -> None:
    (kept.directory / "ca.key").chmod(0o640)
    (kept.directory / "ca.crt").chmod(0o644)
    kept.directory.chmod(0o755)
    stored = load(kept.directory, lenient=True)
    assert stored.exposed == {kept.directory: 0o755, kept.directory / "ca.key": 0o640}
    assert set(stored.files) == ALL
    whole = complete_pki(stored, required_alt_names(inventory()), "kb", now=NOW)
    assert (whole.exposed, whole.fresh) == (stored.exposed, frozenset())
    assert load_all_refused(kept) == [
        f"{kept.directory}: has mode 0755, expected 0700",
        f"{kept.directory}/ca.key: has mode 0640, expected 0600",
    ]


def load_all_refused(place: Store) -> list[str]:
    with pytest.raises(CredentialsError) as caught:
        load(place.directory)
    return caught.value.message.splitlines()


def test_lenient_loading_still_refuses_a_symbolic_link(kept: Store) -> None:
    (kept.directory / "ca.key").chmod(0o640)
    (kept.directory / "db-1.key").unlink()
    (kept.directory / "db-1.key").symlink_to(kept.directory / "ca.key")
    with pytest.raises(CredentialsError) as caught:
        load(kept.directory, lenient=True)
    assert caught.value.message == f"{kept.directory}/db-1.key: expected a file, found a symbolic link"


def test_a_link_is_refused(kept: Store, tmp_path: Path) -> None:
    elsewhere = tmp_path / "elsewhere"
    (kept.directory / "db-1.key").rename(elsewhere)
    (kept.directory / "db-1.key").symlink_to(elsewhere)
    assert f"{kept.directory}/db-1.key: expected a file, found a symbolic link" in refused(kept)
    linked = Store(tmp_path / "linked")
    linked.directory.symlink_to(kept.directory)
    assert f"{linked.directory}: expected a directory, found a symbolic link" in refused(linked)


def test_a_directory_a_binary_file_and_an_oversized_file_are_refused(kept: Store) -> None:
    (kept.directory / "db-1.key").unlink()
    (kept.directory / "db-1.key").mkdir()
    (kept.directory / "db-2.crt").write_bytes(b"\x80\x81")
    (kept.directory / "db-3.crt").write_bytes(b"x" * (certificate_store.MAX_BYTES + 1))
    text = refused(kept)
    assert f"{kept.directory}/db-1.key: not a regular file" in text
    assert f"{kept.directory}/db-2.crt: not a text file" in text
    assert f"{kept.directory}/db-3.crt: too large for a PEM file (more than" in text


@pytest.mark.parametrize("renew", [False, True])
def test_the_next_run_completes_after_a_kill_at_any_write(
    tmp_path: Path, renew: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = storage.replace_file
    left = 0

    class Killed(BaseException):
        """Simulates SIGKILL."""

    def counted(file: Path, content: bytes, *, mode: int) -> None:
        nonlocal left
        if not left:
            raise Killed
        left -= 1
        real(file, content, mode=mode)

    monkeypatch.setattr(storage, "replace_file", counted)
    for writes in range(len(ALL)):
        place = Store(tmp_path / f"{writes}")
        if renew:
            left = 1000
            place.run()
        left = writes
        if not renew or writes < len(LEAVES | KEYS):
            with pytest.raises(Killed):
                place.run(renew=renew)
        left = 1000
        place.run()
        assert place.run().fresh == frozenset()
        assert set(place.files()) == ALL


def test_a_concurrent_writer_is_refused(kept: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    def busy(descriptor: int, operation: int) -> None:
        raise BlockingIOError

    monkeypatch.setattr("kbpg.common.local.fcntl.flock", busy)
    with pytest.raises(CredentialsError, match="another kbpg process is writing"):
        write(kept.complete(renew=True), load(kept.directory))


def test_an_encrypted_key_is_refused(kept: Store) -> None:
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat

    key = ec.generate_private_key(ec.SECP256R1()).private_bytes(
        Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"word")
    )
    (kept.directory / "db-1.key").write_bytes(key)
    assert f"{kept.directory}/db-1.key: the key is encrypted" in refused(kept)


def test_the_repr_of_stored_files_has_no_secret(kept: Store) -> None:
    stored = load(kept.directory)
    assert "BEGIN" not in repr(stored)
    assert all(isinstance(text, Secret) for text in stored.files.values())
