"""Parsing and matching known_hosts files. Host key verification is tested against real servers in tests/contract."""

import base64
import hashlib
import hmac
from pathlib import Path
from types import SimpleNamespace

import pytest

from kbpg.common.errors import HostKeyError
from kbpg.engine.transport.known_hosts import HostKey, known_keys, verify_host_key

KEY = HostKey("ssh-ed25519", b"the wire form of a key")


def hashed(name: str) -> str:
    salt = b"s" * 20
    digest = hmac.new(salt, name.encode(), hashlib.sha1).digest()
    return f"|1|{base64.b64encode(salt).decode()}|{base64.b64encode(digest).decode()}"


@pytest.mark.parametrize(
    ("patterns", "name", "matches"),
    [
        ("db-1", "db-1", True),
        ("DB-1", "db-1", True),
        ("db-1,127.0.0.5", "127.0.0.5", True),
        ("db-?", "db-1", True),
        ("*.example", "db-1.example", True),
        ("*,!db-1", "db-1", False),
        ("!db-1,*", "db-1", False),
        ("!db-1", "db-2", False),
        ("[127.0.0.5]:2222", "[127.0.0.5]:2222", True),
        ("127.0.0.5", "[127.0.0.5]:2222", False),
        ("[1]:2222", "1:2222", False),
        (hashed("db-1"), "db-1", True),
        (hashed("db-2"), "db-1", False),
        ("|1|not base64|x", "db-1", False),
        ("|1|", "db-1", False),
    ],
)
def test_names_are_matched_as_ssh_does(tmp_path: Path, patterns: str, name: str, matches: bool) -> None:
    path = tmp_path / "known_hosts"
    path.write_text(f"{patterns} ssh-ed25519 {KEY.base64_key} a comment\n")
    assert bool(known_keys([path], name)) == matches


def test_comments_and_malformed_lines_are_skipped(tmp_path: Path) -> None:
    path = tmp_path / "known_hosts"
    path.write_bytes(
        b"# db-1 ssh-ed25519 AAAA\n\ndb-1\ndb-1 ssh-ed25519\n@cert-authority db-1 ssh-ed25519 AAAA\n@revoked\n\xff\n"
        b"  db-1 ssh-ed25519 BBBB\n@revoked db-1 ssh-rsa CCCC\n"
    )
    entries = known_keys([tmp_path / "missing", path], "db-1")
    assert [(entry.line, entry.encoded, entry.marker) for entry in entries] == [
        (5, "AAAA", "@cert-authority"),
        (8, "BBBB", ""),
        (9, "CCCC", "@revoked"),
    ]


def test_directory_as_known_hosts_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(HostKeyError) as caught:
        known_keys([tmp_path], "[127.0.0.5]:22", host="db-1")
    assert caught.value.lines()[0] == f"db-1: could not look up the host key in {tmp_path}: is a directory"


def test_fingerprint_format_matches_ssh_keygen() -> None:
    digest = base64.b64encode(hashlib.sha256(KEY.blob).digest()).decode().rstrip("=")
    assert KEY.fingerprint == f"SHA256:{digest}"


def test_unwritable_known_hosts_is_an_error(tmp_path: Path) -> None:
    blocked = tmp_path / "file"
    blocked.touch()
    names = {"name": "db-1", "key_name": "db-1", "old_key_name": None, "host_and_port": "127.0.0.5:22"}
    target = SimpleNamespace(**names, known_hosts=[blocked / "known_hosts"], pinned=())
    with pytest.raises(HostKeyError, match="db-1: could not save the host key in"):
        verify_host_key(KEY, target, ask=None, accept_new=True)


def test_a_changed_key_is_rejected_even_if_new_keys_are_accepted(tmp_path: Path) -> None:
    names = {"name": "db-1", "key_name": "db-1", "old_key_name": None, "host_and_port": "127.0.0.5:22"}
    target = SimpleNamespace(**names, known_hosts=[tmp_path / "known_hosts"], pinned=())
    verify_host_key(KEY, target, ask=None, accept_new=True)
    with pytest.raises(HostKeyError, match="has changed"):
        verify_host_key(HostKey(KEY.kind, b"another key"), target, ask=None, accept_new=True)
