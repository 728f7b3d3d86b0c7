"""SCRAM verifiers against what PostgreSQL made of the same passwords.

`test_scram_vectors.json` was written by PostgreSQL 15.18 (CREATE ROLE … PASSWORD, then rolpassword). With libpq 18
each of these passwords logged in against the verifier computed here.
"""

import base64
import json
from pathlib import Path
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kbpg.common.secret import Secret
from kbpg.credentials.scram import ITERATIONS, make_verifier, saslprep, verifier_matches

VECTORS = json.loads(Path(__file__).with_name("test_scram_vectors.json").read_text("utf-8"))
BY_CASE = {vector["case"]: vector for vector in VECTORS}
STORED = BY_CASE["ascii"]["stored"]
PASSWORD = Secret(BY_CASE["ascii"]["password"])


def verifier_with_salt(password: Secret, salt: bytes) -> str:
    with patch("secrets.token_bytes", return_value=salt):
        return make_verifier(password)


@pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: vector["case"])
def test_verifier_equals_the_one_postgresql_stored(vector: dict[str, str]) -> None:
    password, stored = Secret(vector["password"]), vector["stored"]
    salt = base64.b64decode(stored.split("$")[1].partition(":")[2])
    assert verifier_with_salt(password, salt) == stored
    assert verifier_matches(stored, password)


@pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: vector["case"])
def test_another_password_does_not_match(vector: dict[str, str]) -> None:
    assert not verifier_matches(vector["stored"], Secret(vector["password"] + "x"))
    assert not verifier_matches(vector["stored"], Secret(""))


@pytest.mark.parametrize(
    ("password", "prepared"),
    [
        ("soft\u00adhyphen", "softhyphen"),
        ("non\u00a0breaking", "non breaking"),
        ("ｆｕｌｌ", "full"),
        ("u\u0308ber", "über"),
        ("tab\tü", None),
        ("tab\t", "tab\t"),
        ("\u00ad", None),
        ("grin 😀", None),
        ("ü\ue000", None),
        ("\u05d0b\u05d0", None),
        ("\u05d01", None),
        ("", ""),
    ],
)
def test_saslprep(password: str, prepared: str | None) -> None:
    assert saslprep(password) == prepared


def test_equivalent_passwords_match_and_prohibited_ones_are_not_normalized() -> None:
    assert verifier_matches(BY_CASE["full-width"]["stored"], Secret("fullwidth"))
    assert verifier_matches(BY_CASE["soft hyphen"]["stored"], Secret("softhyphen"))
    assert verifier_matches(BY_CASE["decomposed"]["stored"], Secret("überlänge"))
    assert not verifier_matches(BY_CASE["emoji and ligature"]["stored"], Secret("😀fi"))


@pytest.mark.parametrize(
    "stored",
    [
        None,
        "",
        "correct horse",
        "md57bf9f5b2854ed0906ce91c6bd0c9db20",  # of the same password, by PostgreSQL
        STORED + "\n",
        STORED + "A",
        STORED[:-4],
        STORED.replace(":", "$"),
        STORED.replace("4096", "0"),
        STORED.replace("4096", "-4096"),
        STORED.replace("4096", "4095"),
        STORED.replace("4096", "4294967295"),
        STORED.replace("4096", "٤٠٩٦"),
        STORED.replace("SHA-256", "SHA-1"),
        STORED.lower(),
        "SCRAM-SHA-256$4096:$:",
        "SCRAM-SHA-256$4096:=$=:=",
        "SCRAM-SHA-256$4096:c2FsdA==$c2hvcnQ=:c2hvcnQ=",
    ],
)
def test_a_malformed_or_altered_verifier_does_not_match(stored: str | None) -> None:
    assert not verifier_matches(stored, PASSWORD)


def test_stored_key_and_server_key_must_both_match() -> None:
    head, _, server_key = STORED.rpartition(":")
    before, _, _ = head.rpartition("$")
    other = verifier_with_salt(Secret("another one"), b"0123456789abcdef")
    other_stored, other_server = other.rpartition("$")[2].split(":")
    assert not verifier_matches(f"{head}:{other_server}", PASSWORD)
    assert not verifier_matches(f"{before}${other_stored}:{server_key}", PASSWORD)


@settings(max_examples=25, deadline=None)
@given(
    st.text(st.characters(codec="utf-8", exclude_characters="\0"), max_size=40),
    st.binary(min_size=1, max_size=32),
)
def test_round_trip(password: str, salt: bytes) -> None:
    stored = verifier_with_salt(Secret(password), salt)
    assert stored.startswith("SCRAM-SHA-256$4096:")
    assert verifier_matches(stored, Secret(password))
    assert stored == verifier_with_salt(Secret(password), salt)
    assert not verifier_matches(stored, Secret(password + "a"))


def test_a_verifier_with_other_iterations_matches(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("kbpg.credentials.scram.ITERATIONS", 3)
        stored = make_verifier(PASSWORD)
    assert stored.startswith("SCRAM-SHA-256$3:")
    assert verifier_matches(stored, PASSWORD)


def test_a_salt_is_random_and_16_bytes_long() -> None:
    first, second = make_verifier(PASSWORD), make_verifier(PASSWORD)
    assert first != second
    iterations, _, salt = first.split("$")[1].partition(":")
    assert (int(iterations), len(base64.b64decode(salt))) == (ITERATIONS, 16)


def test_bytes_that_are_not_utf8_are_hashed_as_they_are() -> None:
    undecodable = b"\xff\xfe".decode("utf-8", "surrogateescape")
    assert verifier_matches(make_verifier(Secret(undecodable)), Secret(undecodable))
