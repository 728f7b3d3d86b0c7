"""The status page in a real browser: it warns when it is stale, whether opened from disk or served."""

import threading
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from tests.fakes.waiting import HANG_TIMEOUT
from tests.unit.cli.test_status_screen import GONE
from tests.unit.report.test_report_browser import (
    DARK,
    PHONE,
    SCREEN,
    browse,
    contrast,
    measure,
    pytestmark,  # noqa: F401 - it marks and skips these tests too
)

from kbpg.cli.report.http_server import serve_page
from kbpg.cli.report.status import render_html

MEASURE = """
<script>
addEventListener("load", () => {
  const view = document.querySelector("iframe").contentWindow, page = view.document;
  const style = (selector, name) => {
    const found = page.querySelector(selector);
    return found && view.getComputedStyle(found)[name];
  };
  const result = {
    width: page.documentElement.scrollWidth, title: page.title, ago: page.querySelector(".ago")?.textContent,
    banner: style(".aged", "display"), warning: style(".aged .word", "color"),
    card: style(".panel", "backgroundColor"),
    then: style(".bad .word", "color"), quiet: style(".facts", "color"), outlook: style(".bad .outlook", "display"),
  };
  document.body.innerHTML = "";
  document.body.appendChild(Object.assign(document.createElement("pre"), {id: "measured"}))
    .textContent = JSON.stringify(result);
});
</script>
"""


def page(age: timedelta, every: float | None = 60.0) -> str:
    return render_html(replace(GONE, at=datetime.now(UTC) - age), [], every=every)


@pytest.mark.parametrize("width", [PHONE, SCREEN])
@pytest.mark.parametrize("scheme", [(), DARK])
def test_stale_page_shows_a_warning(tmp_path: Path, width: int, scheme: tuple[str, ...]) -> None:
    found = measure(tmp_path, page(timedelta(minutes=12)), width, *scheme, script=MEASURE)
    assert (found["width"], found["banner"], found["ago"]) == (width, "flex", "12 min")
    assert found["title"] == "stale: keybuzz: down"
    assert found["then"] == found["quiet"]  # stale problems are not shown as current
    assert found["outlook"] == "none"
    assert contrast(found["warning"], found["card"]) >= 4.5


@pytest.mark.parametrize(("age", "every"), [(timedelta(), 60.0), (timedelta(days=3), None)])
def test_fresh_or_one_off_page_shows_no_warning(tmp_path: Path, age: timedelta, every: float | None) -> None:
    found = measure(tmp_path, page(age, every), SCREEN, script=MEASURE)
    assert (found["banner"], found["title"]) == (None if every is None else "none", "keybuzz: down")
    assert found["then"] != found["quiet"]
    assert found["outlook"] == "block"


@pytest.fixture
def address() -> str:
    """Serve a stale page."""
    ready, found = threading.Event(), list[str]()

    def began(at: str) -> None:
        found.append(at)
        ready.set()

    threading.Thread(
        target=serve_page, args=(lambda _: page(timedelta(hours=5)), 0, began), daemon=True
    ).start()
    assert ready.wait(HANG_TIMEOUT)
    return found[0]


def test_staleness_script_runs_when_served_and_from_disk(tmp_path: Path, address: str) -> None:
    (tmp_path / "status.html").write_text(page(timedelta(hours=5)))
    for where in (address, (tmp_path / "status.html").as_uri()):
        shown = browse(tmp_path / "profile", "--dump-dom", where).stdout
        assert '<html lang="en" class="old">' in shown
        assert '<b class="ago">5 h</b>' in shown
