"""The drill report in every format: its contents, escaping of hostile text, and missing measurements."""

import json
import re
from pathlib import Path
from typing import Any
from xml.etree import ElementTree as Tree

import pytest
from tests.fakes.drill_document import (
    broken,
    crash,
    document,
    idle,
    nothing,
    poweroff,
    proxy,
    several,
    switchover,
)
from tests.unit.report.test_report import HOSTILE, Page

from kbpg.cli.report.acceptance import render_drill_junit
from kbpg.cli.report.drill import (
    describe_clients,
    group_runs_by_drill,
    render_html,
    render_markdown,
    summarize_drills,
)
from kbpg.cli.report.drill_chart import errors, event_label, format_axis_tick, format_wait, label_events
from kbpg.cli.report.files import DRILL_FILES, write_report_files

Document = dict[str, Any]


# --- contents -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("drills", "said"),
    [
        ((), "no drill was run"),
        ((switchover(),), "1 drill, no acknowledged row lost, longest wait 2.9 s"),
        ((poweroff(), crash()), "2 drills, no acknowledged row lost, longest wait 22.0 s"),
        (
            (poweroff(), broken()),
            "1 of 2 drills failed, 2 acknowledged rows lost, 1 row duplicated, longest wait 55.0 s",
        ),
        ((nothing(),), "1 of 1 drill failed, lost rows not counted, longest wait 0.10 s"),
        (
            (nothing(), crash()),
            "1 of 2 drills failed, no acknowledged row lost (not counted in 1), longest wait 2.4 s",
        ),
    ],
)
def test_the_verdict_is_one_sentence(drills: tuple[Document, ...], said: str) -> None:
    assert summarize_drills(document(*drills)) == said
    assert said[1:] in Page(render_html(document(*drills))).text
    assert said in render_markdown(document(*drills))


def test_runs_of_a_drill_are_one_line_with_the_median_and_the_worst() -> None:
    found = {
        kind.name: kind
        for kind in group_runs_by_drill(document(crash(1, 3), switchover(), crash(2, 3), crash(3, 3)))
    }
    assert list(found) == ["postmaster-crash", "switchover"]
    kind = found["postmaster-crash"]
    assert kind.longest_waits["pooled"].formatted == "2.5 s / 2.8 s"
    assert (kind.error_counts["pooled"], kind.error_counts["direct"]) == (9, 24)
    assert (kind.predicted_downtime, kind.rto_goal_label) == ("0.3–5.5 s", ("≤ 3 s ✓", "good"))
    assert found["switchover"].longest_waits["direct"].formatted == "2.9 s"
    assert found["switchover"].rto_goal_label == ("–", "")


def test_a_goal_that_one_run_misses_is_missed() -> None:
    bad = crash(2, 2) | {"goal": {"rto": 3.0, "met": False}}
    assert group_runs_by_drill(document(crash(1, 2), bad))[0].rto_goal_label == ("≤ 3 s ✗ 1 of 2", "bad")


def test_every_format_lists_every_drill_with_its_problems_and_events() -> None:
    found = several()
    page = Page(render_html(found))
    assert page.open == []
    assert sum(tag == "svg" for tag, _ in page.tags) == 2 * len(found["drills"])
    for text in (page.text, render_markdown(found)):
        for drill in found["drills"]:
            assert drill["title"] in text
            assert drill["summary"] in text
            assert all(problem in text for problem in drill["problems"])
            assert all(event["text"] in text for event in drill["events"])
        assert "18.3–26.5 s" in text
        assert "nobody was promoted" in text
        assert "6432" in text


def test_the_configured_ports_are_shown() -> None:
    own = document(crash(), ports={"pooled": 7432, "direct": 5432, "reads": 5433})
    for text in (render_html(own), render_markdown(own)):
        assert "7432" in text
        assert "5432" in text
        assert "6432" not in text


def test_every_chart_has_a_unique_title_and_description() -> None:
    tree = render_html(several())
    ids = re.findall(r' id="([^"]+)"', tree)
    assert len(ids) == len(set(ids))
    for labels in re.findall(r'<svg[^>]* aria-labelledby="([^"]+)"', tree):
        assert set(labels.split()) <= set(ids)
    assert (
        "the primary&#39;s host loses power, run 1 of 2 on db-master-01: longest wait for a write 21.3 s"
        in tree
    )
    assert set(re.findall(r'href="#([^"]+)"', tree)) <= set(ids)


def test_junit_has_one_case_per_run_with_its_problems() -> None:
    suites = Tree.fromstring(render_drill_junit(several()))  # noqa: S314 - it was just written
    cases = suites.findall("./testsuite/testcase")
    assert (suites.get("tests"), suites.get("failures"), len(cases)) == ("8", "1", 8)
    assert [suite.get("name") for suite in suites.findall("./testsuite")][:2] == [
        "postmaster-crash",
        "leader-poweroff",
    ]
    failure = suites.find(".//failure")
    assert failure is not None
    assert str(failure.get("message")).startswith("2 acknowledged rows are lost")
    assert str(failure.text).splitlines() == broken()["problems"]


def test_files_of_drills_are_written_like_those_of_a_validation(tmp_path: Path) -> None:
    paths = write_report_files(tmp_path, several(), DRILL_FILES)
    assert [path.name for path in paths] == ["drill.md", "drill.html", "drill.json", "junit.xml"]
    assert json.loads((tmp_path / "drill.json").read_text()) == several()


# --- escaping and masking -------------------------------------------------------------------------------


def hostile(value: Any) -> Any:
    """Return the document with every text replaced by a hostile one."""
    if isinstance(value, dict):
        return {key: hostile(each) for key, each in value.items()}
    if isinstance(value, list):
        return [hostile(each) for each in value]
    return HOSTILE if isinstance(value, str) else value


def test_hostile_text_is_escaped() -> None:
    for changed in (hostile(document(broken(), poweroff(1, 2))), hostile(document(nothing(), idle()))):
        page = Page(render_html(changed))
        assert page.open == []
        assert not any(tag == "script" for tag, _ in page.tags)
        assert "<script>alert(1)</script>" in page.text
        for _, attributes in page.tags:
            assert not any(
                "script" in (value or "") for name, value in attributes.items() if name != "datetime"
            )
        Tree.fromstring(render_drill_junit(changed))  # noqa: S314 - it was just written
        text = render_markdown(changed)
        assert "| wait, pooled | wait, direct | wait, reads |" in text
        assert "<script>" not in text.replace("&lt;", "")
        widths = {len(re.findall(r"(?<!\\)\|", line)) for line in text.splitlines() if line.startswith("|")}
        assert widths <= {14, 7, 4}


def absent(value: Any, key: str) -> Any:
    """Return the document with this key set to None wherever it occurs."""
    if isinstance(value, dict):
        return {name: None if name == key else absent(each, key) for name, each in value.items()}
    return [absent(each, key) for each in value] if isinstance(value, list) else value


@pytest.mark.slow
@pytest.mark.parametrize(
    "key",
    [
        *("lost", "duplicated", "unknown_kept", "unknown_gone", "redundant_after"),
        *("predicted", "difference", "goal", "target", "seed"),
    ],
)
def test_optional_values_may_be_missing(key: str) -> None:
    changed = absent(document(poweroff(), crash(1, 2), crash(2, 2), broken()), key)
    page = render_html(changed)
    assert Page(page).open == []
    assert "None" not in page
    assert "None" not in render_markdown(changed)
    render_drill_junit(changed)


@pytest.mark.parametrize(
    "found", [document(), document(nothing()), document(idle()), document(nothing(), idle())]
)
def test_drill_without_measurements_is_labelled(found: Document) -> None:
    page = Page(render_html(found))
    assert page.open == []
    assert "None" not in page.text + render_markdown(found)
    assert ("none acknowledged" in page.text) == (idle() in found["drills"])
    Tree.fromstring(render_drill_junit(found))  # noqa: S314 - it was just written


def test_an_empty_list_of_drills_did_not_pass() -> None:
    page = render_html(document())
    assert 'class="panel verdict bad"' in page
    assert "<table" not in page


def test_page_is_self_contained() -> None:
    page = render_html(several())
    assert not any(tag in ("script", "iframe", "img", "object") for tag, _ in Page(page).tags)
    assert "@import" not in page
    assert "url(" not in page
    assert set(re.findall(r"https?://[^\"' <]+", page)) <= {"http://www.w3.org/2000/svg"}


# --- words ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("value", "text"), [(None, "–"), (0.0, "0.00 s"), (0.4, "0.40 s"), (0.96, "1.0 s"), (21.23, "21.2 s")]
)
def test_waits_are_in_seconds(value: float | None, text: str) -> None:
    assert format_wait(value) == text


@pytest.mark.parametrize(("value", "text"), [(0, "no errors"), (1, "1 error"), (1200, "1,200 errors")])
def test_errors_are_counted_in_words(value: int, text: str) -> None:
    assert errors(value) == text


def test_event_times_are_relative_to_the_fault() -> None:
    assert [event["when"] for event in label_events(switchover())] == ["+0.0 s", "+1.9 s", "+2.6 s", "+4.1 s"]
    assert list(map(format_axis_tick, (-5.0, 0.0, 10.0, 0.1 + 0.2))) == ["−5 s", "0 s", "+10 s", "+0.3 s"]


def test_unknown_events_keep_their_name() -> None:
    assert label_events(proxy())[0]["what"] == "fault"
    assert (event_label("checkpoint"), event_label("a-kind-with-a-long-name")) == (
        "checkpoint",
        "a-kind-with-a-l…",
    )


def test_clients_are_described() -> None:
    assert describe_clients(document()) == (
        "Clients: 16 writing through PgBouncer, 4 writing directly, 4 reading, each pausing 5 ms between rows."
    )
