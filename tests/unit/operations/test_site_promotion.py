"""`site promote` lets a standby leader without replicas commit, and warns of that first."""

from contextlib import nullcontext
from unittest.mock import MagicMock

import pytest
from tests.fakes.command_line import invoke
from tests.fakes.outage_hosts import OutageHosts

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.capabilities.sites import cli_promote, promotion, replay
from kbpg.capabilities.sites.state import SiteReport
from kbpg.engine.options import Options
from kbpg.services.patroni import StreamingReplica


@pytest.mark.parametrize(
    ("streaming", "is_alone"),
    [([], True), (["kbpg_wal_stream"], True), (["db-2"], False), (["former"], False)],
)
def test_strict_mode_is_suspended_only_without_a_replica(monkeypatch, streaming, is_alone):
    state = SiteReport(standby=True, leader=True)
    console = MagicMock()
    own = MagicMock()
    own.read.return_value = "db-1", state
    own.read_state.return_value = state
    replicas = tuple(StreamingReplica(name, "streaming", "async") for name in streaming)
    hosts = OutageHosts()
    hosts.set_status("db-1", role="primary", replicas=replicas)
    hosts.set_status("db-3", name="former")
    own.runtime = hosts.runtime()
    monkeypatch.setattr(cli_promote, "open_sites", lambda *_: nullcontext((console, own, MagicMock())))
    monkeypatch.setattr(cli_promote, "plan_recovery", lambda *_: MagicMock(loss=None))
    monkeypatch.setattr(cli_promote, "mark_slots_lost", MagicMock())
    monkeypatch.setattr(replay, "await_end_of_replay", lambda _: replay.Replayed())
    monkeypatch.setattr(replay, "read_replayed", lambda *_: replay.Replayed())
    monkeypatch.setattr(promotion, "require_no_writes", MagicMock())
    monkeypatch.setattr(promotion, "allow_single_copy", own.allow_single_copy)

    invoke("site promote --force", Options(yes=True, capabilities=CAPABILITIES))

    changes = [name for name, *_ in own.method_calls if name in ("allow_single_copy", "make_source")]
    assert changes == ["allow_single_copy"] * is_alone + ["make_source"]
    assert ("commits will be only on db-1" in str(console.log.mock_calls)) == is_alone
