"""Backups of an earlier cluster in a repository are checked for readability before anything changes."""

import base64
import subprocess
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest
from tests.fakes.small_cluster import context

from kbpg.capabilities.backup.resources.repository import (
    HEADER_BYTES,
    PLAINTEXT_HEADER,
    ReadableBackups,
    StanzasFact,
    is_readable_with_key,
)
from kbpg.capabilities.backup.services.backup_state import BackupState, BackupStateFact
from kbpg.capabilities.backup.services.pgbackrest import SecretsFact
from kbpg.capabilities.backup.steps.backup_key import SameBackupKey
from kbpg.capabilities.backup.steps.s07_backup import stages
from kbpg.common.secret import Secret
from kbpg.engine.facts import Facts, FactStore, NotKnown
from kbpg.engine.model import Change
from kbpg.engine.transport.host import Output
from kbpg.on_host.backup.catalog import OTHER_KEY
from kbpg.services.layout import host_paths

# The first bytes of a backup.info by pgBackRest 2.55.1, with this passphrase
KEY = Secret("keyA")
ENCRYPTED = base64.b64decode("U2FsdGVkX19Vn8vl8aPkoxol0kiAT5WbiIEPaXtxbEs=")
OPEN = b"[backrest]\nbackrest-format=5\nbac"
FORMER = "kb-7722589778547270376"


@pytest.mark.parametrize(
    ("head", "key", "wanted"),
    [
        (ENCRYPTED, KEY, True),
        (ENCRYPTED, Secret("keyB"), False),
        (ENCRYPTED, None, False),
        (OPEN, None, True),
        (OPEN, KEY, False),
        (b"", KEY, False),
        (ENCRYPTED[:20], KEY, False),
    ],
)
def test_backup_info_is_readable_only_with_its_key(head: bytes, key: Secret | None, wanted: bool) -> None:
    assert is_readable_with_key(head, key) is wanted


def asked(path: Path) -> Output:
    fact = StanzasFact(str(path), "kb")
    done = subprocess.run(["sh", "-c", fact.script], capture_output=True, text=True, check=False)
    return Output(done.returncode, done.stdout, done.stderr)


@pytest.mark.external
def test_only_clusters_of_this_name_count(tmp_path: Path) -> None:
    assert asked(tmp_path).stdout == ""
    for name, file in (
        (FORMER, "backup.info"),
        ("kb-1", "backup.info.copy"),
        ("other-1", "backup.info"),
        ("kb-2x", "a"),
    ):
        (tmp_path / "backup" / name).mkdir(parents=True)
        (tmp_path / "backup" / name / file).write_bytes(ENCRYPTED + b"more")
    assert len(ENCRYPTED) == HEADER_BYTES
    found = StanzasFact(str(tmp_path), "kb").parse(asked(tmp_path))
    assert found == {FORMER: ENCRYPTED, "kb-1": ENCRYPTED}


@pytest.mark.parametrize(
    ("encrypt", "key", "head", "said"),
    [
        ("true", "keyA", ENCRYPTED, ""),
        ("true", "keyB", ENCRYPTED, "are encrypted with another key than BACKUP_KEY"),
        ("true", "keyB", OPEN, "are not encrypted"),
        ("false", "", ENCRYPTED, "are encrypted, and backup.encrypt is false"),
        ("false", "", PLAINTEXT_HEADER, ""),
    ],
)
def test_unreadable_backups_are_reported_with_a_hint(encrypt: str, key: str, head: bytes, said: str) -> None:
    plain = context(f"backup: {{repositories: [{{type: host, path: /b}}], encrypt: {encrypt}}}\n")
    secrets = {"BACKUP_KEY": Secret(key)} if key else {}
    wanted = replace(plain, credentials=replace(plain.credentials, external=secrets))
    stage = next(each for each in stages(wanted) if each.requirement)
    (placed,) = stage.items
    assert placed.place == "px-2"
    assert isinstance(placed.resource, ReadableBackups)
    knowledge = FactStore()
    knowledge.put("px-2", {StanzasFact("/b", "kb").key: {FORMER: head}})
    facts = Facts(knowledge, "px-2")
    have, want = placed.resource.have(facts), placed.resource.want(facts)
    assert (have == want) is not bool(said)
    if said:
        text = "\n".join(placed.resource.diff(Change(have, want), facts))
        assert f"/b/backup/{FORMER}" in text
        assert said in text
        assert "kbpg does not delete these backups" in text


@pytest.mark.parametrize(
    ("first", "last", "said"),
    [
        ({FORMER: ENCRYPTED}, {}, "add `host: px-1`"),  # px-2 was added
        ({FORMER: ENCRYPTED}, {FORMER: ENCRYPTED}, ""),  # they moved long ago
        ({}, {}, ""),
        ({FORMER: ENCRYPTED}, NotKnown("away"), ""),
        (NotKnown("away"), {}, ""),
    ],
)
def test_added_proxy_does_not_take_over_the_repository(first: object, last: object, said: str) -> None:
    named = context("backup: {repositories: [{type: host, host: px-2}], encrypt: false}\n")
    assert "backups on other proxies" not in [each.title for each in stages(named)]
    found = context("backup: {repositories: [{type: host, path: /b}], encrypt: false}\n")
    (placed,) = next(each for each in stages(found) if each.title == "backups on other proxies").items
    fact, knowledge = StanzasFact("/b", "kb"), FactStore()
    assert [*placed.resource.required_facts(placed.place, found)] == [("px-1", fact), ("px-2", fact)]
    for name, there in (("px-1", first), ("px-2", last)):
        knowledge.put(name, {fact.key: there})
    facts = Facts(knowledge, placed.place)
    have, want = placed.resource.have(facts), placed.resource.want(facts)
    assert (have != want) is bool(said)
    if said:
        assert said in "\n".join(placed.resource.diff(Change(have, want), facts))


@pytest.mark.parametrize(
    ("used", "error", "wanted"),
    [
        ("keyB", "", True),
        ("keyA", "", False),
        ("keyA", "no response within 30 s", False),
        # It decrypts no existing backup, so none is lost with it
        ("keyA", f"the backups of {FORMER} in this repository {OTHER_KEY}: give their BACKUP_KEY", True),
    ],
)
def test_key_in_use_is_replaced_only_if_it_decrypts_no_backups(used: str, error: str, wanted: bool) -> None:
    plain = context("backup: {repositories: [{type: host}]}\n")
    given = replace(plain, credentials=replace(plain.credentials, external={"BACKUP_KEY": Secret("keyB")}))
    same, base = SameBackupKey(given), host_paths(given).base
    state = BackupState(datetime(2026, 12, 24, tzinfo=UTC), True, error, FORMER)
    knowledge = FactStore()
    answers = {SecretsFact(base).key: {"BACKUP_KEY": Secret(used)}, BackupStateFact(base).key: state}
    knowledge.put("db-1", answers)
    facts = Facts(knowledge, "db-1")
    assert (same.have(facts) == same.want(facts)) is wanted
