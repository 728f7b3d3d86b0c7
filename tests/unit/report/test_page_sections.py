"""A capability's section never delays or breaks the status page."""

import threading
from types import SimpleNamespace
from unittest.mock import Mock

from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.cli.report import page_sections
from kbpg.cli.report.page_sections import PageHooks, PageSection, PageSections


def sections_that(read, *, enabled=True):
    hooks = PageHooks("load", "Load", lambda context: enabled, read)
    return PageSections(SimpleNamespace(capabilities=SimpleNamespace(hooks=lambda kind: [hooks])))


def test_hanging_read_is_neither_awaited_nor_repeated(monkeypatch):
    released = threading.Event()
    read = Mock(side_effect=lambda context, hosts: released.wait(HANG_TIMEOUT))
    sections = sections_that(read)
    with monkeypatch.context() as patch:
        patch.setattr(page_sections, "REFRESH_SECONDS", 0)
        assert sections.latest({}) == sections.latest({}) == [PageSection("load", "Load")]
    released.set()
    assert sections.latest({}, timeout=HANG_TIMEOUT)[0].data is True
    sections.latest({}, timeout=HANG_TIMEOUT)
    assert read.call_count == 1


def test_failed_read_keeps_the_last_data(monkeypatch):
    monkeypatch.setattr(page_sections, "REFRESH_SECONDS", 0)
    sections = sections_that(Mock(side_effect=[1, ValueError("damaged"), 2]))
    seen = [sections.latest({}, timeout=HANG_TIMEOUT)[0] for _ in range(3)]
    assert [(each.data, each.error) for each in seen] == [(1, None), (1, "damaged"), (2, None)]


def test_disabled_section_is_absent():
    assert sections_that(Mock(), enabled=False).latest({}) == []
