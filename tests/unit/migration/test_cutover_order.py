"""The order of an upgrade's cutover. tests/migration runs it against real servers."""

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

from kbpg.on_host.migration import cutover


def test_the_target_opens_only_after_catching_up_with_a_closed_source(monkeypatch):
    link = Mock(databases=["app"], pairs=[])
    writable, caught_up = {link.source}, []
    link.catch_up = lambda: caught_up.append(set(writable))
    fence = SimpleNamespace(fence=writable.discard, unfence=writable.add, disconnect_clients=lambda *_: 0)
    monkeypatch.setattr(cutover, "fence", fence)
    monkeypatch.setattr(cutover, "deadline", nullcontext)
    monkeypatch.setattr(cutover, "require_everything_replicated", lambda _: None)
    monkeypatch.setattr(cutover, "Seal", Mock())
    assert cutover.cut_over(link, "", lambda: True)
    assert not caught_up[-1], "a write during the last catch-up would be lost"
    assert writable == {link.target}
