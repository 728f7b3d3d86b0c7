"""The validation report in every format: its contents, escaping of hostile text, and masking of secrets."""

import json
import os
import re
from html.parser import HTMLParser
from pathlib import Path
from typing import Any
from xml.etree import ElementTree as Tree

import pytest
from tests.fakes.validation_scenario import document, pretended, scenario

from kbpg.cli.report.acceptance import (
    build_report,
    format_versions,
    render_html,
    render_junit,
    render_markdown,
    seconds,
    size,
    summarize_results,
)
from kbpg.cli.report.files import VALIDATION_FILES, prepare_report_directory, write_report_files
from kbpg.common.errors import UsageError
from kbpg.credentials.model import all_secrets
from kbpg.drills.measurements import DrillMeasurement
from kbpg.health.acceptance.run import ALL_CHECKS

Document = dict[str, Any]


@pytest.fixture(scope="module")
def healthy() -> Document:
    return document()


@pytest.fixture(scope="module")
def broken() -> Document:
    cluster = scenario()
    cluster.stop("db-3", "patroni")
    cluster.off("proxy-2")
    return document(cluster)


class Page(HTMLParser):
    """Parses the page into its tags with their attributes, and its text."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.tags: list[tuple[str, dict[str, str | None]]] = []
        self.text = ""
        self.open: list[str] = []
        self.feed(text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append((tag, dict(attrs)))
        if tag not in {"meta", "link", "br", "img"}:
            self.open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        if tag in self.open:
            assert self.open.pop() == tag

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append((tag, dict(attrs)))

    def handle_data(self, data: str) -> None:
        self.text += data


# --- contents -------------------------------------------------------------------------------------------


def test_every_format_lists_every_check(healthy: Document) -> None:
    titles = [check["title"] for check in healthy["checks"]]
    assert len(titles) == len(ALL_CHECKS)
    page = Page(render_html(healthy)).text
    for text in (page, render_markdown(healthy)):
        assert all(title in text for title in titles)
        assert all(check["summary"] in text for check in healthy["checks"])
        assert all(line in text for check in healthy["checks"] for line in check["evidence"])
        assert f"all {len(ALL_CHECKS)} checks passed" in text.lower()


def test_the_topology_has_roles_addresses_and_lag(healthy: Document, broken: Document) -> None:
    assert healthy["topology"]["leader"] == "db-1"
    assert [node["role"] for node in healthy["topology"]["nodes"]] == ["leader", "replica", "replica"]
    assert healthy["topology"]["nodes"][1]["lag_bytes"] == 0
    page = Page(render_html(healthy))
    assert sum(tag == "svg" for tag, _ in page.tags) == 2  # one for wide screens, one for narrow ones
    for words in ("db-2", "192.0.2.2", "replica", "lag 0 B", "quorum", "timeline 1", "primary", "HAProxy ✓"):
        assert words in page.text
    third = broken["topology"]["nodes"][2]
    assert (third["role"], third["problem"]) == ("unknown", "nothing answers there")
    assert broken["topology"]["proxies"][1]["problem"] == "no answer from proxy-2:22 within 5 s"


def test_predicted_downtime_is_shown_next_to_not_measured(healthy: Document) -> None:
    for text in (Page(render_html(healthy)).text, render_markdown(healthy)):
        assert "22.7 s (20–25)" in text
        assert text.count("not measured yet") == 4
        assert "no acknowledged commits; with no replica left, writes stop" in text


def test_a_drill_that_was_measured_is_shown_with_its_date() -> None:
    drills = {
        "switchover": DrillMeasurement("switchover", 2.4, 0, "2026-11-20T10:00:00Z", 1),
        "leader-power-cut": DrillMeasurement("leader-poweroff", 21.3, 1, "2026-11-21T10:00:00Z", 5),
    }
    measured = build_report(pretended(), drills)
    text, page = render_markdown(measured), Page(render_html(measured)).text
    assert "| 2.4 s (2026-11-20, switchover, no rows lost) |" in text
    assert "| 21.3 s (2026-11-21, leader-poweroff, the worst of 5 runs, 1 row lost) |" in text
    assert "2026-11-21, leader-poweroff, the worst of 5 runs, 1 row lost" in page
    for shown in (text, page):
        assert shown.count("not measured yet") == 2
    faults = {each["fault"]: each for each in measured["recovery"]["faults"]}
    assert faults["leader-power-cut"]["measured_seconds"] == 21.3
    assert faults["leader-power-cut"]["measured"] == {
        "drill": "leader-poweroff",
        "lost": 1,
        "when": "2026-11-21T10:00:00Z",
        "runs": 5,
    }
    assert faults["postgresql-crash"]["measured"] is None


def test_failure_summary_comes_first_and_fixes_second(broken: Document) -> None:
    page = render_html(broken)
    counts = broken["counts"]
    assert counts["failed"] > 3
    assert summarize_results(broken).startswith(f"{counts['failed']} failed")
    assert page.index("failed") < page.index("Problems and fixes") < page.index('id="checks"')
    mended = next(f["remedy"] for f in broken["findings"] if f["id"] == "container-stopped")
    assert mended in Page(page).text
    assert '<details class="failed" open>' in page
    assert '<details class="passed" open>' not in page


def test_versions_and_connection_strings(healthy: Document) -> None:
    versions = {each["component"]: each for each in healthy["versions"]}
    assert versions["PostgreSQL"]["hosts"] == dict.fromkeys(("db-1", "db-2", "db-3"), "16.11")
    assert versions["HAProxy"]["hosts"] == {"proxy-1": "3.0.11-1", "proxy-2": "3.0.11-1"}
    assert versions["PgBouncer"]["hosts"]["proxy-1"] == "1.24.1"
    strings = {(each["user"], each["kind"]): each["uri"] for each in healthy["connection_strings"]}
    assert len(strings) == 5
    assert strings["kb_app", "pooled"].startswith("postgresql://kb_app:***@192.0.2.11:6432,")


def test_json_is_the_document(healthy: Document, tmp_path: Path) -> None:
    write_report_files(tmp_path, healthy)
    assert json.loads((tmp_path / "report.json").read_text()) == healthy
    assert {"passed", "counts", "checks", "findings", "topology", "recovery", "versions"} <= set(healthy)


def test_junit_counts_and_names(broken: Document) -> None:
    suites = Tree.fromstring(render_junit(broken))  # noqa: S314 - it was just written
    cases = suites.findall("./testsuite/testcase")
    assert suites.get("tests") == str(len(ALL_CHECKS)) == str(len(cases))
    assert suites.get("failures") == str(len(suites.findall(".//failure"))) == str(broken["counts"]["failed"])
    assert suites.get("skipped") == str(len(suites.findall(".//skipped"))) == str(broken["counts"]["skipped"])
    for suite in suites.findall("./testsuite"):
        assert suite.get("tests") == str(len(suite.findall("testcase")))
    rest = next(case for case in cases if "Patroni REST" in str(case.get("name")))
    failure = rest.find("failure")
    assert failure is not None
    assert failure.get("message") == "db-3: nothing answers there"
    assert "db-1: Patroni 5.0.0" in str(failure.text)


# --- escaping and masking -------------------------------------------------------------------------------

HOSTILE = "<script>alert(1)</script> | `x` \x1b[31m \x00 ]]> & \"'"


def hostile(value: Any) -> Any:
    """Return the document with a hostile text in every free-text field."""
    free = ("summary", "evidence", "problem", "seen", "why", "remedy", "text", "state")
    if isinstance(value, dict):
        return {
            key: ([HOSTILE] if isinstance(each, list) else HOSTILE)
            if key in free and isinstance(each, str | list)
            else hostile(each)
            for key, each in value.items()
        }
    return [hostile(each) for each in value] if isinstance(value, list) else value


def test_hostile_text_is_escaped(broken: Document) -> None:
    changed = hostile(broken)
    page = Page(render_html(changed))
    assert page.open == []
    assert not any(tag == "script" for tag, _ in page.tags)
    assert "<script>alert(1)</script>" in page.text
    suites = Tree.fromstring(render_junit(changed))  # noqa: S314 - it was just written
    assert "<script>" in str(suites.find(".//failure").get("message"))  # type: ignore[union-attr]
    rows = [line for line in render_markdown(changed).splitlines() if line.startswith("| ✗")]
    assert rows
    assert all(len(re.findall(r"(?<!\\)\|", row)) == 5 for row in rows)


def test_page_is_self_contained(healthy: Document) -> None:
    page = render_html(healthy)
    assert not any(tag in ("script", "iframe", "img", "object") for tag, _ in Page(page).tags)
    for _, attributes in Page(page).tags:
        for name in ("src", "href", "xlink:href", "action"):
            assert (attributes.get(name) or "data:").startswith(("data:", "#"))
    assert "@import" not in page
    assert re.findall(r"url\((?!#)", page) == []
    assert set(re.findall(r"https?://[^\"' <]+", page)) <= {"http://www.w3.org/2000/svg"}


def test_no_secret_is_in_any_file(tmp_path: Path) -> None:
    cluster = scenario()
    secrets = [secret.reveal() for secret in all_secrets(cluster.context.credentials)]
    # Possible sources of a secret: a log line, a response, an error reason
    cluster.stop("db-3", "patroni", "restarting")
    cluster.log("db-3", "patroni", f"FATAL: password={secrets[0]} is wrong", f"PGPASSWORD='{secrets[2]}'")
    cluster.silence("proxy-2", cluster.ask.haproxy, f"answered {secrets[1]}")
    cluster.change("db-2", cluster.ask.node, state=f"running {secrets[3]}")
    paths = write_report_files(tmp_path, document(cluster))
    assert {path.name for path in paths} == {"report.md", "report.html", "report.json", "junit.xml"}
    for path in paths:
        text = path.read_text()
        assert "***" in text
        assert not [secret for secret in secrets if secret in text], path.name
        assert "SCRAM-SHA-256$" not in text


@pytest.mark.parametrize(("umask", "mode"), [(0o022, 0o644), (0o027, 0o640), (0o077, 0o600)])
def test_files_are_complete_and_follow_the_umask(
    healthy: Document, tmp_path: Path, request: pytest.FixtureRequest, umask: int, mode: int
) -> None:
    previous = os.umask(umask)
    request.addfinalizer(lambda: os.umask(previous))
    prepare_report_directory(tmp_path / "a" / "b")
    for _ in range(2):
        paths = write_report_files(tmp_path / "a" / "b", healthy)
        assert [path.name for path in paths] == list(VALIDATION_FILES)
        assert all(path.stat().st_mode & 0o777 == mode for path in paths)
    assert sorted(p.name for p in (tmp_path / "a" / "b").iterdir()) == sorted(
        VALIDATION_FILES
    )  # nothing half-written


def test_path_that_is_not_a_directory_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(UsageError, match="file exists"):
        prepare_report_directory(tmp_path / "file")
    with pytest.raises(UsageError, match="not a directory"):
        prepare_report_directory(tmp_path / "file" / "below")


# --- words ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("value", "text"), [(0.0, "< 1 ms"), (0.0123, "12 ms"), (0.9994, "999 ms"), (1.26, "1.3 s")]
)
def test_durations(value: float, text: str) -> None:
    assert seconds(value) == text


@pytest.mark.parametrize(
    ("value", "text"), [(None, "–"), (0, "0 B"), (999, "999 B"), (1500, "1.5 kB"), (3_200_000, "3.2 MB")]
)
def test_sizes(value: int | None, text: str) -> None:
    assert size(value) == text


def test_versions_are_formatted_compactly() -> None:
    assert format_versions({"a": "16.11", "b": "16.11"}) == "16.11"
    assert format_versions({"a": "16.11", "b": "16.10", "c": None}) == "16.11 (a); 16.10 (b); unknown (c)"
