"""A cluster for restores. Patroni is simulated; the data directories, and the code that moves them, are real."""

import shlex
import shutil
import subprocess
from dataclasses import replace
from itertools import count
from types import SimpleNamespace

from tests.fakes.agent_host import SETTINGS, STAMP
from tests.fakes.agent_replies import COMMIT, LOADED, PLANNED, RESTORED
from tests.fakes.restore_modules import patch_restore
from tests.fakes.simulation import OK, Simulation, node_status, resume_at_once
from tests.fakes.small_cluster import DATABASES

from kbpg.capabilities.backup.operations import restore, restore_copy, restore_stop
from kbpg.capabilities.backup.operations.restore_placement import DiskSpace
from kbpg.common.errors import HostError
from kbpg.engine.transport.host import Output
from kbpg.on_host.backup import datadirs, messages
from kbpg.on_host.backup import host as agent_host
from kbpg.on_host.backup.commands import HANDLERS
from kbpg.operations import patroni_pause
from kbpg.services.patroni import ClusterFact, Member
from kbpg.services.sql_facts import RowsFact


def read_data(directory):
    """Return its history, `original` or `restored`, and its number of commits; None without data."""
    if not directory.exists():
        return None
    history, commits = (directory / "rows").read_text().split()
    return history, int(commits)


def write_data(directory, history, commits):
    if not directory.exists():
        (directory / "global").mkdir(parents=True)
        for name in ("PG_VERSION", "global/pg_control", "rows"):
            (directory / name).touch()
    with (directory / "rows").open("r+") as file:
        file.write(f"{history} {commits:9}")


class RestoreSimulation(Simulation):
    """db-1 is the primary, and the copy is made on db-3. The agent commands in `failing` fail."""

    def __init__(self, monkeypatch, root):
        super().__init__(monkeypatch)
        self.root, self.leader, self.paused = root, "db-1", False
        self.running, self.writable, self.patronis = set(DATABASES), {"db-1"}, set(DATABASES)
        self.acknowledged, self.served = {}, ["original"]
        self.job, self.jobs, self.failing = None, [], set()
        self.timeline = 1
        for name in DATABASES:
            write_data(self.pgdata(name), "original", 0)
        stamps = (STAMP.replace("00Z", f"{second:02}Z") for second in count())
        functions = {
            "call_agent": lambda host, request, *_: self.agent(host.name, request),
            "run_agent_with_patroni_stopped": lambda runtime, host, request: self.agent(host, request),
            "request_restart": lambda runtime, seconds: self.start_as_primary(runtime.place),
            "await_replicas": lambda runtime: self.assert_replicas_stream(),
            "directory_timestamp": lambda: next(stamps),
            "resume_when_writable": resume_at_once,
            "_apply_step_collecting_failures": lambda *_: {},
            "repair_service_file_owners": lambda runtime: None,
            "restart_pending_replicas": lambda runtime: None,
            "has_placeholder": lambda *_: False,
            "add_placeholder_if_disk_full": lambda *_: False,
        }
        for name, function in functions.items():
            patch_restore(monkeypatch, name, self.action(function))
        monkeypatch.setattr(restore, "pause_for_restore", self.pause_clients)
        monkeypatch.setattr(agent_host, "settings", lambda: SETTINGS)
        self.simulate(restore, "allow_single_copy", "checkpoint", "wake_patroni_while_paused")
        self.simulate(restore_stop, "wake_patroni")
        self.simulate(
            patroni_pause, pause=lambda _: self.set_pause(True), resume=lambda _: self.set_pause(False)
        )
        self.simulate(
            restore_copy,
            "_await_wal_received",
            commit_and_switch_wal=lambda *_: COMMIT,
            read_primary_and_replica_disk_space=lambda *_: dict.fromkeys(DATABASES, DiskSpace(1, 1 << 40)),
        )

    def pgdata(self, host):
        return self.root / host / "pgdata"

    def other_directories(self):
        paths = (path for path in self.root.glob("*/*") if path.name != "pgdata")
        return {str(path.relative_to(self.root)): read_data(path) for path in paths}

    def set_pause(self, paused):
        self.paused = paused
        return SimpleNamespace(changed=True)

    def start_as_primary(self, host):
        self.running.add(host)
        self.writable.add(host)

    def stop(self, host):
        self.running.discard(host)
        self.writable.discard(host)

    def assert_replicas_stream(self):
        assert self.running == set(DATABASES)
        assert len({read_data(self.pgdata(name)) for name in DATABASES}) == 1

    def advance(self):
        data = {name: found for name in DATABASES if (found := read_data(self.pgdata(name)))}
        assert self.running <= data.keys(), "the data of a running server was moved"
        if not self.writable and not self.paused:
            self.start_as_primary(max(sorted(data.keys() & self.patronis), key=lambda name: data[name][1]))
        if self.leader not in self.writable:  # even a paused Patroni takes a free lock for a running primary
            self.leader = min(self.writable, default=None)
        if not self.leader:
            return
        history, commits = data[self.leader]
        assert commits == self.acknowledged.get(history, 0), "the primary lacks acknowledged commits"
        if not self.clients_paused:
            self.acknowledged[history] = commits = commits + 1
            if history != self.served[-1]:
                self.served.append(history)
        if not self.paused:  # the other nodes are rewound or cloned
            self.running, self.writable = set(self.patronis), {self.leader}
        for name in self.running:
            if not self.paused or data[name][0] == history:
                write_data(self.pgdata(name), history, commits)

    def status(self, host):
        status = node_status(
            host, primary=host in self.writable, running=host in self.running, paused=self.paused
        )
        return replace(status, timeline=self.timeline)

    def answer(self, host, fact):
        if isinstance(fact, ClusterFact):
            return (Member(self.leader, "leader", "running", "", 0),)
        return ((host in self.writable,),) if isinstance(fact, RowsFact) else super().answer(host, fact)

    def execute(self, host, argv):
        if "pg_ctl stop" in argv[-1]:
            self.stop(host)
            if argv[0] == "sh":  # it goes on to move the data aside
                words = shlex.split(argv[-1])
                argv = words[words.index("&&") + 1 :]
        if argv[:2] == ["docker", "stop"]:
            self.stop(host)
            self.patronis.discard(host)
        if argv == ["docker", "start", "patroni"]:
            self.patronis.add(host)
        if argv[0] == "docker":
            return OK
        local = [word.replace(self.paths.data_mount, str(self.root / host)) for word in argv]
        done = subprocess.run(local, capture_output=True, text=True, check=False)
        return Output(done.returncode, done.stdout, done.stderr)

    def agent(self, host, request):
        if request.command in self.failing:
            raise HostError(host, f"{request.command} failed")
        self.monkeypatch.setattr(agent_host, "DATA", self.pgdata(host))
        match request:
            case messages.SwapInCopy() | messages.RevertSwap() | messages.ReinstateOldData():
                before = read_data(self.pgdata(host))
                HANDLERS[request.command].function(request)
                assert host not in self.running or read_data(self.pgdata(host)) == before
            case messages.RemoveCopy(name) | messages.DiscardData(name):
                assert self.leader, "data was removed while there was no primary"
                for path in (self.root / host).glob(f"*{name}*"):
                    shutil.rmtree(path)
                if name == "restored":
                    self.job = None
            case messages.KeepForUndo(stamp):
                datadirs.keep_replaced_data_for_undo(stamp)
            case messages.ResumeArchiving():
                (self.pgdata(host) / agent_host.ARCHIVE_HOLD_FILE).unlink(missing_ok=True)
            case messages.StartJob(name, job):
                self.jobs.append(name)
                if isinstance(job, messages.RestoreCopy):
                    write_data(datadirs.copy_path("restored"), "restored", 0)
                    self.job = messages.ExistingCopy(job, seconds=1, idle=0, load=messages.JobState())
                return self.agent(host, messages.WaitForJob(name))
            case messages.WaitForJob(name):
                return RESTORED if name == "restore" else LOADED
            case _:
                return {
                    messages.HoldsLeaderLock: host == self.leader,
                    messages.PrepareCutover: 2,
                    messages.PlanRestore: PLANNED,
                    messages.FindCopy: self.job,
                }[type(request)]
        return None

    def run_cutover_guard(self):
        """Do what cutover-guard.sh does when its heartbeats stop."""
        if self.hosts["db-3"].watches and self.leader != "db-3":
            self.hosts["db-3"].watches[-1].alive = False
            self.stop("db-3")
            self.agent("db-3", messages.RevertSwap("restored", STAMP))
            self.paused = False
            self.advance()
