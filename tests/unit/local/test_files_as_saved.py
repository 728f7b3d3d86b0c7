"""Inventories, credentials and keys are read identically in any common encoding, line ending or value notation."""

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

from kbpg.common.errors import CredentialsError, InventoryError, UsageError
from kbpg.common.local import EncodingError, decode_text
from kbpg.credentials import file as credentials
from kbpg.credentials.model import generate
from kbpg.engine.transport.login import load_private_key
from kbpg.inventory.edit import parse_assignments, prepare_settings_edit
from kbpg.inventory.load import load, parse
from kbpg.inventory.model import Inventory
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
def test_inventory_is_read_in_any_encoding(save: Callable[[str], bytes], tmp_path: Path) -> None:
    file = tmp_path / "inventory.yaml"
    file.write_text(INVENTORY, encoding="utf-8")
    clean = load(file)
    file.write_bytes(save(INVENTORY))
    assert load(file) == clean
    assert clean.postgresql.parameters == {"log_line_prefix": "%m [%p] "}


@saved
def test_edited_inventory_is_normalized_and_restorable(save: Callable[[str], bytes], tmp_path: Path) -> None:
    file = tmp_path / "inventory.yaml"
    file.write_bytes(save(INVENTORY))
    change = prepare_settings_edit(file, parse_assignments(["ttl=40"]))
    change.write()
    assert file.read_bytes() == INVENTORY.replace("ttl: 30", "ttl: 40").encode()
    change.restore()
    assert file.read_bytes() == save(INVENTORY)
    assert not prepare_settings_edit(file, parse_assignments(["ttl=30"])).has_changes


@saved
def test_credentials_are_read_in_any_encoding_and_written_normalized(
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


def test_credentials_written_by_kbpg_can_be_sourced(tmp_path: Path) -> None:
    file = tmp_path / "postgres.env"
    credentials.write(file, credentials.render(generate("kb_admin", "kb_app")))
    found = credentials.load(file)
    assert found is not None
    assert found.for_shells


@pytest.mark.parametrize(
    ("data", "line", "text"),
    [
        (b"a: 1\nb: caf\xe9\n", 2, "invalid UTF-8 byte 0xe9: save the file as UTF-8"),
        (
            codecs.BOM_UTF16_LE + "a: 1\nb: 2\n".encode("utf-16-le") + b"c",
            3,
            "starts as UTF-16 but is not valid UTF-16",
        ),
    ],
)
def test_invalid_encoding_is_rejected_with_its_line_number(data: bytes, line: int, text: str) -> None:
    with pytest.raises(EncodingError, match=text) as caught:
        decode_text(data)
    assert caught.value.line == line


def inventory(**sections: str) -> Inventory:
    """Return the inventory with these additional lines."""
    lines = INVENTORY.replace("  memory: 8GB\n", "").replace("timers:\n  ttl: 30  # für Übung\n", "")
    for name, value in sections.items():
        head = f"{name}:\n"
        lines = lines.replace(head, f"{head}  {value}\n") if head in lines else f"{lines}{head}  {value}\n"
    return parse(lines, "inventory.yaml")


@pytest.mark.parametrize(
    "text", ["1.5GB", '"1.5 GB"', "1.5 GiB", "1.5gb", "1536MB", "1536 M", "1_610_612_736"]
)
def test_size_notations_are_equivalent(text: str) -> None:
    assert inventory(postgresql=f"memory: {text}").postgresql.memory == 1610612736


@pytest.mark.parametrize(
    "text", ["90m", "1h30m", "1.5h", '"5400"', "1 h 30 min", "5400 s", "90 minutes", "5_400"]
)
def test_duration_notations_are_equivalent(text: str) -> None:
    assert inventory(haproxy=f"client_timeout: {text}").haproxy.client_timeout == 5400


@pytest.mark.parametrize("text", ["500", '"500"', "500ms", "500 ms", "0.5s"])
def test_millisecond_notations_are_equivalent(text: str) -> None:
    assert inventory(haproxy=f"check_interval: {text}").haproxy.check_interval == 500


@pytest.mark.parametrize(("text", "meant"), [("yes", True), ('"true"', True), ("No", False), ("off", False)])
def test_boolean_words_are_accepted(text: str, meant: bool) -> None:
    assert inventory(pgbouncer=f"superuser_access: {text}").pgbouncer.superuser_access is meant


def test_quoted_numbers_are_accepted() -> None:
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
def test_parameter_values_are_converted_to_postgresql_notation(
    written: str, meant: str, tmp_path: Path
) -> None:
    file = tmp_path / "inventory.yaml"
    file.write_text(INVENTORY, encoding="utf-8")
    (wanted,) = parse_assignments([f"some.setting={written}"])
    assert wanted.value == meant
    assert str(prepare_settings_edit(file, [wanted]).inventory.postgresql.parameters["some.setting"]) == meant
    if '"' not in written:
        parameters = inventory(postgresql="memory: 8GB").postgresql.parameters
        text = INVENTORY.replace('log_line_prefix: "%m [%p] "', f"some.setting: {written}")
        assert parameters != parse(text, file).postgresql.parameters == {"some.setting": meant}


def test_command_line_numbers_are_normalized(tmp_path: Path) -> None:
    file = tmp_path / "inventory.yaml"
    file.write_text(INVENTORY, encoding="utf-8")
    change = prepare_settings_edit(file, parse_assignments(["max_connections=1_000", "ttl=1m"]))
    assert (change.inventory.postgresql.max_connections, change.inventory.timers.ttl) == (1000, 60)
    assert b"max_connections: 1000\n" in change.after


def test_endless_file_is_rejected() -> None:
    for read in (load, lambda path: prepare_settings_edit(path, parse_assignments(["ttl=40"]))):
        with pytest.raises(InventoryError, match="/dev/zero:1: too large for an inventory"):
            read(Path("/dev/zero"))


def test_ambiguous_unit_is_rejected() -> None:
    with pytest.raises(UsageError, match="could be minutes or megabytes: write 5min or 5MB"):
        parse_assignments(["some.setting=5m"])


def refusal(**sections: Any) -> str:
    with pytest.raises(InventoryError) as caught:
        inventory(**sections)
    return caught.value.problems[0]


@pytest.mark.parametrize(
    ("sections", "text"),
    [
        ({"postgresql": "memory: 1,5GB"}, 'got "1,5GB": use a decimal point'),
        (
            {"postgresql": "max_connections: 1,000"},
            'got "1,000": use a decimal point, and no thousands separator',
        ),
        ({"postgresql": "max_connections: 0200"}, "got 0200: write 200, because some YAML parsers read"),
        (
            {"haproxy": "client_timeout: 1:30"},
            'expected seconds or a duration such as 90s, 30m or 1h, got "1:30"',
        ),
        ({"haproxy": "client_timeout: 30m1h"}, "expected seconds or a duration"),
        ({"haproxy": "client_timeout: 1.5s"}, "expected whole seconds"),
        ({"ssh": "user: “admin”"}, "“ is not a valid quote in YAML: use \" or '"),
        ({"ssh": "user:\u00a0admin"}, "contains the special space U+00A0, perhaps pasted from a web page"),
        ({"ssh": "user: a\n\tport: 22"}, "line is indented with a tab: use spaces"),
        ({"ssh": "user: a\n```"}, "``` is a Markdown code fence, probably copied from a chat"),
    ],
)
def test_ambiguous_input_is_rejected_with_line_and_hint(sections: dict[str, str], text: str) -> None:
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


@pytest.mark.slow
@saved
def test_ssh_keys_are_read_in_any_encoding(save: Callable[[str], bytes], made: Any, tmp_path: Path) -> None:
    text = made.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()).decode()
    file = tmp_path / "id"
    file.write_bytes(save(text))
    key = load_private_key(file)
    assert key.sign_ssh_data(b"x").asbytes()
    public = made.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode().split()[1]
    assert key.get_base64() == public


def test_build_ca_bundle_is_read_in_any_encoding(tmp_path: Path) -> None:
    file = tmp_path / "ca.pem"
    clean = "-----BEGIN CERTIFICATE-----\nMII=\n-----END CERTIFICATE-----\n"
    for save in SAVED.values():
        file.write_bytes(save(clean))
        assert read_build_ca_bundle(file) == clean.encode()
    file.write_text("nothing")
    with pytest.raises(CredentialsError, match=r"ca\.pem: no PEM certificate found"):
        read_build_ca_bundle(file)
    file.unlink()
    with pytest.raises(CredentialsError, match=r"ca\.pem: no such file") as caught:
        read_build_ca_bundle(file)
    assert caught.value.hint == "correct build.ca_bundle in the inventory"
