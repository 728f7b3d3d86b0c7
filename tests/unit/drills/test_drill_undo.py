"""The next command undoes a drill, wherever it was killed."""

import json
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from tests.fakes.failpoints import every_phase, killed_at
from tests.fakes.small_cluster import DATABASES, context

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cluster.workflow import DRILL_STATE_FILE
from kbpg.common.errors import HostError, KbpgError
from kbpg.drills import run, undo
from kbpg.drills.catalogue import find_drill_by_name
from kbpg.drills.observer import DrillCluster
from kbpg.drills.undo import DrillPhase
from kbpg.drills.workload import ClientMix
from kbpg.engine.transport.reconnecting import ReconnectingHosts

RELEASED_KINDS = """power-on start-containers continue receive-again rejoin-network reach-repository start-repository
data-of-before start-with-raft free-disk leave-small-disk drop-database"""


class Cluster:
    """`faults` are the hosts that are off or cut off, and the drill's database."""

    def __init__(self, state):
        self.state, self.faults = state, {"database"}
        self.hosts = {name: Mock(run=lambda argv: None, connection_error=lambda: None) for name in DATABASES}
        self.links = ReconnectingHosts(self.hosts.get, self.hosts)
        self.drill_cluster = DrillCluster(context(), self.links, None, print)

    def drill(self, name, progress=None):
        progress = progress or undo.drill_progress(self.drill_cluster, self.state)
        result = run.run_drill(
            self.drill_cluster, find_drill_by_name(name, CAPABILITIES), ClientMix(), progress
        )
        run.tear_down_drill(self.drill_cluster, result, progress)

    def run_next_command(self):
        opening = Mock(context=context(), options=SimpleNamespace(state_directory=self.state))
        work = undo.unfinished(opening.context, opening.options)
        work.before_connecting(opening)
        work.finish(opening)


@pytest.fixture
def cluster(monkeypatch, tmp_path, clock):
    fake = Cluster(tmp_path)
    for name in ("wait_until_healthy", "recreate_drill_table", "_verify_stored_rows"):
        monkeypatch.setattr(run, name, Mock())
    for name, value in {
        "run.Workload": lambda _, __, clock: Mock(clock=clock),
        "run.Observer": lambda *_: nullcontext(Mock(node_samples=[])),
        "observer.find_primary": lambda _: "db-1",
        "host_faults.power_off_hosts": lambda _, __, name: fake.faults.add(name),
        "host_faults.power_on_hosts": lambda _, __, name: fake.faults.discard(name),
        "host_faults.block_peer_traffic": lambda host, _: fake.faults.add(host),
        "host_faults.unblock_network": fake.faults.discard,
        "undo._drop_drill_database": lambda *_: fake.faults.discard("database"),
        "undo.reconnecting_host_links": lambda *_: nullcontext(fake.links),
    }.items():
        monkeypatch.setattr(f"kbpg.drills.{name}", value)
    return fake


@every_phase(DrillPhase)
@pytest.mark.parametrize("name", ["leader-poweroff", "leader-partition"])
def test_a_drill_is_undone_from_every_failpoint(cluster, name, phase):
    with killed_at(phase, cluster.hosts.values()):
        cluster.drill(name)
    assert len(cluster.faults) == (2 if phase in (DrillPhase.FAULT_ACTIVE, DrillPhase.UNDO_STEP) else 1)
    with killed_at(DrillPhase.UNDO_STEP, cluster.hosts.values(), count=2):
        cluster.run_next_command()
    cluster.run_next_command()
    assert (cluster.faults, undo.read_state_file(cluster.state, CAPABILITIES)) == (set(), None)


def test_a_power_command_that_fails_for_a_running_host_blocks_nothing(cluster, monkeypatch):
    with killed_at(DrillPhase.FAULT_ACTIVE, cluster.hosts.values()):
        cluster.drill("leader-poweroff")
    already_on = Mock(side_effect=HostError("controller", "Domain is already active"))
    monkeypatch.setattr("kbpg.drills.host_faults.power_on_hosts", already_on)
    cluster.run_next_command()
    assert undo.read_state_file(cluster.state, CAPABILITIES) is None


@pytest.mark.parametrize("cleanup_fails", [False, True])
def test_a_fault_is_undone_although_the_state_file_was_damaged(cluster, monkeypatch, cleanup_fails):
    path = cluster.state / DRILL_STATE_FILE

    def damage_file_and_press_ctrl_c(*_):
        assert cluster.faults == {"database", "db-1"}
        path.write_text("{")
        raise KeyboardInterrupt

    monkeypatch.setattr(run, "recreate_drill_database", Mock())
    monkeypatch.setattr(run, "_reopen_connections", Mock())
    monkeypatch.setattr(run, "_undo_fault", damage_file_and_press_ctrl_c)
    if cleanup_fails:
        monkeypatch.setattr(run, "run_undo_step", Mock(side_effect=KbpgError("no response")))
    with (
        pytest.raises(KeyboardInterrupt),
        run.temporary_drill_database(cluster.drill_cluster, cluster.state) as progress,
    ):
        cluster.drill("leader-poweroff", progress)
    if cleanup_fails:
        cluster.run_next_command()
    assert not cluster.faults
    assert not path.exists()


def test_the_state_files_of_all_releases_are_understood(tmp_path):
    steps = [{"kind": kind, "host": "db-1"} for kind in RELEASED_KINDS.split()]
    document, path = {"drill": "soak", "target": "", "undo": steps}, tmp_path / DRILL_STATE_FILE
    path.write_text(json.dumps(document))
    plan = undo.read_interrupted_drill(tmp_path, CAPABILITIES)
    assert len({step.describe(CAPABILITIES) for step in plan.undo}) == len(steps)
    undo.write_state_file(tmp_path, plan)
    assert json.loads(path.read_text()) == document
