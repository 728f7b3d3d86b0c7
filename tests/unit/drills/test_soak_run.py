"""`kbpg drill soak` against a simulated cluster, with and without the defects that it has to find."""

import json
import threading
import time
from collections import Counter
from contextlib import nullcontext
from dataclasses import replace
from datetime import datetime
from functools import partial
from itertools import pairwise
from math import inf
from types import SimpleNamespace
from unittest.mock import Mock

import psycopg
import pytest
from tests.fakes.small_cluster import HOSTS, context
from tests.unit.cli.test_json_document import tables

from kbpg.__main__ import run_command_line
from kbpg.capabilities.backup.drills.hooks import HOOKS as BACKUP_HOOKS
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.common.errors import KbpgError, NotConverged, Refused
from kbpg.common.wait import Poll
from kbpg.credentials.model import generate_password
from kbpg.drills import undo
from kbpg.drills.soak import overlaps
from kbpg.drills.soak.checks import recovery_window_problems
from kbpg.drills.soak.events import OVERLAP_EVENTS, all_events
from kbpg.drills.soak.inventory_changes import COPY_NAME
from kbpg.drills.soak.ledger import format_timestamp
from kbpg.drills.workload import INSERT_SQL
from kbpg.drills.workloads.catalogue import Selection
from kbpg.drills.workloads.mixed import Mix
from kbpg.drills.workloads.outcomes import Outcome, Tally
from kbpg.drills.workloads.runner import Result
from kbpg.engine.transport.reconnecting import ReconnectingHosts
from kbpg.inventory.load import load

BACKUP = "backup: {repositories: [{type: host}]}\n"


class Session:
    """A client's connection. It breaks when the cluster cuts its port."""

    closed = broken = False

    def __init__(self, cluster, port):
        self.cluster, self.port, self.pending = cluster, port, None
        self.cuts, self.timeline = cluster.cuts[port], cluster.timeline

    def __enter__(self):
        return self

    def __exit__(self, *error):
        pass

    def add_notice_handler(self, handler):
        pass

    def close(self):
        pass

    def notifies(self, timeout, stop_after=None):
        time.sleep(0 if stop_after else timeout)
        return ["notification"]

    def execute(self, statement, row=None):
        cluster = self.cluster
        with cluster.lock:
            is_stale = self.pending is not None and self.timeline != cluster.timeline
            if is_stale or self.cuts != cluster.cuts[self.port]:
                raise psycopg.OperationalError("cut")
            answer = time.time(), cluster.timeline
            if statement == "begin":
                self.pending, self.timeline = [], cluster.timeline
            elif statement == "commit":
                cluster.commit(answer[0], self.pending, is_job=True)
                self.pending = None
            elif statement == INSERT_SQL and self.pending is None:
                cluster.commit(answer[0], [row])
            elif statement == INSERT_SQL:
                self.pending.append(row)
        return SimpleNamespace(fetchone=lambda: answer)


class Cluster:
    """The table and its history, kbpg's commands, and the hosts."""

    def __init__(self):
        self.context, self.lock, self.defect = context(BACKUP), threading.Lock(), ""
        self.rows, self.kept, self.copy, self.history, self.timeline = (), None, (), [], 1
        self.outage, self.gaps, self.off, self.dropped = False, [], set(), False
        self.applied, self.volume = [], "/"
        self.cuts, self.committed = Counter(), 0
        self.primary, self.stopped, self.frozen, self.behind = "db-1", set(), set(), {}
        self.log = []

    def promote_lagging_replica(self):
        """A correct cluster gives it the missing rows first. The caller holds the lock."""
        ((self.primary, rows),) = self.behind.items()
        self.timeline += -1 if self.defect == "split" else 1
        self.cuts.update([5432, 5433, 6432])
        if self.defect == "lagging":
            self.rows = rows

    def query(self, drill_cluster, statement):
        if statement == overlaps._STANDBYS:
            replicas = sorted({*self.context.db_names} - {self.primary, *self.stopped})
            return [(name, 40000, self.timeline) for name in replicas]
        return [("segment",)]

    def commit(self, at, rows, is_job=False):
        self.committed += len(rows)
        if not (is_job and self.defect == "job"):
            self.rows += tuple(rows)
        self.history.append((at, self.rows))

    def rows_at(self, text):
        target = inf if text == "latest" else datetime.fromisoformat(text).timestamp()
        return next(rows for at, rows in reversed(self.history) if at <= target)

    def kbpg(self, *words):
        with self.lock:
            match words:
                case ("backup", "list"):
                    return listing([(0, None)], self.gaps)
                case ("--inventory", path, "apply-all"):
                    inventory = load(path)
                    self.applied.append((inventory.consensus, len(inventory.db)))
                case ("--inventory", _, "maintenance", *_):
                    return {"run": {"changes": [f"{name}: rebooted" for name in self.context.db_names]}}
                case ("move-data", "--to", volume) if self.defect != "unmoved":
                    self.volume = volume
                case ("status",):
                    outcome = "failed" if self.defect == "promise" else "ok"
                    return {"promises": {"failover": {"outcome": outcome, "detail": "wrong password"}}}
                case ("apply-all",):
                    self.applied.append("original")
                case ("restore", "discard"):
                    self.kept = None
                case ("restore", "undo"):
                    self.rows, self.kept = self.rows if self.defect == "undo" else self.kept, self.rows
                    self.timeline += 1
                case ("restore", "--to", target):
                    self.rows, self.kept = self.rows_at(target), self.rows
                    self.timeline += 1
                case ("restore", "--to", target, *_):
                    self.copy = self.rows_at(target)[: -1 if self.defect == "short" else None]
                case ("credentials", "rotate", *_):
                    credentials = replace(self.context.credentials, app_password=generate_password())
                    self.context = replace(self.context, credentials=credentials)
                case ("switchover", "--to", _) if self.behind and self.defect != "cautious":
                    self.promote_lagging_replica()
                case ("switchover", "--to", _) | ("restart", *_):
                    kind = KbpgError if self.defect == "crash" else Refused
                    raise kind("exited with code 1", detail=["error: it is behind"])
                case ("switchover" | "reinit", *_) if self.outage or self.defect == "refusal":
                    raise Refused("exited with code 1", detail=["error: not now"])
                case ("switchover",):
                    self.cuts.update([5432, 5433, *[6432] * (self.defect == "pooled")])
                case ("credentials", "renew-tls") if self.defect == "session":
                    self.cuts.update([5432])
        return {"leader": "db-1", "backup": "label", "schema": "restored"}

    def prove(self, sites, names):
        (runtime,) = sites
        assert runtime.context.credentials == self.context.credentials
        assert runtime.context.credentials.previous.app_password != self.context.credentials.app_password
        if self.defect == "password":
            raise NotConverged("", detail=["the old password is still accepted"])

    def run_jobs(self, drill_cluster, jobs, routes, seconds):
        tally = Tally("idle", "direct")
        tally.add(Outcome.DISCONNECTION if self.defect == "disconnection" else Outcome.COMPLETED, 0, 1, "EOF")
        return Result([tally], [])

    def power_off(self, context, controller, *names):
        self.off.update(names)
        self.frozen.difference_update(names)
        if self.behind and self.defect == "interrupt-overlap":
            raise KeyboardInterrupt
        if self.behind and self.defect != "cautious":
            with self.lock:
                self.promote_lagging_replica()
        self.cuts.update([5432, 5433, 6432])
        if self.defect == "interrupt" and self.outage:
            raise KeyboardInterrupt
        if self.defect == "gap" and self.outage:
            self.gaps = [{"first": "A", "last": "B"}]


class Host:
    """It accepts a fault only if drill.json already says how to undo it."""

    def __init__(self, cluster, name):
        self.cluster, self.name = cluster, name

    def begin(self, faults, kind):
        recorded = undo.read_state_file(self.cluster.context.inventory.directory / ".kbpg", CAPABILITIES)
        assert undo.UndoStep(kind, self.name) in recorded.undo
        self.cluster.log.append(kind)
        faults.add(self.name)

    def start_background(self, argv, shown, **more):
        if shown == "stop patroni":
            self.begin(self.cluster.stopped, undo.UndoKind.START)
        else:
            self.cluster.outage = True
        return Mock()

    def run(self, argv, check=True):
        cluster = self.cluster
        assert self.name not in cluster.off
        match argv:
            case ["docker", "start", "pgbackrest"]:
                cluster.outage = False
            case ["docker", "start", *_]:
                cluster.stopped.discard(self.name)
            case [*_, "checkpointer", _]:
                self.begin(cluster.frozen, undo.UndoKind.STALL)
            case [*_, "resume"]:
                cluster.frozen.discard(self.name)
            case [*_, last] if last.endswith("--dport 5432 --sport 40000"):
                self.begin(set(), undo.UndoKind.REJOIN)
                cluster.behind[self.name] = cluster.rows
            case [*_, "KBPG-DRILL"]:
                cluster.behind.pop(self.name, None)
        return Mock(stdout=f"{cluster.volume}/kbpg-data-1\n")

    def close(self):
        pass


def listing(window, gaps=()):
    ranges = [
        {"from": format_timestamp(since), "to": until and format_timestamp(until)} for since, until in window
    ]
    return {"earliest": None, "window": ranges, "gaps": gaps}


@pytest.fixture
def cluster(monkeypatch, tmp_path):
    fake = Cluster()
    monkeypatch.chdir(tmp_path)
    (tmp_path / "inventory.yaml").write_text(f"cluster: {{name: kb, protect: false}}\n{BACKUP}{HOSTS}")
    fake.context = replace(fake.context, inventory=load(tmp_path / "inventory.yaml"))
    for name, value in {
        "cli.trying.soak.open_session_with_spinner": lambda *_: nullcontext(Mock(context=fake.context)),
        "cli.trying.soak.reconnecting_host_links": lambda *_: ReconnectingHosts(partial(Host, fake), {}),
        "cli.trying.soak.read_context": lambda *_, **__: (fake.context, None),
        "cli.trying.soak.Commands": lambda *_: fake.kbpg,
        "drills.host_faults.is_lab_inventory": lambda _: True,
        "drills.host_faults.power_control_commands": lambda *_, **__: (["true"], ["true"]),
        "drills.host_faults.power_off_hosts": fake.power_off,
        "drills.host_faults.power_on_hosts": lambda _, __, *names: fake.off.difference_update(names),
        "drills.observer.find_primary": lambda _: fake.primary,
        "drills.stalls.await_failover": Mock(),
        "drills.undo._drop_drill_database": lambda *_: setattr(fake, "dropped", True),
        "capabilities.backup.drills.hooks.HOOKS": replace(BACKUP_HOOKS, before_soak=lambda cluster: None),
        "drills.soak.runner.recreate_drill_database": Mock(),
        "drills.soak.runner.recreate_drill_table": Mock(),
        "drills.soak.cluster.refuse_user_data": Mock(),
        "drills.soak.cluster.health_problem": lambda _: "",
        "drills.soak.cluster.query": fake.query,
        "drills.soak.overlaps.time": SimpleNamespace(sleep=lambda seconds: time.sleep(seconds / 1000)),
        "drills.soak.overlaps.Poll": lambda seconds, _: Poll(seconds / 100, 0.005),
        "drills.soak.cluster.read_rows": lambda _, schema="": fake.copy if schema else fake.rows,
        "drills.soak.workloads.cluster": Mock(connection_limit_problem=lambda _: ""),
        "drills.soak.workloads.select_jobs": lambda *_: Selection([]),
        "drills.soak.workloads.run_jobs": fake.run_jobs,
        "drills.soak.state.Mix": lambda: Mix(workers=2, hold=(0.01, 0.03), idle=0.01),
        "drills.workloads.mixed.connect_through_proxies": lambda _, port, *__: Session(fake, port),
        "drills.workloads.mixed.find_client_programs": lambda *_: None,
        "drills.workloads.mixed.PAUSE": 0.005,
        "drills.workloads.mixed.POLL_INTERVAL": 0.005,
        "drills.soak.checks.UPLOAD_TIMEOUT": 0,
        "drills.soak.cluster.RECOVERY_TIMEOUT": 0,
        "operations.password_verification.verify_passwords": fake.prove,
    }.items():
        monkeypatch.setattr(f"kbpg.{name}", value)
    return fake


def soak(*words):
    return run_command_line(["drill", "soak", "--seed", "1", *words])


@pytest.mark.external
def test_a_correct_cluster_passes_and_is_cleaned_up(cluster, capsys, tmp_path):
    assert soak("--seed", "5", "--events", "70", "--restores", "30", "--json") == 0
    output = capsys.readouterr()
    result = json.loads(output.out)
    assert "skipping the clients' dump: pg_dump 16 is neither" in output.err
    cuts = {each["name"]: each["sessions_cut"] for each in result["events"] if each["sessions_cut"]}
    assert (cuts["switchover"]["direct writer"], cuts["switchover"]["listener"]) == (2, 1)
    assert [set(result), set(result["events"][0])] == tables("kbpg drill soak --json")
    assert (len(result["events"]), len(result["restores"])) == (70, 30)
    assert result["restores"][0]["detail"] == f"latest: {len(cluster.rows)} rows"
    assert result["acknowledged"] == cluster.committed
    changes = {pair for pair in pairwise(cluster.applied) if pair[0] != "original"}
    assert changes == {(("etcd", 3), "original"), (("raft", 1), "original"), (("raft", 3), "original")}
    assert not (tmp_path / COPY_NAME).exists()
    moves = [each["detail"] for each in result["events"] if each["name"] == "move-data"]
    assert moves == ["to /var/lib/docker", "to /"]
    refusals = {(each["detail"], each["degraded"]) for each in result["events"] if each["outcome"] != "ok"}
    assert refusals == {("error: not now", "the repository is down")}
    assert (cluster.dropped, cluster.kept, undo.read_state_file(tmp_path / ".kbpg", CAPABILITIES)) == (
        True,
        None,
        None,
    )


@pytest.mark.external
def test_accepting_outdated_files_fails_the_test(cluster, capsys, tmp_path):
    (tmp_path / "inventory.yaml").write_text(f"cluster: {{name: kb}}\n{BACKUP}{HOSTS}")
    assert soak("--events", str(sum(event.count for event in all_events(CAPABILITIES)))) == 1
    assert "accepted outdated files" in capsys.readouterr().err


@pytest.mark.external
@pytest.mark.parametrize(
    ("defect", "message"),
    [
        ("short", "lost rows: 1,"),
        ("undo", "extra rows"),
        ("job", "lost rows"),
        ("pooled", "unannounced errors during switchover\n  request on"),
        ("session", "unannounced errors during certificate-rotation\n  direct writer on"),
        ("promise", "failover: wrong password"),
        ("unmoved", "is not on /var/lib/docker"),
        ("gap", "lacks WAL segments A to B"),
        ("password", "the old password is still accepted"),
        ("disconnection", "idle (direct): disconnection (1 of 1 runs): EOF"),
        ("refusal", "exited with code 1\n  error: not now"),
    ],
)
def test_a_defect_fails_the_test_and_keeps_the_data(cluster, capsys, tmp_path, defect, message):
    cluster.defect = defect
    assert soak("--events", str(sum(event.count for event in all_events(CAPABILITIES)))) == 1
    output = capsys.readouterr()
    assert output.out.startswith("seed 1 failed")
    assert message in output.err
    assert (cluster.dropped, cluster.outage, undo.read_state_file(tmp_path / ".kbpg", CAPABILITIES)) == (
        False,
        False,
        None,
    )


@pytest.mark.external
def test_ctrl_c_ends_all_faults(cluster, tmp_path):
    cluster.defect = "interrupt"
    assert soak("--events", str(sum(event.count for event in all_events(CAPABILITIES)))) == 130
    assert (cluster.off, cluster.outage) == (set(), False)
    assert undo.read_state_file(tmp_path / ".kbpg", CAPABILITIES).undo == (
        undo.UndoStep(undo.UndoKind.DATABASE),
    )


def active_faults(cluster):
    return {*cluster.off, *cluster.stopped, *cluster.frozen, *cluster.behind}


@pytest.mark.external
def test_overlapping_faults_run_alone_without_backups_and_are_all_undone(cluster, capsys, tmp_path):
    (tmp_path / "inventory.yaml").write_text(f"cluster: {{name: kb}}\n{HOSTS}")
    cluster.context = replace(cluster.context, inventory=load(tmp_path / "inventory.yaml"))
    assert soak("overlap", "--events", "8", "--json") == 0
    result = json.loads(capsys.readouterr().out)
    assert Counter(each["name"] for each in result["events"]) == {event.name: 2 for event in OVERLAP_EVENTS}
    assert result["restores"] == []
    assert {*cluster.log} == {undo.UndoKind.START, undo.UndoKind.STALL, undo.UndoKind.REJOIN}
    assert not active_faults(cluster)


@pytest.mark.external
@pytest.mark.parametrize(("defect", "moved"), [("", 2), ("cautious", 0)])
def test_the_promotions_of_a_lagging_replica_are_counted(cluster, capsys, defect, moved):
    cluster.defect = defect
    assert soak("overlap-failover", "overlap-rejoin", "--events", "2") == 0
    expected = f"2 rounds tried to move the primary to a replica that was behind, and {moved} did"
    assert expected in capsys.readouterr().out


@pytest.mark.external
@pytest.mark.parametrize(
    ("event", "defect", "message"),
    [
        ("overlap-switchover", "lagging", "lost rows"),
        ("overlap-failover", "lagging", "lost rows"),
        ("overlap-rejoin", "lagging", "lost rows"),
        ("overlap-restart", "crash", "exited with code 1"),
    ],
)
def test_overlapping_faults_find_a_defect_and_are_undone(cluster, capsys, event, defect, message):
    cluster.defect = defect
    assert soak(event, "--events", "10", "--json") == 1
    result = json.loads(capsys.readouterr().out)
    assert message in "\n".join(result["problems"])
    assert result["lagging_promotions"]["moved"] == (defect == "lagging")
    assert not active_faults(cluster)


@pytest.mark.external
def test_commits_on_an_earlier_timeline_fail_the_test(cluster, capsys):
    cluster.defect, cluster.timeline = "split", 2
    assert soak("overlap-failover", "--events", "1") == 1
    assert "two primaries accepted writes" in capsys.readouterr().err


@pytest.mark.external
def test_ctrl_c_ends_overlapping_faults(cluster):
    cluster.defect = "interrupt-overlap"
    assert soak("overlap-rejoin") == 130
    assert not active_faults(cluster)


@pytest.mark.external
def test_a_strict_cluster_shrinks_to_one_host(cluster, monkeypatch, tmp_path):
    (tmp_path / "inventory.yaml").write_text(
        f"cluster: {{name: kb, synchronous: strict, protect: false}}\n{BACKUP}{HOSTS}"
    )
    cluster.context = replace(cluster.context, inventory=load(tmp_path / "inventory.yaml"))
    events = [event for event in all_events(CAPABILITIES) if event.name == "shrink-and-grow"]
    monkeypatch.setattr("kbpg.cli.trying.soak.all_events", lambda _: events)
    assert soak("--events", "1") == 0
    assert cluster.applied == [("raft", 1), "original"]


@pytest.mark.parametrize(
    ("settings", "words", "message"),
    [
        ("}\n" + BACKUP, "soak --yes", "--confirm kb"),
        ("}\n", "soak --confirm kb", "no `backup:`"),
        (", synchronous: 'off'}\n" + BACKUP, "soak --confirm kb", "cluster.synchronous is off"),
        ("}\n", "soak switchover", "cannot be combined"),
        ("}\n", "soak overlap-failover --confirm kb", "does not set drills.power_off"),
        ("}\n", "--events 3", "only to kbpg drill soak"),
    ],
)
def test_usage_errors(cluster, monkeypatch, capsys, tmp_path, settings, words, message):
    monkeypatch.setattr("kbpg.drills.host_faults.is_lab_inventory", lambda _: False)
    (tmp_path / "inventory.yaml").write_text(f"cluster: {{name: kb{settings}{HOSTS}")
    assert run_command_line(["drill", *words.split()]) == 2
    assert message in capsys.readouterr().err
    assert not cluster.history


@pytest.mark.parametrize(
    ("window", "complete"),
    [
        ([(1, 2), (5, None)], True),
        ([(20, None), (5, 20)], True),
        ([(5, 20), (21, None)], False),
        ([(5, 20)], False),
        ([(11, None)], False),
        ([], False),
    ],
)
def test_the_window_must_cover_the_test_but_not_earlier_gaps(window, complete):
    assert (
        not recovery_window_problems(listing(window, [{"first": "A", "last": "B"}]), 10, {"A"})
    ) is complete


def test_a_single_host_is_refused(cluster, capsys, tmp_path):
    host = "[{name: one, address: 192.0.2.1}]"
    settings = f"cluster: {{name: kb}}\nports: {{postgresql: 5434}}\ndb: {host}\nproxies: {host}\n{BACKUP}"
    (tmp_path / "inventory.yaml").write_text(settings)
    assert run_command_line(["drill", "soak", "--confirm", "kb"]) == 2
    assert "no replica to fail over to" in capsys.readouterr().err
    assert not cluster.history
