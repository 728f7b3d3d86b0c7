"""A move of real files, with the real scripts. Docker, the mount table and the cluster are simulated."""

import importlib.util
import os
import stat
import subprocess
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.fakes.failpoints import every_phase, killed_at
from tests.fakes.small_cluster import DATABASES, context

from kbpg.cluster.replicas import DirectorySpaceFact
from kbpg.common.errors import CommandTimeout, HostError, LockLost, Refused
from kbpg.common.local import bundled_file_path, load_host_script
from kbpg.engine.facts import Facts, FactStore, ShellFact
from kbpg.engine.lock import HostLocks, LockTaken
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Output
from kbpg.on_host.node import rewind
from kbpg.operations import data_copy, data_move
from kbpg.operations.data_move import JOURNAL, MoveDataPhase
from kbpg.services.host_probes import MOUNTS_PROBE, ProbeResult, ProbeResults, ProbesFact
from kbpg.services.layout import PATRONI, Layout
from kbpg.services.machine import Disk, DiskFact

pytestmark = pytest.mark.external
NAME = DATABASES[0]


@pytest.fixture
def script(monkeypatch):
    monkeypatch.setattr("sys.dont_write_bytecode", True)
    spec = importlib.util.spec_from_file_location(
        "script", bundled_file_path("templates") / "host/move_data.py"
    )
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def contents(directory):
    return {
        path.relative_to(directory): (
            path.readlink()
            if path.is_symlink()
            else (path.is_file() and path.read_bytes(), path.stat().st_mode, path.stat().st_mtime_ns)
        )
        for path in directory.rglob("*")
        if path.name != JOURNAL
    }


class Guard:
    """The real script, with a `docker` that only records its arguments."""

    def __init__(self, node, argv):
        self.node, self.input = node, ""
        *self.shell, self.script = argv[: argv.index("-c") + 2]
        self.words = argv[argv.index("-c") + 2 :]

    def send(self, data):
        self.input += data.decode()

    def release(self, _):
        log = self.node.root / "docker.log"
        log.write_text("")
        argv = [*self.shell, f'docker() {{ echo "$@" >>{log}; }}\n{self.script}', *self.words]
        output = subprocess.check_output(argv, input=self.input, text=True)
        if f"start {PATRONI}" in log.read_text():
            self.node.start()
        return output


class Node:
    """While it runs, it writes a row before each command, to the directory that it was started on."""

    def __init__(self, root, script):
        self.root, self.script = root, script
        self.data = root / "postgres/data"
        (self.data / "pgdata").mkdir(parents=True)
        self.running_on, self.rows, self.others = self.data, 0, ""
        self.answers = {data_move.AGENTS.key: {}, ProbesFact(PATRONI).key: ProbeResults(0, ())}
        for name in ("one", "two"):
            (root / name).mkdir()
            self.answers[DiskFact(f"{root}/{name}").key] = Disk(name, 1 << 40, None, "ext4")
        for table in ("fstab", "mounts"):
            self.list_in(table, "one", "two")
        self.peers = {name: Mock(is_primary=False, receiving=True) for name in DATABASES[1:]}
        self.locks, self.is_lock_lost = HostLocks(), False
        self.store = FactStore()
        self.runtime = Runtime(
            NAME, {NAME: self}, None, context(), Facts(self.store, NAME), self.refresh, print
        )

    def list_in(self, table, *names):
        (self.root / table).write_text("".join(f"disk {self.root}/{name} ext4 rw\n" for name in names))

    def connection_error(self):
        return None

    def refresh(self, queries):
        for fact in queries[NAME]:
            if fact.key in self.answers:
                self.store.put(NAME, {fact.key: self.answers[fact.key]})
            elif isinstance(fact, ShellFact):
                text = fact.script.replace("/etc/", f"{self.root}/").replace("/proc/self/", f"{self.root}/")
                self.store.put(
                    NAME,
                    {fact.key: fact.parse(Output(0, subprocess.check_output(["sh", "-c", text], text=True)))},
                )

    def stop(self, *_):
        self.running_on = None

    def start(self):
        self.running_on = self.running_on or self.data.resolve()

    def start_background(self, argv, **_):
        return Guard(self, argv)

    def run(self, argv, **_):
        if self.is_lock_lost:
            raise LockLost(NAME, argv[0])
        if self.running_on:
            self.rows += 1
            with (self.running_on / "pgdata/rows").open("a") as file:
                file.write("x")
        match argv:
            case ["docker", "start", *_]:
                self.start()
            case ["docker", "ps", *_]:
                return Output(0, self.others)
            case ["docker", "run", *_]:
                verb, *paths = argv[argv.index("-c") + 2 :]
                try:
                    getattr(self.script, verb)(*map(Path, paths))
                except OSError as error:
                    return Output(1, "", str(error))
                self.answers.setdefault(data_copy.CopyFact().key, data_copy.CopyStatus(0, 0, ""))
            case ["sh", "-c", text, *words, _]:
                stubs = "mountpoint() { :; }; systemctl() { :; }; alias systemd-escape='echo v.mount; :'\n"
                text = stubs + text.replace("/run/systemd/system", "/")
                subprocess.run(["sh", "-c", text, *words, self.root / "unit.d"], check=True)
            case ["rm", *_]:
                subprocess.run(argv, check=True)
        return Output(0, "")

    def move(self, volume="one"):
        moves = data_move.plan_moves(self.runtime, [NAME], f"{self.root}/{volume}")
        data_move.start_interrupted_node(self.runtime, moves.get(NAME))
        data_move.move_nodes(self.runtime, moves, self.locks)
        return moves.get(NAME)

    def assert_runs_in(self, directory):
        assert self.running_on == self.data.resolve()
        assert self.running_on.parent == self.root / directory
        assert (self.data / "pgdata/rows").stat().st_size == self.rows
        assert not (self.data / JOURNAL).exists()


@pytest.fixture
def node(tmp_path, script, monkeypatch):
    node = Node(tmp_path, script)
    rollout = Mock(facts=(), plan_batches=lambda *_: [[NAME]])
    monkeypatch.setattr(data_move, "OneNodeAtATime", lambda _: rollout)
    monkeypatch.setattr(data_move, "try_checkpoint", Mock())
    monkeypatch.setattr(data_move, "stop_patroni_container", node.stop)
    monkeypatch.setattr(data_move, "read_nodes", lambda *_: node.peers)
    for module in (data_move, data_copy):
        monkeypatch.setattr(module, "host_paths", lambda _: Layout(str(tmp_path)))
    return node


@every_phase(MoveDataPhase)
def test_an_interrupted_move_is_resumed(node, phase):
    with killed_at(phase, [node]):
        node.move()
    assert (node.data / "pgdata/rows").stat().st_size == node.rows
    node.move()
    node.assert_runs_in("one")
    assert (node.root / "unit.d/v.mount.conf").read_text() == "[Unit]\nAfter=v.mount\n"


def test_every_move_keeps_its_old_data_until_the_cluster_is_destroyed(node):
    kept = [Path(node.move(volume).kept) for volume in ("one", "two", "one")]
    node.assert_runs_in("one")
    assert len({(each / "pgdata/rows").read_text() for each in (*kept, node.data)}) == 4
    removal = load_host_script("remove-linked-data.sh")
    subprocess.run(["sh", "-c", removal, "remove", node.data, node.root / "unit.d"], check=True)
    assert not [*node.root.glob("*/kbpg-data-*/*"), *node.root.glob("unit.d/*")]


@pytest.mark.parametrize(
    ("prepare", "message"),
    [
        (lambda node: node.list_in("mounts"), "is not a mount point"),
        (lambda node: node.list_in("fstab"), "would not be mounted at boot"),
        (lambda node: node.list_in("mounts", "one", "postgres/data"), "data is a mount point"),
        (
            lambda node: node.list_in("mounts", "one", "postgres/data/pgdata/pg_wal"),
            "pg_wal is a mount point",
        ),
        (lambda node: (node.data / "pgdata").rmdir(), "has no data"),
        (
            lambda node: node.answers.update({DirectorySpaceFact("", str(node.data)).key: (1 << 60, 0)}),
            "are needed",
        ),
        (
            lambda node: node.answers.update({DiskFact(f"{node.root}/one").key: Disk("", kind="tmpfs")}),
            "in memory",
        ),
    ],
)
def test_refusals(node, prepare, message):
    prepare(node)
    with pytest.raises(Refused, match=message):
        node.move()
    assert not list((node.root / "one").iterdir())


def test_a_reinstalled_host_does_not_overwrite_its_earlier_data(node):
    node.move()
    node.data.unlink()
    (node.data / "pgdata").mkdir(parents=True)
    with pytest.raises(Refused, match="earlier installation"):
        node.move()


def test_hidden_data_does_not_count_as_moved(node):
    node.move()
    hidden = ProbeResult(MOUNTS_PROBE, "failed", detail="another directory")
    node.answers[ProbesFact(PATRONI).key] = ProbeResults(0, (hidden,))
    with pytest.raises(Refused, match="another directory"):
        node.move()


def test_partly_rewound_data_stays_marked(node):
    (node.data / "pgdata/global").mkdir()
    os.mkfifo(node.data / "pgdata" / rewind.MARKER)
    node.move()
    node.assert_runs_in("one")
    assert (node.data / "pgdata" / rewind.MARKER).is_fifo()


def test_a_repeated_copy_follows_changes_of_pipes_and_sockets(tmp_path, script):
    source, target = tmp_path / "source", tmp_path / "target"
    for directory in (source, target):
        directory.mkdir()
    (target / JOURNAL).touch()
    for kind in (stat.S_IFIFO, stat.S_IFSOCK, stat.S_IFREG, stat.S_IFIFO, None):
        (source / "entry").unlink(missing_ok=True)
        if kind:
            os.mknod(source / "entry", kind | 0o640)
        script.copy(source, target)
        script.copy(source, target)
        assert contents(target) == contents(source)


def test_a_device_fails_the_copy(tmp_path, script):
    (tmp_path / JOURNAL).touch()
    with pytest.raises(OSError, match="/dev/null is a device"):
        script.Copier(tmp_path / JOURNAL)._copy_entry(Path("/dev/null"), tmp_path / "null")


def prolong_last_copy(node, clock, event):
    """It takes 30 s. `event` is called with the elapsed time whenever it is polled."""
    refresh, copy_fact, began = node.refresh, data_copy.CopyFact(), []

    def refresh_slowly(queries):
        if copy_fact in queries[NAME] and not node.running_on:
            began.append(clock.now)
            elapsed = began[-1] - began[0]
            node.answers[copy_fact.key] = data_copy.CopyStatus(None if elapsed < 30 else 0, 0, "")
            event(elapsed)
        refresh(queries)

    node.runtime = replace(node.runtime, refresh=refresh_slowly)


@pytest.mark.parametrize(
    "failure", [dict.popitem, lambda peers: peers[DATABASES[-1]].configure_mock(receiving=False)]
)
def test_the_node_starts_again_if_another_fails_during_the_last_copy(node, clock, failure):
    prolong_last_copy(node, clock, lambda elapsed: elapsed or failure(node.peers))
    with pytest.raises(Refused, match=f"{DATABASES[-1]} is down or not streaming"):
        node.move()
    node.assert_runs_in("postgres")


def test_a_slow_response_does_not_stop_the_last_copy(node, clock):
    peer = node.peers[DATABASES[1]]
    prolong_last_copy(node, clock, lambda elapsed: peer.configure_mock(receiving=not 20 < elapsed < 23))
    node.move()
    node.assert_runs_in("one")


def test_an_emergency_command_takes_the_lock_during_the_last_copy(node, clock):
    lock = Mock(host=Mock(has_lost_lock=lambda: node.is_lock_lost))
    node.locks = HostLocks([lock])

    def take_lock(_):
        node.is_lock_lost = lock.set_yielding.call_args.kwargs["yields"]

    prolong_last_copy(node, clock, take_lock)
    with pytest.raises(LockTaken):
        node.move()
    node.assert_runs_in("postgres")


def test_the_node_starts_again_if_kbpg_is_killed_during_the_last_copy(node):
    with killed_at(MoveDataPhase.LAST_COPY, [node]):
        node.move()
    node.assert_runs_in("postgres")


def test_the_data_is_not_replaced_while_the_guard_may_start_the_node(node, monkeypatch):
    monkeypatch.setattr(Guard, "send", Mock())
    with pytest.raises(Refused, match="may have started again"):
        node.move()
    node.assert_runs_in("postgres")


def test_data_in_use_is_not_replaced(node):
    node.others = "stranger\n"
    with pytest.raises(Refused, match="stranger"):
        node.move()
    node.assert_runs_in("postgres")


def test_the_node_keeps_its_old_data_if_the_rename_fails(node, script):
    flag, script.RENAME_EXCHANGE = script.RENAME_EXCHANGE, 1 << 20
    with pytest.raises(Refused, match="could not replace"):
        node.move()
    node.assert_runs_in("postgres")
    script.RENAME_EXCHANGE = flag
    node.move()
    node.assert_runs_in("one")


def test_the_node_stays_stopped_while_the_rename_may_still_happen(node, script):
    script.link = Mock(side_effect=CommandTimeout(NAME, "timed out"))
    with pytest.raises(CommandTimeout):
        node.move()
    assert node.running_on is None


@pytest.mark.parametrize(
    ("output", "message"),
    [
        (Output(0, "true 0\n5\n"), "no progress"),
        (Output(0, "false 1\n5\n", "No space left"), "No space left"),
        (Output(0, "false 137\n"), "exit code 137"),
        (Output(1, "", "No such object"), "No such object"),
    ],
)
def test_a_failed_copy_is_not_used(node, clock, output, message):
    node.answers[data_copy.CopyFact().key] = data_copy.CopyFact().parse(output)
    with pytest.raises(HostError, match=message):
        node.move()
    node.assert_runs_in("postgres")


def test_a_copy_that_reads_back_differently_is_not_used(node, script):
    script.sync = lambda path: path.is_file() and path.write_text("damaged")
    with pytest.raises(Refused, match="does not contain what was written"):
        node.move()
    node.assert_runs_in("postgres")


@pytest.mark.parametrize("settled", [False, True])
def test_a_repeated_copy_skips_only_files_that_had_settled_and_are_unchanged(tmp_path, script, settled):
    source, target = tmp_path / "source", tmp_path / "target"
    for directory in (source / "was-directory", target):
        directory.mkdir(parents=True)
    (target / JOURNAL).touch()
    script.CHUNK_SIZE = 4
    script.SETTLED_AFTER = float("-inf" if settled else "inf")
    for name in ("same", "longer", "shorter", "removed", "edited", "damaged"):
        (source / name).write_text("0123456789")
    (source / "tablespace").symlink_to("/elsewhere")
    script.copy(source, target)

    (source / "longer").write_text("0123456789abc")
    (source / "shorter").write_text("01")
    (source / "removed").unlink()
    (source / "was-directory").rmdir()
    (source / "was-directory").touch()
    for path in (source / "edited", target / "damaged"):
        before = path.stat()
        path.write_text("01234x6789")
        while (
            path.stat().st_mtime_ns != before.st_mtime_ns
        ) or path.stat().st_ctime_ns == before.st_ctime_ns:
            os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    script.read_checksum = Mock(wraps=script.read_checksum)
    script.copy(source, target)
    assert contents(target) == contents(source)
    assert script.read_checksum.call_count == (5 if settled else 6)
