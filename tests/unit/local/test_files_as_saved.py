"""Inventories and credentials as editors, Windows and spreadsheets save them: the same result as a clean file."""

from __future__ import annotations

import codecs
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)

from kbpg.credentials import file as credentials
from kbpg.credentials.model import generate
from kbpg.errors import CredentialsError, InventoryError, UsageError
from kbpg.hosts.login import load_private_key
from kbpg.inventory.edit import parse_assignments, prepare_settings_edit
from kbpg.inventory.load import load, parse
from kbpg.inventory.model import Inventory
from kbpg.local import EncodingError, decode_text
from kbpg.steps.images import read_build_ca_bundle

INVENTORY = """\
# Das Geschäft
cluster: {name: shop, synchronous: strict}
timers:
  ttl: 30  # für Übung
postgresql:
  memory: 8GB
  parameters:
    log_line_prefix: "%m [%p] "
db:
  - {name: db-1, address: 192.0.2.1}
  - {name: db-2, address: 192.0.2.2}
  - {name: db-3, address: 192.0.2.3}
proxies:
  - {name: px-1, address: 192.0.2.11}
"""
PASSWORDS = """\
# für das Geschäft
POSTGRES_SUPERUSER=kb_admin
POSTGRES_SUPERPASS='correct horse'
POSTGRES_APP_USER=kb_app
POSTGRES_APP_PASS="päss-wörd"
"""


def windows(text: str) -> str:
    return text.replace("\n", "\r\n")


SAVED: dict[str, Callable[[str], bytes]] = {
    "byte order mark": lambda text: text.encode("utf-8-sig"),
    "windows": lambda text: windows(text).encode(),
    "windows, byte order mark": lambda text: windows(text).encode("utf-8-sig"),
    "old mac": lambda text: text.replace("\n", "\r").encode(),
    "mixed line ends": lambda text: text.replace("\n", "\r\n", 3).encode(),
    "line ends converted twice": lambda text: text.replace("\n", "\r\r\n").encode(),
    "joined files with marks": lambda text: ("\ufeff" + text.replace("\nPOST", "\n\ufeffPOST", 1)).encode(),
    "utf-16, little end first": lambda text: codecs.BOM_UTF16_LE + windows(text).encode("utf-16-le"),
    "utf-16, big end first": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
    "utf-16 without a mark": lambda text: text.encode("utf-16-le"),
    "utf-16 without a mark, big end first": lambda text: text.encode("utf-16-be"),
    "utf-32": lambda text: text.encode("utf-32"),
}
saved = pytest.mark.parametrize("save", SAVED.values(), ids=SAVED)


@saved
def test_an_inventory_is_read_as_the_clean_file(save: Callable[[str], bytes], tmp_path: Path) -> None:
    file = tmp_path / "inventory.yaml"
    file.write_text(INVENTORY, encoding="utf-8")
    clean = load(file)
    file.write_bytes(save(INVENTORY))
    assert load(file) == clean
    assert clean.postgresql.parameters == {"log_line_prefix": "%m [%p] "}


@saved
def test_an_edited_inventory_is_clean_and_whole(save: Callable[[str], bytes], tmp_path: Path) -> None:
    file = tmp_path / "inventory.yaml"
    file.write_bytes(save(INVENTORY))
    change = prepare_settings_edit(file, parse_assignments(["ttl=40"]))
    change.write()
    assert file.read_bytes() == INVENTORY.replace("ttl: 30", "ttl: 40").encode()
    change.restore()
    assert file.read_bytes() == save(INVENTORY)
    assert not prepare_settings_edit(file, parse_assignments(["ttl=30"])).has_changes


@saved
def test_credentials_are_read_as_the_clean_file_and_written_clean(
    save: Callable[[str], bytes], tmp_path: Path
) -> None:
    file = tmp_path / "postgres.env"
    file.write_bytes(save(PASSWORDS))
    found = credentials.load(file)
    clean = credentials.parse(PASSWORDS, path=file)
    assert found is not None
    assert {name: value.reveal() for name, value in found.values.items()} == {
        "POSTGRES_SUPERUSER": "kb_admin",
        "POSTGRES_SUPERPASS": "correct horse",
        "POSTGRES_APP_USER": "kb_app",
        "POSTGRES_APP_PASS": "päss-wörd",
    }
    assert (found.text, found.spans, found.lines) == (clean.text, clean.spans, clean.lines)
    assert not found.for_shells
    credentials.write(file, credentials.render(credentials.complete_credentials(found), found))
    assert file.read_text(encoding="utf-8").startswith(PASSWORDS)
    again = credentials.load(file)
    assert again is not None
    assert again.for_shells
    assert b"\r" not in file.read_bytes()


def test_a_file_that_kbpg_wrote_is_for_shells(tmp_path: Path) -> None:
    file = tmp_path / "postgres.env"
    credentials.write(file, credentials.render(generate("kb_admin", "kb_app")))
    found = credentials.load(file)
    assert found is not None
    assert found.for_shells


@pytest.mark.parametrize(
    ("data", "line", "text"),
    [
        (b"a: 1\nb: caf\xe9\n", 2, "not UTF-8: byte 0xe9, save the file as UTF-8"),
        (codecs.BOM_UTF16_LE + "a: 1\nb: 2\n".encode("utf-16-le") + b"c", 3, "begins as UTF-16 and goes on"),
    ],
)
def test_what_is_in_no_known_encoding_is_refused_with_its_line(data: bytes, line: int, text: str) -> None:
    with pytest.raises(EncodingError, match=text) as caught:
        decode_text(data)
    assert caught.value.line == line


def inventory(**sections: str) -> Inventory:
    """Return the inventory with these lines besides."""
    lines = INVENTORY.replace("  memory: 8GB\n", "").replace("timers:\n  ttl: 30  # für Übung\n", "")
    for name, value in sections.items():
        head = f"{name}:\n"
        lines = lines.replace(head, f"{head}  {value}\n") if head in lines else f"{lines}{head}  {value}\n"
    return parse(lines, "inventory.yaml")


@pytest.mark.parametrize(
    "text", ["1.5GB", '"1.5 GB"', "1.5 GiB", "1.5gb", "1536MB", "1536 M", "1_610_612_736"]
)
def test_a_size_has_one_meaning_however_it_is_spelled(text: str) -> None:
    assert inventory(postgresql=f"memory: {text}").postgresql.memory == 1610612736


@pytest.mark.parametrize(
    "text", ["90m", "1h30m", "1.5h", '"5400"', "1 h 30 min", "5400 s", "90 minutes", "5_400"]
)
def test_a_duration_has_one_meaning_however_it_is_spelled(text: str) -> None:
    assert inventory(haproxy=f"client_timeout: {text}").haproxy.client_timeout == 5400


@pytest.mark.parametrize("text", ["500", '"500"', "500ms", "500 ms", "0.5s"])
def test_milliseconds_too(text: str) -> None:
    assert inventory(haproxy=f"check_interval: {text}").haproxy.check_interval == 500


@pytest.mark.parametrize(("text", "meant"), [("yes", True), ('"true"', True), ("No", False), ("off", False)])
def test_a_word_where_only_true_or_false_can_be_meant(text: str, meant: bool) -> None:
    assert inventory(pgbouncer=f"superuser_access: {text}").pgbouncer.superuser_access is meant


def test_numbers_that_a_spreadsheet_has_as_text() -> None:
    found = inventory(
        ports='raft: "7001"', ssh='connect_timeout: "2.5"', postgresql='max_connections: " 200"'
    )
    assert (found.ports.raft, found.ssh.connect_timeout, found.postgresql.max_connections) == (7001, 2.5, 200)


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("1.5GB", "1.5GB"),
        ("1 GiB", "1GB"),
        ("64mb", "64MB"),
        ("64M", "64MB"),
        ("10 sec", "10s"),
        ("1h30m", "90min"),
        ("1_000", "1000"),
        ("0640", "0640"),
        ("off", "off"),
        ('"$user", public', '"$user", public'),
        ("5 apples", "5 apples"),
    ],
)
def test_a_parameter_reaches_postgresql_in_its_own_spelling(written: str, meant: str, tmp_path: Path) -> None:
    file = tmp_path / "inventory.yaml"
    file.write_text(INVENTORY, encoding="utf-8")
    (wanted,) = parse_assignments([f"some.setting={written}"])
    assert wanted.value == meant
    assert str(prepare_settings_edit(file, [wanted]).inventory.postgresql.parameters["some.setting"]) == meant
    if '"' not in written:
        parameters = inventory(postgresql="memory: 8GB").postgresql.parameters
        text = INVENTORY.replace('log_line_prefix: "%m [%p] "', f"some.setting: {written}")
        assert parameters != parse(text, file).postgresql.parameters == {"some.setting": meant}


def test_a_number_on_the_command_line(tmp_path: Path) -> None:
    file = tmp_path / "inventory.yaml"
    file.write_text(INVENTORY, encoding="utf-8")
    change = prepare_settings_edit(file, parse_assignments(["max_connections=1_000", "ttl=1m"]))
    assert (change.inventory.postgresql.max_connections, change.inventory.timers.ttl) == (1000, 60)
    assert b"max_connections: 1000\n" in change.after


def test_a_file_without_end_is_refused_at_once() -> None:
    for read in (load, lambda path: prepare_settings_edit(path, parse_assignments(["ttl=40"]))):
        with pytest.raises(InventoryError, match="/dev/zero:1: too large for an inventory"):
            read(Path("/dev/zero"))


def test_a_unit_that_could_be_two_is_refused() -> None:
    with pytest.raises(UsageError, match="could be minutes or megabytes: write 5min or 5MB"):
        parse_assignments(["some.setting=5m"])


def refusal(**sections: Any) -> str:
    with pytest.raises(InventoryError) as caught:
        inventory(**sections)
    return caught.value.problems[0]


@pytest.mark.parametrize(
    ("sections", "text"),
    [
        ({"postgresql": "memory: 1,5GB"}, 'got "1,5GB": write a point before decimals'),
        ({"postgresql": "max_connections: 1,000"}, 'got "1,000": write a point before decimals, and nothing'),
        ({"postgresql": "max_connections: 0200"}, "got 0200: write 200, some readers take"),
        (
            {"haproxy": "client_timeout: 1:30"},
            'wanted seconds or a duration such as 90s, 30m or 1h, got "1:30"',
        ),
        ({"haproxy": "client_timeout: 30m1h"}, "wanted seconds or a duration"),
        ({"haproxy": "client_timeout: 1.5s"}, "wanted whole seconds"),
        ({"ssh": "user: “admin”"}, "“ is no quote to YAML: write \" or '"),
        ({"ssh": "user:\u00a0admin"}, "has U+00A0, a special space, as in text copied from a web page"),
        ({"ssh": "user: a\n\tport: 22"}, "begins with a tab: indent with spaces"),
        ({"ssh": "user: a\n```"}, "``` is the frame of text copied from a chat"),
    ],
)
def test_what_is_ambiguous_is_refused_with_line_and_remedy(sections: dict[str, str], text: str) -> None:
    found = refusal(**sections)
    assert text in found
    assert found.split(":")[1].isdigit()


@pytest.fixture(scope="module", params=["ed25519", "rsa"])
def made(request: pytest.FixtureRequest) -> Any:
    """A private key, generated once for all encodings."""
    return (
        rsa.generate_private_key(65537, 2048)
        if request.param == "rsa"
        else ed25519.Ed25519PrivateKey.generate()
    )


@saved
def test_ssh_keys_are_read_too(save: Callable[[str], bytes], made: Any, tmp_path: Path) -> None:
    text = made.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()).decode()
    file = tmp_path / "id"
    file.write_bytes(save(text))
    key = load_private_key(file)
    assert key.sign_ssh_data(b"x").asbytes()
    public = made.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode().split()[1]
    assert key.get_base64() == public


def test_the_certificates_that_builds_trust(tmp_path: Path) -> None:
    file = tmp_path / "ca.pem"
    clean = "-----BEGIN CERTIFICATE-----\nMII=\n-----END CERTIFICATE-----\n"
    for save in SAVED.values():
        file.write_bytes(save(clean))
        assert read_build_ca_bundle(file) == clean.encode()
    file.write_text("nothing")
    with pytest.raises(CredentialsError, match=r"ca\.pem: no certificate in it"):
        read_build_ca_bundle(file)
    file.unlink()
    with pytest.raises(CredentialsError, match=r"ca\.pem: no such file") as caught:
        read_build_ca_bundle(file)
    assert caught.value.hint == "correct build.ca_bundle in the inventory"
