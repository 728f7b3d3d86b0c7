"""If writes fail while a run changes the cluster, the run stops and rolls back its last change."""

import base64
import re
import threading
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from tests.fakes.clock import Clock
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import CountingHost, Value, context, hosts, path, put, run, stage, step

from kbpg.common.errors import ConnectionLost, WriteOutage
from kbpg.engine import canary
from kbpg.engine import run as run_module
from kbpg.engine.canary import Route, WriteCanary
from kbpg.engine.compare import Report
from kbpg.engine.model import (
    CLUSTER,
    CONTROLLER,
    Change,
    Impact,
    ParallelRollout,
    Runtime,
    Stage,
    Status,
    Undo,
)
from kbpg.engine.transport.host import Output

LONGEST_GAP = 0.3


class Kept(Value):
    """A small file that can be rolled back. With a `marker`, a service loads it when `loads` is fixed."""

    def __init__(self, name: str, *, marker: str | None = None, loads: bool = False, **more: object) -> None:
        super().__init__(name, **more)  # type: ignore[arg-type]
        self.writes, self.marker, self.loads = (path(name),), marker and path(marker), loads
        self.loaded_again: list[str] = []

    def prepare_undo(self, runtime: Runtime, change: Change) -> Undo | None:
        return (lambda runtime: self.loaded_again.append(runtime.place)) if self.loads else None


@dataclass
class Cluster:
    """Five hosts. Writes succeed unless a host has new content in the small file named `broken_by`."""

    hosts: dict[str, CountingHost] = field(default_factory=hosts)
    broken_by: str = "bad"
    tries: int = 0

    def serves(self) -> bool:
        self.tries += 1
        files = [host.files.get(path(self.broken_by)) for host in self.hosts.values()]
        return not any(file and file.content == b"new" for file in files)

    def apply(self, *stages: Stage) -> Report:
        return run(self.hosts).apply([step(*stages)])

    def has(self, host: str, name: str) -> str | None:
        found = self.hosts[host].files.get(path(name))
        return found.content.decode() if found else None


def shell(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
    """Answer the script that saves files for a rollback."""
    lines = []
    for name in argv[3:]:
        found = host.files.get(name)
        lines += (
            [f"{found.owner} {found.mode:o}", base64.b64encode(found.content).decode()]
            if found
            else ["none", ""]
        )
    return Output(0, "".join(f"{line}\n" for line in lines))


@pytest.fixture
def cluster(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    found = Cluster()
    for host in found.hosts.values():
        host.programs["sh"] = shell

    def write(way: Route) -> bool:
        if served := found.serves():
            way.record_commit(clock.now, clock.now)
        return served

    class Event(threading.Event):
        def wait(self, timeout: Any = None) -> bool:
            clock.block(timeout)
            return self.is_set()

    # The writers run in step with the clock
    monkeypatch.setattr(canary, "run_in_background", clock.run_in_background)
    monkeypatch.setattr(canary, "threading", SimpleNamespace(Event=Event, Lock=threading.Lock))
    monkeypatch.setattr(Route, "try_test_write", write)
    monkeypatch.setattr(canary, "MAX_WRITE_GAP", LONGEST_GAP)
    monkeypatch.setattr(canary, "WRITE_INTERVAL", 0.05)
    monkeypatch.setattr(canary.WriteCanary, "_haproxy_detection_seconds", 0.05)
    monkeypatch.setattr(run_module, "WRITE_RECOVERY_TIMEOUT", 2.0)
    return found


def only_failure(report: Report) -> WriteOutage:
    (failed,) = report.outcomes_with_status(Status.FAILED)
    assert (failed.place, failed.resource) == (CLUSTER, "writes")
    assert isinstance(failed.error, WriteOutage)
    return failed.error


def waits(runtime: Runtime) -> None:
    """Poll for ten seconds, like a fix that waits for something."""
    for _ in runtime.poll(10):
        runtime.refresh_facts({})


def test_change_that_breaks_writes_is_rolled_back_and_the_run_stops(clock: Clock, cluster: Cluster) -> None:
    put(cluster.hosts["db-1"], early="old", bad="old")
    slow = Value("slow", fix=lambda runtime, change: waits(runtime))
    report = cluster.apply(
        stage(("db-1", Kept("bad"))), stage(("db-2", slow)), stage(("db-3", Value("later")))
    )
    error = only_failure(report)
    assert clock.now < 5, "the ten-second wait was not interrupted"
    assert "rolled back: db-1 · value:bad" in error.detail
    assert any(re.fullmatch(r"writes resumed [\d.]+ s after the rollback", line) for line in error.detail)
    assert "fix the inventory" in error.hint
    assert cluster.has("db-1", "bad") == "old"
    assert cluster.has("db-3", "later") is None
    assert {o.resource: o.status for o in report.outcomes if o.place != CLUSTER} == {
        "value:bad": Status.NOT_ATTEMPTED,
        "value:slow": Status.NOT_ATTEMPTED,
        "value:later": Status.NOT_ATTEMPTED,
    }


def test_later_quick_changes_do_not_hide_an_outage(clock: Clock, cluster: Cluster) -> None:
    def slow(runtime: Runtime, change: Change) -> None:
        clock.sleep(LONGEST_GAP / 5)
        put(cluster.hosts["db-2"], **{names[len(done)]: "new"})
        done.append(runtime.place)

    done: list[str] = []
    names = [f"v{number}" for number in range(30)]
    later = [Value(name, fix=slow) for name in names]
    only_failure(cluster.apply(stage(("db-1", Kept("bad"))), *(stage(("db-2", each)) for each in later)))
    assert 0 < len(done) < 15


def test_writes_are_verified_after_the_last_change(cluster: Cluster) -> None:
    """No later change leaves time for the failure to be noticed."""
    error = only_failure(cluster.apply(stage(("db-1", Kept("bad")))))
    assert "rolled back: db-1 · value:bad" in error.detail
    assert cluster.has("db-1", "bad") is None


def test_earlier_harmless_changes_are_kept(clock: Clock, cluster: Cluster) -> None:
    pause = Value(
        "pause", fix=lambda runtime, change: (clock.sleep(0.3), put(cluster.hosts["db-1"], pause="new"))[0]
    )
    report = cluster.apply(
        stage(("db-1", Kept("good"))), stage(("db-1", pause)), stage(("db-2", Kept("bad")))
    )
    only_failure(report)
    assert cluster.has("db-1", "good") == "new"
    assert cluster.has("db-2", "bad") is None
    assert {o.resource for o in report.outcomes_with_status(Status.CHANGED)} == {"value:good", "value:pause"}


def test_reloaded_files_are_restored_and_reloaded_again(clock: Clock, cluster: Cluster) -> None:
    """The files were written much earlier; it is the reload that breaks writes."""
    put(cluster.hosts["db-1"], file="old", marker="was loaded")
    file = Kept("file", marker="marker")
    pause = Value(
        "pause", fix=lambda runtime, change: (clock.sleep(0.3), put(cluster.hosts["db-1"], pause="new"))[0]
    )
    reload = Kept("bad", marker="marker", loads=True)
    report = cluster.apply(stage(("db-1", file)), stage(("db-1", pause)), stage(("db-1", reload)))
    only_failure(report)
    assert reload.loaded_again == ["db-1"]
    assert [cluster.has("db-1", name) for name in ("file", "marker", "bad")] == ["old", "was loaded", None]


def test_a_service_whose_rollback_fails_is_no_longer_marked_as_loaded(cluster: Cluster) -> None:
    put(cluster.hosts["db-1"], marker="was loaded")
    reload = Kept("bad", marker="marker", loads=True)
    reload.prepare_undo = lambda runtime, change: Mock(side_effect=OSError("reload failed"))
    error = only_failure(cluster.apply(stage(("db-1", reload))))
    assert any(re.fullmatch("not rolled back: .*reload failed", line) for line in error.detail)
    assert cluster.has("db-1", "marker") is None


def test_a_host_that_is_lost_during_a_rollback_does_not_hide_its_result(cluster: Cluster) -> None:
    lost = ConnectionLost("db-1", "the SSH connection was lost")

    def lose_host(runtime: Runtime) -> None:
        cluster.hosts["db-1"].run = Mock(side_effect=lost)
        raise lost

    reload = Kept("bad", marker="marker", loads=True)
    reload.prepare_undo = lambda runtime, change: lose_host
    error = only_failure(cluster.apply(stage(("db-1", reload), ("db-2", Kept("bad")))))
    assert f"not rolled back: db-1 · value:bad: {lost.message}" in error.detail
    assert "rolled back: db-2 · value:bad" in error.detail


class Started(Value):
    """A service that is restarted and so has read its files. This cannot be rolled back."""

    marker, loads = path("marker"), True


def test_files_of_a_restarted_service_are_kept_once_writes_succeeded(clock: Clock, cluster: Cluster) -> None:
    pause = Value(
        "pause", fix=lambda runtime, change: (clock.sleep(0.3), put(cluster.hosts["db-1"], pause="new"))[0]
    )
    file = Kept("file", marker="marker")
    first = stage(("db-1", file), ("db-1", Started("started")))
    error = only_failure(cluster.apply(first, stage(("db-1", pause)), stage(("db-2", Kept("bad")))))
    assert cluster.has("db-1", "file") == "new"
    assert "rolled back: db-2 · value:bad" in error.detail
    assert not [line for line in error.detail if "value:file" in line or "value:started" in line]


def test_irreversible_change_is_reported(cluster: Cluster) -> None:
    error = only_failure(cluster.apply(stage(("db-1", Value("bad")))))
    assert "not rolled back: db-1 · value:bad: this change cannot be undone" in error.detail
    assert [line for line in error.detail if line.startswith("writes through px-1:6432 still fail")]
    assert error.hint == "kbpg diagnose"


def test_a_stall_that_ends_without_a_rollback_is_not_blamed_on_the_inventory(clock, cluster):
    def stall(runtime, change):
        put(cluster.hosts["db-1"], bad="new")
        try:
            waits(runtime)
        finally:
            put(cluster.hosts["db-1"], bad="old")

    error = only_failure(cluster.apply(stage(("db-2", Value("slow", fix=stall)))))
    assert error.detail[-1] == "writes resumed, although nothing was rolled back"
    assert "inventory" not in error.hint


def test_cluster_that_already_rejects_writes_can_be_changed(cluster: Cluster) -> None:
    put(cluster.hosts["db-1"], bad="new")
    report = cluster.apply(stage(("db-1", Value("a"))), stage(("db-2", Value("b"))))
    assert {o.status for o in report.outcomes} == {Status.CHANGED}


def test_no_test_writes_without_host_changes(cluster: Cluster) -> None:
    put(cluster.hosts["db-1"], a="new")
    report = cluster.apply(stage(("db-1", Value("a"))), stage((CONTROLLER, Value("b", fix=lambda *_: None))))
    assert report.outcomes[0].status is Status.OK
    assert cluster.tries == 0


class Waits(ParallelRollout):
    """A rollout that interrupts writes for as long as a switchover may."""

    def __init__(self, cluster: Cluster, clock: Clock) -> None:
        self._cluster, self._clock = cluster, clock

    def before_change(self, runtime: Runtime, impact: Impact) -> None:
        put(self._cluster.hosts["db-1"], bad="new")
        ends = self._clock.now + 3 * LONGEST_GAP
        while self._clock.now < ends:
            runtime.refresh_facts({})
            self._clock.sleep(0.01)
        put(self._cluster.hosts["db-1"], bad="old")


@pytest.mark.parametrize(("impact", "failed"), [(Impact.SWITCHOVER, False), (Impact.RELOAD, True)])
def test_expected_downtime_is_tolerated(clock: Clock, cluster: Cluster, impact: Impact, failed: bool) -> None:
    report = cluster.apply(replace(stage(("db-2", Value("a", impact=impact))), rollout=Waits(cluster, clock)))
    assert report.has_failures is failed
    put(cluster.hosts["db-1"], bad="old")


@pytest.mark.parametrize(("seconds", "resumes"), [(1, True), (14, True), (14, False)])
def test_a_slow_switchover_is_reported_and_only_one_without_writes_fails(clock, cluster, seconds, resumes):
    found = WriteCanary(context(), cluster.hosts)
    found.start()
    reports = []
    with (
        nullcontext() if resumes else pytest.raises(WriteOutage),
        found.allow_expected_downtime({"db-2": Impact.SWITCHOVER}),
        found.await_switchover(reports.append),
    ):
        put(cluster.hosts["db-1"], bad="new")
        clock.sleep(seconds)
        found.raise_on_write_outage()
        put(cluster.hosts["db-1"], bad="old" if resumes else "new")
    found.stop()
    assert ["writes waited for 14 s" in line for line in reports] == [True] * (resumes and seconds == 14)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("adopting", "seconds", "fails"), [(True, 29, False), (True, 40, True), (False, 29, True)]
)
def test_an_adoption_tolerates_the_existing_pgbouncers_timeouts(clock, cluster, adopting, seconds, fails):
    found = WriteCanary(context(), cluster.hosts, adopting=adopting)
    found.start()
    put(cluster.hosts["db-1"], bad="new")
    clock.sleep(seconds)
    with pytest.raises(WriteOutage) if fails else nullcontext():
        found.raise_on_write_outage()
    found.stop()


def test_restart_waits_until_writes_are_verified(cluster: Cluster) -> None:
    restart = Value("a", impact=Impact.RESTART)
    report = cluster.apply(stage(("db-1", Kept("bad"))), stage(("db-2", restart)))
    only_failure(report)
    assert restart.places == []


def test_proxy_with_a_closed_port_is_not_monitored(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """This happens while the primary port is being changed: nothing listens on the new one yet."""
    write = Route.try_test_write
    monkeypatch.setattr(Route, "try_test_write", lambda way: way.name != "px-1:5432" and write(way))
    found = WriteCanary(context(), cluster.hosts)
    found.start()
    found.stop()
    assert {way.name for way in found.ways} == {"px-2:5432", "px-2:6432"}


@pytest.mark.parametrize(
    ("error", "users"),
    [("password authentication failed", {"kb_admin"}), ("too many connections", {"kb_admin", "kb_app"})],
)
def test_password_that_only_pgbouncer_accepts_is_not_monitored(cluster, monkeypatch, error, users):
    def write(way):
        way.seen = error if way.login.user == "kb_app" and not way.pooled else ""
        return not way.seen

    monkeypatch.setattr(Route, "try_test_write", write)
    found = WriteCanary(context(), cluster.hosts)
    found.start()
    found.stop()
    assert {way.login.user for way in found.ways} == users


def test_recovered_cluster_is_monitored_without_the_superusers_pool(cluster, monkeypatch):
    """PgBouncer still admits the superuser until this run has reloaded it."""
    for module in ("canary", "context"):
        monkeypatch.setattr(f"kbpg.engine.{module}.is_verifier", lambda _: True)
    found = WriteCanary(context("pgbouncer: {superuser_access: false}\n"), cluster.hosts)
    found.start()
    found.stop()
    logins = {(way.login.user, way.login.port) for way in found.ways}
    assert logins == {("pgbouncer_auth", 6432), ("kb_admin", 5432)}
