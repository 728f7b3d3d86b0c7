"""`kbpg maintenance` with real sessions, health checks and reboots: when work starts, and what the hosts record."""

import json
import signal
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from tests.fakes.client_traffic import session_row
from tests.fakes.fake_host import FakeFile
from tests.fakes.health_scenario import Scenario
from tests.fakes.running_cluster import INVENTORY, RunningCluster
from tests.fakes.small_cluster import HOSTS
from tests.fakes.steps import use_steps

from kbpg.__main__ import run_command_line
from kbpg.capabilities.maintenance import cli_run as run
from kbpg.capabilities.maintenance import cli_status as status
from kbpg.capabilities.maintenance import readiness, s11_maintenance, tasks, window_run
from kbpg.capabilities.maintenance.diagnosis import MAINTENANCE_CHECKS
from kbpg.capabilities.maintenance.state import MAINTENANCE_STATE
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.session import read_context
from kbpg.cluster.records.image_updates import ImageUpdates
from kbpg.common.errors import HostError, LongTransactions
from kbpg.common.local import load_host_script
from kbpg.credentials import certificate_store, file
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.lock import LockTaken
from kbpg.engine.options import Options
from kbpg.engine.transport.controller import LocalHost
from kbpg.engine.transport.host import Output
from kbpg.operations.image_update import ImageUpdate, Outcome
from kbpg.steps import all_steps

SECTION = "maintenance: {days: [sun], start: '04:00', tasks: [reboots]}\n"
START = datetime(2027, 1, 3, 4, tzinfo=UTC)
HOUR = timedelta(hours=1)
STATE = "/opt/keybuzz/kbpg/maintenance.json"
METRICS = "/opt/keybuzz/monitoring/metrics/maintenance.prom"
STEP = next(step for step in all_steps(CAPABILITIES) if step.name == "maintenance")


class Cluster:
    """db-1 is the primary. It needs a reboot, as do db-2 and px-1. `controller` is the host that kbpg runs on."""

    def __init__(self, directory, monkeypatch, capsys, clock):
        self.capsys = capsys
        self.inventory = directory / "inventory.yaml"
        self.inventory.write_text(f"cluster: {{name: kb}}\nmonitoring: {{}}\n{SECTION}{HOSTS}")
        self.context, _ = read_context(Options(chosen=self.inventory, capabilities=CAPABILITIES))
        file.write(self.context.inventory.credentials_path, file.render(self.context.credentials, None))
        certificate_store.write(self.context.pki, certificate_store.load(self.context.inventory.pki_path))
        self.services = RunningCluster(monkeypatch, clock)
        self.hosts = self.services.hosts
        for host in self.hosts.values():
            host.programs["sh"] = self._run_script
        self.now = START - 24 * HOUR
        self.rebooted = []
        self.after_reboot = self.between_hosts = lambda: None
        self.controller = None
        self.package_states = {}
        self._replace_services(monkeypatch)
        self.kbpg("apply-all")
        self.now = START

    def _replace_services(self, monkeypatch):
        for module in (run, status, window_run, s11_maintenance):
            monkeypatch.setattr(module, "datetime", SimpleNamespace(now=lambda _: self.now))
        use_steps(monkeypatch, (STEP,))
        monkeypatch.setattr("kbpg.cli.applying.apply.read_unlisted_hosts", lambda _: [])
        monkeypatch.setattr("kbpg.cli.applying.step_preparation.StepPreparation.first_queries", lambda *_: {})
        monkeypatch.setattr("kbpg.cli.applying.apply.accept_both_tls_modes", lambda _: None)
        monkeypatch.setattr("kbpg.engine.canary.WriteCanary.start", lambda _: None)
        monkeypatch.setattr(readiness, "all_steps", lambda _: (STEP,))
        monkeypatch.setattr(LocalHost, "run", lambda *_, **__: self._kernel(self.controller))
        verify_health = window_run.WindowRun.verify_health

        def finish_host(run):
            verify_health(run)
            self.between_hosts()

        monkeypatch.setattr(window_run.WindowRun, "verify_health", finish_host)

    def _kernel(self, machine):
        return Output(0, f"boot-of-{machine} pid:[1]")

    def _run_script(self, host, argv, stdin):
        script = argv[1]
        if script == load_host_script("reboot-reason.sh"):
            return Output(0, "new kernel" if host.name in {"db-1", "db-2", "px-1"} - {*self.rebooted} else "")
        if "boot_id" in script:
            return self._kernel(host.name)
        if "dpkg-query" in script:
            return Output(0, self.package_states.get(host.name, ""))
        if "sleep 1; reboot" in script:
            assert host.name != self.services.primary
            self.rebooted.append(host.name)
            self.after_reboot()
        return Output(0, "")

    def kbpg(self, line, code=0):
        actual = run_command_line(["-i", str(self.inventory), *line.split()])
        output = self.capsys.readouterr()
        assert actual == code, output.out + output.err
        return output.out

    def edit(self, old, new):
        self.inventory.write_text(self.inventory.read_text().replace(old, new))

    def findings(self, at=START):
        runtime = make_cluster_runtime(self.context, self.hosts, None)
        snapshot = SimpleNamespace(
            context=self.context,
            inventory=self.context.inventory,
            connected_hosts=self.hosts.values(),
            facts=runtime.refresh_facts(dict.fromkeys(self.hosts, (MAINTENANCE_STATE.fact(self.context),))),
            taken=at.timestamp(),
        )
        return [check.id for check in MAINTENANCE_CHECKS if list(check.examine(snapshot))]


@pytest.fixture
def cluster(tmp_path, monkeypatch, capsys, clock):
    return Cluster(tmp_path, monkeypatch, capsys, clock)


def raising(error):
    def fail():
        raise error

    return fail


def test_a_window_does_what_status_announced_and_does_it_once(cluster):
    assert "px-1: new kernel\n    impact on clients: clients of a" in cluster.kbpg("maintenance status")
    cluster.kbpg("maintenance run")
    assert cluster.rebooted == ["db-2", "db-1", "px-1"]
    assert cluster.services.primary == "db-2"
    cluster.rebooted.clear()
    assert json.loads(cluster.kbpg("maintenance run --json"))["ran"] is False
    assert not cluster.rebooted
    assert not cluster.findings(START + 170 * HOUR)
    assert cluster.findings(START + 172 * HOUR) == ["maintenance-missed"]


def test_outside_the_window_only_now_starts_work(cluster):
    cluster.now = START - HOUR
    assert "the next window starts Sun 2027-01-03 04:00 UTC" in cluster.kbpg("maintenance run")
    assert not cluster.rebooted
    cluster.kbpg("maintenance run --now")
    assert len(cluster.rebooted) == 3


def leave_file(name, /, **state):
    files = {f"/opt/keybuzz/kbpg/{name}": FakeFile(json.dumps(state).encode())}
    return lambda cluster: cluster.hosts["db-3"].files.update(files)


def leave_restore(to):
    return leave_file("restore.json", leaving="db-1", to=to, name="restored", stamp="20270101T000000Z")


OBSTACLES = {
    "too little time": lambda cluster: setattr(cluster, "now", START + 2.5 * HOUR),
    "a signal to stop": lambda _: signal.raise_signal(signal.SIGTERM),
    "haproxy.drain_timeout": lambda cluster: cluster.edit(
        SECTION, f"{SECTION}haproxy: {{drain_timeout: 7m}}\n"
    ),
    "do not match the inventory": lambda cluster: cluster.hosts["db-3"].files.pop(METRICS),
    "px-2 unreachable: timed out": lambda cluster: cluster.hosts.pop("px-2"),
    "taken the lock": lambda _: raising(LockTaken("another command has taken the lock"))(),
    "a restore": leave_restore(to="db-3"),
    "an import": leave_file("import.json"),
}


@pytest.mark.parametrize("reason", OBSTACLES)
def test_an_obstacle_stops_the_run_before_the_next_host(cluster, reason):
    cluster.between_hosts = lambda: OBSTACLES[reason](cluster)
    assert reason in cluster.kbpg("maintenance run", code=3)
    assert cluster.rebooted == ["db-2"]
    assert cluster.findings() == ["maintenance-skipped"]
    assert b'result{result="skipped"} 1' in cluster.hosts["db-1"].files[METRICS].content


def test_a_stop_before_the_host_has_returned_is_a_failure(cluster):
    cluster.after_reboot = lambda: OBSTACLES["a signal to stop"](cluster)
    assert "db-2 has not returned from its reboot" in cluster.kbpg("maintenance run", code=1)
    assert cluster.findings() == ["maintenance-failed"]


def test_a_degraded_cluster_is_not_locked_and_is_tried_again(cluster):
    cluster.services.health.off("db-3")
    cluster.hosts["db-1"].held = None
    assert "degraded" in cluster.kbpg("maintenance run", code=3)
    assert cluster.hosts["db-1"].held is None
    cluster.services.health = Scenario(INVENTORY)
    cluster.kbpg("maintenance run")
    assert len(cluster.rebooted) == 3
    assert not cluster.findings()


@pytest.mark.parametrize("error", [HostError("db-2", "did not boot"), KeyError("bug"), None])
def test_a_failure_or_an_unhealthy_result_ends_the_window(cluster, error):
    cluster.after_reboot = raising(error) if error else lambda: cluster.services.health.off("db-2")
    cluster.kbpg("maintenance run", code=1)
    cluster.kbpg("maintenance run", code=1)
    assert cluster.rebooted == ["db-2"]
    assert cluster.findings() == ["maintenance-failed"]


def test_an_interrupted_run_is_reported_unless_it_is_resumed(cluster):
    cluster.after_reboot = raising(KeyboardInterrupt())
    cluster.kbpg("maintenance run", code=130)
    assert not cluster.findings(START + 3.5 * HOUR)
    assert cluster.findings(START + 5 * HOUR) == ["maintenance-missed"]
    cluster.after_reboot = lambda: None
    cluster.kbpg("maintenance run")
    assert cluster.rebooted == ["db-2", "db-1", "px-1"]
    assert not cluster.findings(START + 5 * HOUR)


def test_a_timer_that_never_ran_is_reported_even_after_a_host_was_replaced(cluster):
    cluster.now = START + 4 * HOUR
    del cluster.hosts["px-2"].files[STATE]
    cluster.kbpg("apply-all")
    assert cluster.findings(cluster.now) == ["maintenance-missed"]
    assert json.loads(cluster.kbpg("maintenance status --json"))["missed"]
    cluster.kbpg("maintenance run --now")
    assert not cluster.findings(cluster.now)


def test_images_are_not_rolled_out_if_their_build_has_used_up_the_window(cluster, monkeypatch):
    answers = []

    def update_images(*_, may_start, **__):
        answers.append(may_start())
        cluster.now += 3 * HOUR
        answers.append(may_start())
        return ImageUpdate(Outcome.POSTPONED)

    monkeypatch.setattr(tasks.image_update, "update_images", update_images)
    cluster.edit("[reboots]", "[images]")
    cluster.kbpg("apply-all")
    assert "images: too little time" in cluster.kbpg("maintenance run", code=3)
    assert answers == [True, False]


def fail_image_updates(cluster, monkeypatch, outcome, unfinished=None):
    def update_images(_, records, **__):
        records.record_image_updates(ImageUpdates(unfinished=unfinished))
        return ImageUpdate(outcome, error=HostError("db-2", "the image is broken"))

    monkeypatch.setattr(tasks.image_update, "update_images", update_images)
    cluster.edit("[reboots]", "[images, reboots]")
    cluster.kbpg("apply-all")


@pytest.mark.parametrize(
    ("outcome", "unfinished", "reboots"),
    [(Outcome.FAILED, None, 3), (Outcome.ROLLED_BACK, None, 3), (Outcome.ROLLBACK_FAILED, "unattended-1", 0)],
)
def test_a_broken_image_blocks_host_updates_only_if_it_remains(
    cluster, monkeypatch, outcome, unfinished, reboots
):
    fail_image_updates(cluster, monkeypatch, outcome, unfinished)
    assert "the image is broken" in cluster.kbpg("maintenance run", code=1)
    assert len(cluster.rebooted) == reboots
    assert cluster.findings() == ["maintenance-failed"]


def test_a_skipped_task_does_not_hide_an_earlier_failure(cluster, monkeypatch):
    fail_image_updates(cluster, monkeypatch, Outcome.ROLLED_BACK)
    cluster.after_reboot = lambda: OBSTACLES["too little time"](cluster)
    output = cluster.kbpg("maintenance run", code=1)
    assert "the image is broken" in output
    assert "reboots: too little time" in output


def test_the_controllers_own_host_is_not_rebooted(cluster):
    cluster.controller = "db-2"
    assert "kbpg reboot --host db-2" in cluster.kbpg("maintenance run", code=3)
    assert cluster.rebooted == ["db-1", "px-1"]


def test_removing_the_section_removes_the_state_and_the_metrics(cluster):
    cluster.edit(SECTION, "")
    cluster.kbpg("apply-all")
    assert not any({STATE, METRICS} & host.files.keys() for host in cluster.hosts.values())
    cluster.kbpg("maintenance run", code=2)


def test_an_interrupted_image_update_does_not_let_the_next_one_ignore_drift(cluster, monkeypatch):
    def interrupted(_, records, **__):
        records.record_image_updates(ImageUpdates(unfinished="unattended-1"))
        raise KeyboardInterrupt

    def resumed(*_, may_start, **__):
        may_start()
        return ImageUpdate(Outcome.POSTPONED)

    cluster.edit("[reboots]", "[images]")
    cluster.kbpg("apply-all")
    monkeypatch.setattr(tasks.image_update, "update_images", interrupted)
    cluster.kbpg("maintenance run", code=130)
    monkeypatch.setattr(tasks.image_update, "update_images", resumed)
    monkeypatch.setattr(s11_maintenance.RecordedWindow, "have", lambda *_: {"window": "edited"})
    assert "do not match the inventory" in cluster.kbpg("maintenance run", code=3)


def test_a_restore_that_finished_while_a_host_was_down_is_no_obstacle(cluster):
    leave_restore(to="db-2")(cluster)
    cluster.kbpg("maintenance run")
    assert len(cluster.rebooted) == 3


def test_an_interrupted_image_update_is_rolled_back_before_any_health_check(cluster, monkeypatch):
    cluster.edit("[reboots]", "[certificates, images]")
    cluster.kbpg("apply-all")
    cluster.services.health.off("db-3")
    update = tasks.image_update
    monkeypatch.setattr(update, "needs_rollback", lambda *_: True)
    monkeypatch.setattr(
        update, "roll_back_interrupted", lambda *_: setattr(cluster.services, "health", Scenario(INVENTORY))
    )
    monkeypatch.setattr(update, "update_images", lambda *_, **__: ImageUpdate(Outcome.UP_TO_DATE))
    assert "rolled back an interrupted image update" in cluster.kbpg("maintenance run")


def test_an_unfinished_package_fails_every_run_until_it_is_repaired(cluster, monkeypatch):
    cluster.edit("[reboots]", "[packages, reboots]")
    cluster.kbpg("apply-all")
    cluster.package_states = {"db-2": "half-configured grub-pc\n"}
    for each in cluster.hosts.values():
        each.programs["env"] = lambda *_: Output(0, "")
    for command, code in (("run", 1), ("run --now", 1), ("status", 0)):
        assert "db-2: the setup of grub-pc has not finished" in cluster.kbpg(f"maintenance {command}", code)
    assert cluster.findings() == ["maintenance-failed"]
    assert not cluster.rebooted
    cluster.package_states.clear()
    cluster.kbpg("maintenance run --now")
    assert not cluster.findings()


def hold_transaction(cluster, clock):
    cluster.services.sessions = lambda: [session_row(600 + clock.now)]


def end_transaction(cluster):
    cluster.services.sessions = tuple


def test_a_window_waits_for_a_long_transaction_without_the_lock(cluster, clock):
    def commit():
        assert not cluster.rebooted
        assert not cluster.hosts["db-1"].held.alive
        end_transaction(cluster)

    hold_transaction(cluster, clock)
    clock.after(70, commit)
    cluster.kbpg("maintenance run")
    assert cluster.rebooted == ["db-2", "db-1", "px-1"]
    assert not cluster.findings()


def test_a_transaction_that_outlasts_the_window_is_reported_as_the_cause(cluster, clock):
    hold_transaction(cluster, clock)
    clock.after(70, lambda: OBSTACLES["too little time"](cluster))
    record = json.loads(cluster.kbpg("maintenance run --json", code=3))["run"]
    reason = " ".join(record["reason"])
    assert record["result"] == "skipped"
    assert "db-1: pid 71 " in reason
    assert "maintenance run --now --cut-transactions; maintenance.cut_transactions does that" in reason
    assert "too little time" not in reason
    assert not cluster.rebooted
    assert cluster.findings() == ["maintenance-skipped"]


def test_a_run_without_a_window_does_not_try_again(cluster, clock):
    hold_transaction(cluster, clock)
    clock.after(70, lambda: end_transaction(cluster))
    cluster.now = START - HOUR
    assert "db-1: pid 71 " in cluster.kbpg("maintenance run --now", code=3)
    assert not cluster.rebooted


@pytest.mark.parametrize("is_first_window", [True, False], ids=["new window", "only this key is new"])
def test_a_window_cuts_transactions_if_the_inventory_says_so(cluster, clock, monkeypatch, is_first_window):
    terminated = []

    def terminate(runtime, sessions):
        terminated.extend(each.row.pid for each in sessions)
        end_transaction(cluster)

    monkeypatch.setattr("kbpg.cluster.session_rule.terminate_transactions", terminate)
    cluster.edit("[reboots]", "[reboots], cut_transactions: true")
    if is_first_window:
        for host in cluster.hosts.values():
            del host.files[STATE]
    cluster.kbpg("apply-all")
    hold_transaction(cluster, clock)
    monkeypatch.setattr(window_run.WindowRun, "await_short_transactions", lambda *_: False)
    cluster.kbpg("maintenance run")
    assert (terminated, cluster.rebooted) == ([71], ["db-2", "db-1", "px-1"])


def test_a_postponed_image_update_is_tried_again_and_is_no_failure(cluster, monkeypatch):
    refusal = LongTransactions("a transaction did not finish", detail=[], command="kbpg")
    results = [ImageUpdate(Outcome.POSTPONED, error=refusal), ImageUpdate(Outcome.UP_TO_DATE)]
    monkeypatch.setattr(tasks.image_update, "update_images", lambda *_, **__: results.pop(0))
    cluster.edit("[reboots]", "[images]")
    cluster.kbpg("apply-all")
    cluster.kbpg("maintenance run")
    assert not results
    assert not cluster.findings()
