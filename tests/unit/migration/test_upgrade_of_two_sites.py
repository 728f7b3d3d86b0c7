"""An upgrade with replica-only hosts and a standby site.

The simulation also asserts throughout that an outdated standby cannot be promoted, and when its data may be removed.
"""

import json
import re

import pytest
from tests.fakes.site_upgrade_simulation import SiteUpgradeSimulation, write_sites
from tests.unit.migration.test_upgrade_failpoints import (
    ENDS,
    FINISH,
    FORCED_UNDO,
    IN_PLACE,
    LIVE,
    STANDBY_ENDS,
    STARTS,
    UNDO,
    assert_united,
    at_each_phase,
)

from kbpg.capabilities.migration.operations.settings import inventory_edit
from kbpg.capabilities.migration.operations.upgrade import plan_upgrade
from kbpg.capabilities.migration.services.state import Side, UpgradePhase, find_upgrade, read_state_files
from kbpg.common.errors import HostError, NotConverged, Refused
from kbpg.inventory.load import load

pytestmark = pytest.mark.usefixtures("clock")
STANDBY_HOSTS = {"far-1", "far-2", "far-3", "far-px"}


@pytest.fixture
def sites(monkeypatch, tmp_path):
    return SiteUpgradeSimulation(monkeypatch, tmp_path)


def live_only(scenarios):
    return [(commands, phases) for commands, phases in scenarios if IN_PLACE not in commands]


def assert_both_run(sites, major):
    assert_united(sites, major)
    assert set(sites.standby_data.values()) == {major}
    assert sites.refusal("site promote") is sites.refusal("site switchover") is None


@pytest.mark.slow
@at_each_phase(live_only(STARTS))
def test_killed_upgrade_is_completed_with_the_other_inventory(sites, commands, phase):
    with sites.killed_at(phase):
        sites.upgrade(commands[0])
    sites.upgrade(commands[0], at_standby=True)
    sites.assert_serves(17)
    assert (sites.data["late"], sites.data["reports"], sites.standby_data["far-1"]) == (17, 17, 16)
    sites.upgrade(FINISH, at_standby=True)
    assert_both_run(sites, 17)


@pytest.mark.slow
@at_each_phase(live_only(ENDS + STANDBY_ENDS))
def test_killed_finish_or_undo_is_completed_by_the_same_command(sites, commands, phase):
    start, end = commands
    sites.upgrade(start)
    sites.lossy = end == FORCED_UNDO
    with sites.killed_at(phase):
        sites.upgrade(end)
    sites.upgrade(end)
    assert_both_run(sites, 17 if end == FINISH else 16)


@pytest.mark.parametrize(("end", "major"), [(FINISH, 17), (UNDO, 16)])
def test_the_end_is_pending_while_the_standby_is_down(sites, end, major):
    sites.upgrade(LIVE)
    sites.down = STANDBY_HOSTS
    with pytest.raises(NotConverged, match="pending at site far") as error:
        sites.upgrade(end)
    assert f"upgrade {end} again" in error.value.hint
    assert set(sites.data.values()) == {major}
    assert "may lack the commits" in sites.refusal("site promote")
    assert sites.refusal("site switchover", sites.context)
    assert sites.findings(sites.runtime())["upgrade-in-progress"].remedy.endswith(f"upgrade {end}")
    sites.down = set()
    with pytest.raises(Refused):
        sites.upgrade(UNDO if end == FINISH else FINISH)
    sites.upgrade(end)
    assert_both_run(sites, major)


def test_both_sites_report_what_is_missing_from_the_cutover_on(sites):
    def missing():
        found = (
            sites.findings(runtime).get("upgrade-protection-missing")
            for runtime in (sites.runtime(), sites.standby_site())
        )
        return [each and re.findall(r"(late|reports|far) (?:cannot|serves)", each.seen) for each in found]

    sites.upgrade("prepare --to 17")
    assert missing() == [None, None]
    with sites.killed_at(UpgradePhase.CLONE):
        sites.upgrade(LIVE)
    assert missing() == [["reports", "late", "far"], ["far"]]
    assert sites.findings(sites.runtime())["upgrade-protection-missing"].remedy.endswith("--to 17")
    sites.upgrade(LIVE)
    assert missing() == [["far"], ["far"]]
    sites.upgrade(FINISH)
    assert missing() == [None, None]


def test_an_upgrade_in_place_is_refused(sites):
    with pytest.raises(Refused, match="in place with a second site"):
        sites.upgrade(IN_PLACE)
    alone = sites.context.inventory.model_copy(update={"site": None})
    with pytest.raises(Refused, match="in place with replica-only hosts"):
        plan_upgrade(sites.runtime(sites.context.with_effective_inventory(alone)), None, 17, in_place=True)


def test_no_cutover_begins_while_a_host_of_the_standby_is_down(sites):
    sites.upgrade("prepare --to 17")
    sites.down = {"far-px"}
    with pytest.raises(Refused, match="far-px at site far is unreachable"):
        sites.upgrade(LIVE)
    sites.assert_serves(16)


def test_no_cutover_begins_unless_the_standby_has_recorded_it(sites):
    sites.upgrade("prepare --to 17")

    def fail(*_, **__):
        raise HostError("far-1", "the disk is full")

    for name in sites.standby_data:
        sites.hosts[name].write = fail
    with pytest.raises(HostError, match="disk is full"):
        sites.upgrade(LIVE)
    sites.assert_serves(16)


def test_the_standby_can_be_promoted_until_the_cutover_but_sites_are_not_switched(sites):
    sites.upgrade("prepare --to 17")
    assert sites.refusal("site promote") is sites.refusal("apply-all") is None
    assert sites.refusal("site switchover")
    with sites.killed_at(UpgradePhase.CLOSE_SOURCE):
        sites.upgrade(LIVE)
    assert "may lack the commits" in sites.refusal("site promote")
    assert "interrupted while cutting over" in sites.refusal("apply-all")
    sites.upgrade("prepare --to 17")
    assert sites.refusal("site promote") is None


def test_nothing_is_changed_at_a_standby_whose_source_is_down(sites):
    sites.upgrade(LIVE)
    sites.down = sites.hosts.keys() - STANDBY_HOSTS
    for end in (FINISH, FORCED_UNDO):
        with pytest.raises(Refused, match="site near is unreachable"):
            sites.upgrade(end, at_standby=True)


def test_replica_only_hosts_do_not_count_towards_the_majority_that_has_the_state(sites):
    sites.upgrade(LIVE)
    sites.down = {"db-1", "db-2"}
    with pytest.raises(HostError, match="db-1: is unreachable"):
        sites.upgrade(FINISH)


def test_a_site_without_its_peer_ignores_the_state_of_that_ones_upgrade(sites):
    sites.upgrade(LIVE)
    runtime = sites.standby_site()
    assert find_upgrade(runtime.context, read_state_files(runtime))
    alone = runtime.context.with_effective_inventory(
        runtime.context.inventory.model_copy(update={"site": None})
    )
    assert find_upgrade(alone, read_state_files(runtime)) is None


def test_the_check_announces_each_gap_with_an_estimate(sites, monkeypatch, capsys):
    monkeypatch.setattr(
        "kbpg.capabilities.migration.operations.upgrade.read_data_size", lambda *_: 30_000 << 20
    )
    assert sites.upgrade("check --to 17 --json") == 0
    (note,) = json.loads(capsys.readouterr().out)["obstacles"]
    assert note["problem"].endswith("30,000 MB are cloned at 50 MB/s")
    assert note["objects"] == [
        "reports serves no reads from the cutover until it has been cloned, about 21 min later",
        "late cannot restore anything from the cutover until it has been cloned, about 32 min later; "
        "it has its full delay after another 60 min",
        "site far cannot be promoted safely from the cutover until kbpg upgrade finish has cloned it, "
        "which takes about 21 min; its reads are forwarded meanwhile",
    ]


def test_both_inventories_get_the_new_version_at_once(tmp_path):
    source, standby = write_sites(tmp_path)
    inventory_edit(source, Side(17, "pg17-1", None, ())).write()
    edited = load(standby.inventory.path)
    assert [each.versions.postgresql for each in edited.sites] == [17, 17]
    assert edited.pair_error is None
