"""Hostile responses from hosts stay plain text in every report and never produce an unreadable credentials file."""

import functools
import json
import re
from typing import Any
from xml.etree import ElementTree as Tree

import pytest
from hypothesis import event, given, settings
from hypothesis import strategies as st
from tests.fakes import hostile
from tests.fakes.small_cluster import context
from tests.fakes.validation_scenario import document, scenario
from tests.unit.report.test_report import Page
from tests.unit.services.test_passwords_in_use import HOSTS, PROGRAM, four, parse_inventory

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.report.acceptance import block, cell, code, render_html, render_junit, render_markdown
from kbpg.common.errors import CredentialsError
from kbpg.common.secret import Secret
from kbpg.credentials.file import complete_credentials, parse, render
from kbpg.engine.journal import parse_journal as read_journal
from kbpg.engine.transport.host import Output
from kbpg.operations.credential_recovery import RecoveredSecrets, why_not_recover
from kbpg.operations.password_adoption import (
    HostPasswords,
    find_invalid_passwords,
    read_passwords_from_hosts,
    with_adopted_passwords,
)
from kbpg.services.running_config import PoolerInUseFact

FREE = (
    "summary",
    "evidence",
    "problem",
    "seen",
    "why",
    "remedy",
    "text",
    "state",
    "title",
    "cluster",
    "host",
    "user",
)
"""The report fields that hold free text from a host or the inventory."""


@functools.cache
def broken() -> Any:
    cluster = scenario()
    cluster.stop("db-3", "patroni")
    cluster.off("proxy-2")
    return document(cluster)


@functools.cache
def shape() -> list[str]:
    """Return the HTML tags of an ordinary report."""
    return [tag for tag, _ in Page(render_html(filled(broken(), "x"))).tags]


def filled(value: Any, text: str) -> Any:
    """Return a document with `text` in each free-text field."""
    if isinstance(value, dict):
        return {
            key: ([text] if isinstance(each, list) else text)
            if key in FREE and isinstance(each, str | list)
            else filled(each, text)
            for key, each in value.items()
        }
    return [filled(each, text) for each in value] if isinstance(value, list) else value


@settings(max_examples=100)
@given(hostile.anything)
def test_html_tags_do_not_depend_on_the_text(text: str) -> None:
    page = Page(render_html(filled(broken(), text)))
    assert [tag for tag, _ in page.tags] == shape()
    for tag, attributes in page.tags:
        assert tag != "script"
        assert not any(name.startswith("on") for name in attributes)
        assert (attributes.get("href") or "#").startswith(("#", "data:"))


@settings(max_examples=100)
@given(hostile.anything)
def test_junit_is_xml_with_the_text_in_it(text: str) -> None:
    suites = Tree.fromstring(render_junit(filled(broken(), text)))  # noqa: S314 - it was just written
    # XML 1.0 cannot hold the others
    shown = "".join(c if c in "\t\n\r" or (c >= " " and c not in "\ufffe\uffff") else "\ufffd" for c in text)
    message = suites.find(".//failure").get("message")  # type: ignore[union-attr]
    assert message is not None
    # XML normalizes line endings
    assert message.split() == shown.split()


@settings(max_examples=100)
@given(hostile.anything)
def test_markdown_table_structure_does_not_depend_on_the_text(text: str) -> None:
    def rows(value: str) -> list[int]:
        page = render_markdown(filled(broken(), value))
        lines = re.sub(r"^(`{3,})\n.*?\n\1$", "", page, flags=re.MULTILINE | re.DOTALL).split("\n")
        return [len(re.findall(r"(?<!\\)(?:\\\\)*\|", line)) for line in lines if line.startswith("|")]

    assert rows(text) == rows("x")


@settings(max_examples=200)
@given(hostile.anything)
def test_text_cannot_break_out_of_markdown_code(text: str) -> None:
    written = code(text)
    opening = re.match("`+", written)
    assert opening is not None
    assert "\n" not in written
    inside = written[len(opening[0]) : -len(opening[0])]
    assert max(map(len, re.findall("`+", inside)), default=0) < len(opening[0])
    shown = block([text, text])
    fence = re.match("`{3,}", shown)
    assert fence is not None
    assert shown == f"{fence[0]}\n{text}\n{text}\n{fence[0]}"
    assert fence[0] not in text
    assert re.search(r"(?<!\\)(\\\\)*[|`]|<|\]\(", cell(text)) is None


class Host:
    """A host that answers both queries."""

    def __init__(self, name: str, answer: str) -> None:
        self.name = self.address = name
        self._answer = answer

    def read(self, questions: Any, **more: Any) -> dict[str, Output]:
        return {question.key: Output(0, self._answer) for question in questions}


@settings(max_examples=200)
@given(st.fixed_dictionaries(dict.fromkeys(("raft", "repl", "rewind", "rest", "pooler"), hostile.anything)))
def test_adopted_password_is_stored_unchanged_or_rejected(said: dict[str, str]) -> None:
    roles = {
        "superuser": ["kb_admin", "super-secret"],
        "replication": ["replicator", said["repl"]],
        "rewind": ["rewind_user", said["rewind"]],
    }
    answer = json.dumps(PROGRAM | {"raft": said["raft"], "rest": ["kbpg", said["rest"]], "roles": roles})
    userlist = '"pgbouncer_auth" "' + said["pooler"].replace('"', '""') + '"\n'
    inventory = parse_inventory(HOSTS, "inventory.yaml")
    hosts: dict[str, Any] = {name: Host(name, answer) for name in ("db-1", "db-2", "db-3")}
    hosts["px-1"] = Host("px-1", userlist)
    taken = read_passwords_from_hosts(inventory, hosts, CAPABILITIES)
    try:
        whole = with_adopted_passwords(four(), taken, strict=True)
    except CredentialsError:
        event("refused")
        assert taken.unfit
        return
    finally:
        assert not find_invalid_passwords(taken.values)
    event("accepted")
    credentials = complete_credentials(whole)
    again = parse(render(credentials, four()).reveal(), path="credentials/postgres.env")
    assert again.values["RAFT_PASS"].reveal() == said["raft"]
    assert again.values["POSTGRES_REPLICATION_PASS"].reveal() == said["repl"]
    assert again.missing_names == ()


@pytest.mark.parametrize(
    ("password", "why"),
    [("two\nlines-of-it", "control character"), ("short", "5 characters long"), ("é" * 600, "1200 bytes")],
)
def test_password_that_cannot_be_stored_is_rejected_before_writing(password: str, why: str) -> None:
    told = {"RAFT_PASS": Secret(password)}
    taken = HostPasswords(unfit=find_invalid_passwords(told))
    with pytest.raises(CredentialsError, match=rf"RAFT_PASS: missing, and the one in use .*{why}"):
        with_adopted_passwords(four(), taken, strict=True)
    assert "RAFT_PASS" in with_adopted_passwords(four(), taken, strict=False).missing_names
    every = dict.fromkeys(
        (
            "POSTGRES_SUPERPASS",
            "POSTGRES_REPLICATION_PASS",
            "POSTGRES_REWIND_PASS",
            "PGBOUNCER_AUTH_PASS",
            "RAFT_PASS",
            "PATRONI_REST_PASS",
        ),
        Secret("fitting-password"),
    )
    refused = why_not_recover(context(), RecoveredSecrets("kb_admin", {**every, **told}))
    assert refused is not None
    assert why in " ".join(refused.detail)
    assert password not in " ".join(refused.lines())


@settings(max_examples=100)
@given(hostile.anything)
def test_pgbouncer_password_is_read_unchanged(password: str) -> None:
    fact = PoolerInUseFact("/x")
    text = '"other" "x"\n"pgbouncer_auth" "' + password.replace('"', '""') + '"\n'
    found = fact.parse(Output(0, text))
    if not re.match(r"md5[0-9a-f]{32}$|SCRAM-SHA-256\$", password):
        assert found is not None
        assert found.reveal() == password


@settings(max_examples=100)
@given(st.lists(hostile.anything, min_size=1, max_size=4), hostile.anything)
def test_the_journal_shows_no_control_character(words: list[str], host: str) -> None:
    line = {"time": "2026-11-28T06:10:04Z", "host": host, "command": words, "status": host, "seconds": 0}
    (entry,) = read_journal("20261128T061003Z-x-1.jsonl", json.dumps(line)).entries
    for text in (entry.host, str(entry.status), *entry.command):
        assert all(c.isprintable() or c in "\n\t" for c in text)
