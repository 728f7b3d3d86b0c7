"""At most one site accepts writes, whenever kbpg is killed and whichever site is promoted."""

from random import Random
from unittest.mock import MagicMock, Mock

import pytest
from tests.fakes import small_cluster
from tests.fakes.failpoints import every_phase, killed_at
from tests.fakes.small_cluster import context
from tests.fakes.two_sites import TwoSites

from kbpg.capabilities.sites import rejoin, switchover
from kbpg.capabilities.sites.rejoin import SiteRejoinPhase
from kbpg.capabilities.sites.switchover import SiteSwitchoverPhase
from kbpg.common.errors import NotConverged, Refused
from kbpg.engine.facts import NotKnown
from kbpg.services.missing_data import data_volumes_fact
from kbpg.services.patroni import ProbeReport


@pytest.fixture
def sites(tmp_path, monkeypatch):
    sites = TwoSites(tmp_path, monkeypatch)
    nodes = {id(each.runtime.context): each.node for each in (sites.first, sites.second)}
    for name in (
        "combine_sites",
        "_require_ready",
        "prepare_shutdown",
        "PauseDeadline",
        "require_short_transactions",
        "warm_caches",
        "mark_slots_lost",
        "pause_clients",
        "pause_time_limit",
        "resume_when_writable",
    ):
        monkeypatch.setattr(switchover, name, MagicMock())
    monkeypatch.setattr(
        switchover, "request_patroni_change", lambda context, *rest: nodes[id(context)].patch(rest[-1])
    )
    monkeypatch.setattr(switchover, "await_first_promoted", lambda *_: sites.run() or sites.writable)
    for name in (
        "_require_ready",
        "_require_disk_space",
        "_update_passwords",
        "read_tablespace_locations",
        "_move_data_aside",
    ):
        monkeypatch.setattr(rejoin, name, MagicMock(return_value=0))
    return sites


def switch(old, new):
    return switchover.switch_sites(old, new)


@pytest.mark.slow
@pytest.mark.parametrize("target", "ab")
@every_phase(SiteSwitchoverPhase)
def test_a_killed_switchover_can_be_finished_or_reverted(sites, phase, target):
    with killed_at(phase, ()):
        switch(sites.first, sites.second)
    pair = (sites.first, sites.second) if target == "b" else (sites.second, sites.first)
    switch(*pair)
    assert sites.writable == target
    assert not switch(*pair).changed
    assert switch(*reversed(pair)).changed


def test_a_stalled_primary_is_refused_before_any_other_check():
    old = Mock()
    old.read.return_value = ("db-1", Mock(writable=True))
    old.runtime.read.return_value = Mock(progress=ProbeReport("disk"))
    new = Mock()
    with pytest.raises(Refused, match="db-1 cannot shut down cleanly"):
        switchover._require_ready(old, new, Mock())
    assert not new.mock_calls


def test_a_standby_that_falls_behind_during_the_checkpoints_pauses_no_client(sites, clock):
    def slow_checkpoints(*_):
        clock.sleep(60)
        switchover._require_ready.side_effect = NotConverged("the standby lags")

    switchover.prepare_shutdown.side_effect = slow_checkpoints
    with pytest.raises(NotConverged, match="the standby lags"):
        switch(sites.first, sites.second)
    switchover.pause_clients.assert_not_called()
    assert sites.writable == "a"


@every_phase(SiteSwitchoverPhase)
def test_one_site_accepts_writes_without_kbpg(sites, phase):
    with killed_at(phase, ()):
        switch(sites.first, sites.second)
    sites.run()
    assert sites.writable in ("a", "b")


@pytest.mark.parametrize(
    ("node", "fault"),
    [("b", {"replays": False}), ("b", {"timeline": 2}), ("a", {"control_state": "in production"})],
)
def test_a_standby_that_may_lack_commits_is_not_promoted(sites, node, fault):
    vars(getattr(sites, node)).update(fault)
    with pytest.raises(NotConverged) as error:
        switch(sites.first, sites.second)
    assert error.value.detail[-1] == "site a is the source, and accepts writes"
    sites.b.replays = True
    sites.run()
    assert sites.writable == "a"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_a_cancellation_races_with_the_promotion(sites, seed):
    random, a, b = Random(seed), sites.a, sites.b  # noqa: S311
    sites.second.record(expects=5)
    a.patch(sites.first.standby_patch(releasing=5))
    for step in random.choices([a.cycle, b.cycle, lambda: a.poll(b), lambda: b.poll(a)], k=seed):
        step()
    source = switchover._cancel_unless_promoted(sites.first, sites.second, 5)
    sites.run()
    assert sites.writable == source.name
    assert (a.site.is_fenced, b.site.is_fenced) == (False, False)


def promote_during_a_partition(sites):
    with sites.partitioned():
        sites.second.make_source(9)
        sites.run()


def test_a_returning_site_waits_for_its_first_check_and_stays_fenced(sites):
    promote_during_a_partition(sites)
    sites.a.restart()
    sites.a.cycle()
    assert sites.writable == "b"
    sites.run()
    sites.a.restart()
    with sites.partitioned():
        sites.run()
    assert (sites.writable, sites.first.read_state().role) == ("b", "fenced")


def test_a_promotion_waits_for_a_reachable_source_to_stop(sites):
    sites.second.make_source(9)
    sites.b.cycle()
    assert sites.writable == "a"
    sites.run()
    assert sites.writable == "b"


def test_a_demoted_site_keeps_its_data_if_the_other_is_promoted_by_force(sites):
    sites.a.patch(sites.first.standby_patch(releasing=5))
    promote_during_a_partition(sites)
    assert sites.first.read_state().fenced


def test_a_standby_that_is_promoted_with_patronictl_fences_itself(sites):
    sites.b.patch({"standby_cluster": None})
    sites.run()
    assert (sites.writable, sites.second.read_state().role) == ("a", "fenced")


def test_another_cluster_at_the_same_address_fences_nothing(sites):
    promote_during_a_partition(sites)
    sites.b.ha.cluster.initialize = "8"
    sites.a.poll(sites.b)
    assert not sites.a.site.is_fenced


@every_phase(SiteRejoinPhase)
def test_a_killed_rejoin_resumes_and_keeps_one_copy(sites, phase):
    promote_during_a_partition(sites)
    with killed_at(phase, ()):
        rejoin.rejoin(sites.first, sites.second, may_clone=True)
    rejoin.rejoin(sites.first, sites.second, may_clone=True)
    assert len({call.args[2] for call in rejoin._move_data_aside.mock_calls}) == 1
    assert switch(sites.second, sites.first).changed


def test_a_node_cannot_choose_where_a_rejoin_moves_the_data(sites):
    promote_during_a_partition(sites)
    sites.first.record(rejoining="1/../../etc")
    rejoin.rejoin(sites.first, sites.second, may_clone=True)
    assert rejoin._move_data_aside.call_args.args[2].isalnum()


def test_the_sources_data_is_never_moved(sites):
    with pytest.raises(Refused, match="best remaining data"):
        rejoin.rejoin(sites.first, sites.second, may_clone=True)


def test_no_data_is_moved_that_the_user_was_not_asked_about(sites):
    promote_during_a_partition(sites)
    with pytest.raises(NotConverged):
        rejoin.rejoin(sites.first, sites.second, may_clone=False)
    rejoin._move_data_aside.assert_not_called()


def test_a_rejoin_leaves_out_a_lost_host(monkeypatch):
    for name in (
        "check_source",
        "_require_disk_space",
        "_update_passwords",
        "read_tablespace_locations",
        "_move_data_aside",
        "await_streaming",
        "require_volumes_mounted",
    ):
        monkeypatch.setattr(rejoin, name, MagicMock())
    remaining = ["db-2", "db-3"]
    own = MagicMock(reports=lambda: remaining)
    own.runtime.context = context().limited_to(remaining)
    rejoin.rejoin(own, MagicMock(), may_clone=True)
    assert [call.args[1] for call in rejoin._move_data_aside.mock_calls] == remaining
    assert own.standby_patch.call_args.kwargs["cloning"] == "db-2"


def test_a_rejoin_waits_for_a_volume_that_is_not_mounted():
    volumes = data_volumes_fact(context())
    missing = {"db-2": dict.fromkeys(volumes.paths, "/mnt/data")}
    runtime = small_cluster.looking(
        small_cluster.hosts(), context(), lambda name: {volumes.key: missing.get(name, {})}
    )
    with pytest.raises(Refused, match="db-2 may have commits that the other site lacks"):
        rejoin._require_ready(Mock(runtime=runtime, reports=lambda: small_cluster.DATABASES))


def test_an_unknown_size_of_the_source_is_not_taken_for_zero():
    site = Mock(runtime=Mock(context=small_cluster.context(), read=lambda *_: None))
    site.runtime.refresh_facts.return_value.get.side_effect = NotKnown("no response")
    with pytest.raises(NotKnown):
        rejoin._require_disk_space(site, site, "db-1")
