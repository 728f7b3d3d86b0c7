"""`tls` in the inventory: a plain word, or a section."""

from pathlib import Path

import pytest
from tests.fakes.small_cluster import HOSTS

from kbpg.common.errors import InventoryError
from kbpg.inventory.load import parse
from kbpg.inventory.schema import json_schema
from kbpg.inventory.services import DEFAULT_MODE


def text(tls: str) -> str:
    return f"cluster: {{name: kb}}\n{tls}\n{HOSTS}"


@pytest.mark.parametrize(
    ("written", "mode", "certificates"),
    [
        ("", DEFAULT_MODE, None),
        ("tls:", DEFAULT_MODE, None),
        ("tls: off", "off", None),
        ('tls: "off"', "off", None),
        ("tls: require", "require", None),
        ("tls: {mode: off}", "off", None),
        ("tls: {mode: require, certificates: own}", "require", "own"),
        ("tls: {certificates: own}", DEFAULT_MODE, "own"),
    ],
)
def test_the_shorthand_sets_the_mode(written: str, mode: str, certificates: str | None) -> None:
    tls = parse(text(written), "i.yaml").tls
    assert (tls.mode, tls.certificates) == (mode, certificates)


@pytest.mark.parametrize(
    ("written", "problem"),
    [
        ("tls: yes", "tls: expected off or require, got yes"),
        ("tls: true", "tls: expected off or require, got true"),
        ("tls: 3", "tls: expected off or require, got 3"),
        ("tls: verify", 'tls: expected off or require, got "verify"'),
        ("tls: [require]", "tls: expected keys and values, got a list"),
        ("tls: {mode: on}", "tls.mode: expected off or require, got on"),
        ("tls: {mod: off}", "tls.mod: unknown key, did you mean mode?"),
        ("tls: {certificates: ~somebody/x}", "tls.certificates: only ~/ is expanded"),
    ],
)
def test_an_invalid_value_is_reported_at_its_line(written: str, problem: str) -> None:
    with pytest.raises(InventoryError) as caught:
        parse(text(written), "i.yaml")
    assert len(caught.value.problems) == 1
    assert caught.value.problems[0].startswith(f"i.yaml:2: {problem}")


def test_an_invalid_shorthand_hides_no_other_problem() -> None:
    with pytest.raises(InventoryError) as caught:
        parse(text("tls: yes\ntimers: {ttl: 20, retry_timeout: 30}"), "i.yaml")
    assert [problem.split(": ")[1] for problem in caught.value.problems] == ["tls", "timers.ttl"]


@pytest.mark.parametrize("name", ["ca", "kbpg"])
def test_host_names_of_the_ca_and_client_certificates_are_reserved(name: str) -> None:
    with pytest.raises(InventoryError, match=rf'db\[0\]\.name: "{name}" is reserved'):
        parse(text("").replace("name: db-1", f"name: {name}"), "i.yaml")


def test_paths_are_relative_to_the_inventory() -> None:
    inventory = parse(text("tls: {certificates: own}\ncredentials: keys/pg.env"), "/srv/kb/i.yaml")
    assert inventory.user_certificates_path == Path("/srv/kb/own")
    assert inventory.pki_path == Path("/srv/kb/keys/pki")
    assert parse(text(""), "i.yaml").user_certificates_path is None


def test_the_schema_accepts_the_shorthand() -> None:
    schema = json_schema()["properties"]["tls"]["anyOf"]
    assert {"enum": ["off", "require"], "type": "string"} in schema
    assert {"$ref": "#/$defs/Tls"} in schema
