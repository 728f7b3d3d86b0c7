"""An upgrade that is killed in any phase can be completed or undone.

The simulation asserts throughout that only one cluster accepts writes, and that it has every acknowledged commit.
"""

import pytest
from tests.fakes.failpoints import every_phase
from tests.fakes.upgrade_simulation import UpgradeSimulation

from kbpg.capabilities.migration.cli.upgrade import UPGRADE_NEEDS
from kbpg.capabilities.migration.services.state import UpgradePhase
from kbpg.common.errors import HostError, Refused
from kbpg.engine.facts import NotKnown
from kbpg.services.patroni import ConfigFact
from kbpg.services.state_file import UPGRADE_STATE

LIVE = "--to 17"
IN_PLACE = "--to 17 --in-place"
FINISH = "finish"
UNDO = "undo"
FORCED_UNDO = "undo --force"
CLONING = "REMOVE_DATA CLONE"
CUTOVER = f"VERIFY CUT_OVER CLOSE_SOURCE DRAIN SERVE {CLONING}"
# The commands, of which the last is killed, and the phases that it passes
STARTS = [
    (
        [LIVE],
        f"PREPARE PUBLISH CREATE_SLOTS CONVERT_REPLICA SUBSCRIBE ANALYZE FOLLOW {CUTOVER} UPDATE_SERVICES",
    ),
    ([IN_PLACE], f"PREPARE CUT_OVER CONVERT_PRIMARY START_PRIMARY SERVE {CLONING} UPDATE_SERVICES"),
]
ENDS = [
    ([LIVE, FINISH], f"FINISH {CLONING} UNITE"),
    ([IN_PLACE, FINISH], f"FINISH {CLONING} UNITE"),
    ([LIVE, UNDO], f"{CUTOVER} UNDO UNITE"),
    ([LIVE, FORCED_UNDO], f"ABANDON UNDO {CLONING} UNITE"),
    ([IN_PLACE, UNDO], f"ABANDON UNDO {CLONING} UNITE"),
]
STANDBY_ENDS = [
    ([LIVE, FINISH], "AWAIT_STANDBY EMPTY_STANDBY CLONE_STANDBY"),
    ([LIVE, UNDO], "AWAIT_STANDBY"),
]
REPAIRS = [([LIVE, "resync"], "STOP_FOLLOWING RESYNC VERIFY")]
pytestmark = pytest.mark.usefixtures("clock")


def at_each_phase(scenarios):
    cases = [
        pytest.param(
            commands, UpgradePhase[name], id="-".join([*(flag for each in commands for flag in each), name])
        )
        for commands, names in scenarios
        for name in names.split()
    ]
    return pytest.mark.parametrize(("commands", "phase"), cases)


@pytest.fixture
def cluster(monkeypatch):
    return UpgradeSimulation(monkeypatch)


def test_the_confirmation_warns_that_commits_wait_while_one_of_two_hosts_is_down(cluster, capsys):
    cluster.upgrade(LIVE)
    assert "commits wait while either is down" in " ".join(capsys.readouterr().err.split())


def assert_united(cluster, major):
    cluster.assert_serves(major)
    assert set(cluster.data.values()) == {cluster.inventory_version} == {major}
    assert major not in cluster.published | cluster.subscribed | cluster.slots
    assert major == 17 or not cluster.paused
    assert cluster.kept == ([17] if cluster.lossy else [])
    assert cluster.hosts_with(UPGRADE_STATE) == []
    assert not [path for host in cluster.hosts.values() for path in host.files if path.endswith(".pgpass")]


@every_phase(UpgradePhase)
def test_phase_has_a_scenario(phase):
    assert any(phase.name in names.split() for _, names in STARTS + ENDS + STANDBY_ENDS + REPAIRS)


@at_each_phase(STARTS)
def test_killed_upgrade_is_completed_by_the_same_command(cluster, commands, phase):
    with cluster.killed_at(phase):
        cluster.upgrade(commands[0])
    cluster.upgrade(commands[0])
    cluster.assert_serves(17)
    assert sorted(cluster.data.values()) == [16, 17, 17]
    cluster.upgrade(FINISH)
    assert_united(cluster, 17)


@at_each_phase(STARTS)
def test_killed_upgrade_serves_after_any_command_and_can_be_undone(cluster, commands, phase):
    with cluster.killed_at(phase):
        cluster.upgrade(commands[0])
    serving = cluster.open_site(UPGRADE_NEEDS).context.inventory.versions.postgresql
    cluster.assert_serves(serving)
    cluster.lossy = commands == [IN_PLACE] and serving == 17
    cluster.upgrade(UNDO)
    assert_united(cluster, 16)


@at_each_phase(ENDS)
def test_killed_finish_or_undo_is_completed_by_the_same_command(cluster, commands, phase):
    start, end = commands
    cluster.upgrade(start)
    cluster.lossy = commands in ([LIVE, FORCED_UNDO], [IN_PLACE, UNDO])
    with cluster.killed_at(phase):
        cluster.upgrade(end)
    if end == FINISH:
        with pytest.raises(Refused):
            cluster.upgrade(UNDO)
    if phase is not UpgradePhase.UNITE:  # what remains then is the work of apply-all
        cluster.upgrade(end)
    assert_united(cluster, 17 if end == FINISH else 16)


@at_each_phase(REPAIRS)
def test_killed_resync_is_completed_by_the_same_command(cluster, commands, phase):
    start, resync = commands
    cluster.upgrade(start)
    with cluster.killed_at(phase):
        cluster.upgrade(resync)
    cluster.upgrade(resync)
    cluster.upgrade(UNDO)
    assert_united(cluster, 16)


def test_an_upgrade_in_place_collects_statistics_before_it_clones_a_replica(cluster):
    cluster.upgrade(IN_PLACE)
    assert ("analyze", [16, 16, 17]) in cluster.calls
    with pytest.raises(Refused, match="needs a live upgrade"):
        cluster.upgrade("resync")


FILE_OF_60160AB = (
    '{"stamp": "20261224120000", "in_place": false, '
    '"old": {"major": 16, "namespace": null, "base_image": null, "hosts": ["db-1", "db-2"]}, '
    '"new": {"major": 17, "namespace": "pg17-20261224120000", "base_image": null, "hosts": ["db-3"]}, '
    '"serving": 16, "phase": "PHASE", "databases": ["app"], "verified": "", "lossy": false, "serial": 6}\n'
)


@pytest.mark.parametrize(
    ("phase", "recorded"),
    [
        (UpgradePhase.SUBSCRIBE, "preparing"),
        (UpgradePhase.SUBSCRIBE, "undoing"),
        (UpgradePhase.VERIFY, "running"),
        (UpgradePhase.CLOSE_SOURCE, "cutting over"),
        (UpgradePhase.DRAIN, "cutting over"),
    ],
)
def test_state_file_of_an_earlier_release_resumes(cluster, phase, recorded):
    with cluster.killed_at(phase):
        cluster.upgrade(LIVE)
    cluster.put_state_file("upgrade.json", FILE_OF_60160AB.replace("PHASE", recorded))
    cluster.upgrade(LIVE)
    cluster.upgrade(FINISH)
    assert_united(cluster, 17)


@pytest.mark.parametrize("unmounted", [{"db-1"}, set()], ids=["in fstab", "only empty"])
def test_converted_data_that_is_invisible_is_not_taken_for_a_failed_conversion(cluster, unmounted):
    with cluster.killed_at(UpgradePhase.START_PRIMARY):
        cluster.upgrade(IN_PLACE)
    cluster.data["db-1"], cluster.unmounted = 0, unmounted
    with pytest.raises(Refused, match="db-1"):
        cluster.upgrade(IN_PLACE)
    assert cluster.paused
    cluster.data["db-1"], cluster.unmounted = 17, set()
    cluster.upgrade(IN_PLACE)
    cluster.assert_serves(17)


def test_a_forced_undo_waits_for_the_volume_whose_data_it_keeps(cluster):
    cluster.upgrade(IN_PLACE)
    cluster.lossy, cluster.unmounted = True, {"db-1"}
    with pytest.raises(Refused, match="db-1 may have data of the other version"):
        cluster.upgrade(FORCED_UNDO)
    cluster.unmounted = set()
    cluster.upgrade(FORCED_UNDO)
    assert cluster.kept == [17]


@pytest.mark.parametrize("command", [LIVE, IN_PLACE])
def test_upgrade_is_rolled_back_if_patroni_does_not_return_its_configuration(cluster, monkeypatch, command):
    answer = cluster.answer

    def answer_without_configuration(host, fact):
        return NotKnown("timed out") if isinstance(fact, ConfigFact) else answer(host, fact)

    monkeypatch.setattr(cluster, "answer", answer_without_configuration)
    with pytest.raises(HostError, match="timed out"):
        cluster.upgrade(command)
    assert_united(cluster, 16)
