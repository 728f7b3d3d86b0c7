"""The status page's load chart in a real browser."""

import queue
import threading
from dataclasses import replace
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
from tests.fakes.browser import SHIFT, open_browser
from tests.fakes.slow_night import END, FAILOVER, LOCKED, LOOKUP, MARKUP, SlowNight
from tests.fakes.waiting import HANG_TIMEOUT
from tests.unit.cli.test_status_screen import GONE
from tests.unit.report.test_report_browser import PHONE, pytestmark  # noqa: F401 - it marks these tests too

from kbpg.capabilities.history import load_page
from kbpg.capabilities.history.events import Event, EventKind
from kbpg.cli.report.http_server import serve_page
from kbpg.cli.report.page_sections import PageSection
from kbpg.cli.report.status import render_html
from kbpg.common.secret import mask_sql_passwords

SPIKE = 'rect[fill="var(--Lock)"]'


@pytest.fixture(scope="module")
def night(tmp_path_factory):
    return SlowNight(tmp_path_factory.mktemp("night"))


@pytest.fixture
def render(night, monkeypatch):
    night.answer_for_collectors(monkeypatch)
    events = [
        Event(night.at(62), night.at(68), EventKind.BACKUP, "full backup"),
        Event(night.at(90), night.at(90), EventKind.CHANGE, "ana@laptop changed tls"),
        Event(night.at(FAILOVER), night.at(FAILOVER), EventKind.PRIMARY, "db-2 replaced db-1 as the primary"),
    ]
    monkeypatch.setattr(load_page, "read_events", lambda *arguments: events)
    monkeypatch.setattr(load_page, "time", SimpleNamespace(time=lambda: night.at(END) + 30))
    db = [SimpleNamespace(name=f"db-{number}") for number in (1, 2, 3)]
    context = SimpleNamespace(inventory=SimpleNamespace(query_history={}, db=db))
    data = load_page.read_load_chart(context, {"db-2": None, "db-3": None})

    def render(every):
        status = replace(GONE, at=datetime.now(UTC))
        return mask_sql_passwords(
            render_html(status, [], every=every, sections=[PageSection("load", "Load", data)])
        )

    return render


@pytest.fixture
def browser(tmp_path):
    with open_browser(tmp_path / "profile") as browser:
        yield browser


def command(night, start, end):
    return f"kbpg queries waits --since {night.iso(start)[:16]} --until {night.iso(end)[:16]}"


def test_click_on_a_spike_shows_its_cause_and_survives_the_refresh(browser, render, night):
    every = 600
    addresses = queue.Queue()
    threading.Thread(
        target=serve_page, args=(lambda _: render(every), 0, addresses.put, ["load"]), daemon=True
    ).start()
    browser.open(addresses.get(timeout=HANG_TIMEOUT))
    whole_hour = browser.text("#load-breakdown")
    assert MARKUP in whole_hour
    assert str(LOOKUP.queryid) in whole_hour
    assert "db-2 replaced db-1" in whole_hour
    assert browser.value("document.images.length === 0")

    browser.click("#load-chart .gap")
    assert "no data was recorded" in browser.text("#load-summary")
    browser.click(SPIKE, drag=browser.box(SPIKE)["width"])
    spike = browser.text("#load-breakdown")
    assert "9.00 active sessions" in browser.text("#load-summary")
    assert "Lock:relation" in spike
    assert "pid 4711 on db-1" in spike
    assert "orders" not in spike

    every = 1
    browser.call("Page.reload")
    loaded = browser.value("document.querySelector('[data-every=\"1\"]') && performance.timeOrigin")
    every = 600
    browser.value(f"performance.timeOrigin > {loaded}")
    assert browser.text("#load-command") == command(night, LOCKED.start, LOCKED.start + 2)
    assert browser.value("document.activeElement.id") == "load-chart"


def test_file_works_by_keyboard_and_fits_a_phone(browser, render, night, tmp_path):
    page = tmp_path / "status.html"
    page.write_text(render(None))
    browser.open(page.as_uri(), width=PHONE, scheme="dark")
    assert (
        browser.box("#load-chart")["right"] < browser.value("document.documentElement.scrollWidth") == PHONE
    )
    browser.click("#load-nodes-db-3")
    assert "UPDATE" not in browser.text("#load-breakdown")
    browser.press("Tab")
    browser.press("Enter")
    browser.press("ArrowRight", SHIFT)
    assert browser.text("#load-command") == command(night, FAILOVER, FAILOVER + 2) + " --host db-3"
    for window in load_page.WINDOWS:
        browser.click(f"#load-windows-{window.name}")
        assert browser.text("#load-windows [aria-pressed=true]") == window.name
        assert MARKUP in browser.text("#load-breakdown")
