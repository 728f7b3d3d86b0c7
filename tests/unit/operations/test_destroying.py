"""What `destroy` removes, in which order, and when it refuses. Real shells run on temporary directories."""

import shutil
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from tests.fakes.fake_docker import SYSTEM
from tests.fakes.fake_host import FakeHost, Program
from tests.fakes.small_cluster import DATABASES, PROXIES, context
from tests.fakes.waiting import HANG_TIMEOUT
from tests.unit.operations.test_ownership import container

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.console import Console
from kbpg.cli.operating import destroy as command
from kbpg.cli.session import Session
from kbpg.common.errors import CommandFailed, KbpgError
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.model import Runtime
from kbpg.engine.options import Options
from kbpg.engine.transport.host import Output
from kbpg.operations import uninstall
from kbpg.operations.uninstall import BeforeRemoval, HostFootprint, RemovalOptions, destroy, why_not_destroy
from kbpg.services.data_directory import DataState, Ownership
from kbpg.services.docker import Image
from kbpg.services.files import FileFact
from kbpg.services.machine import SystemFact
from kbpg.services.missing_data import MissingData
from kbpg.steps.resources.live_restore import DaemonFileFact

LABELED = {"kbpg-haproxy:latest": Image("1"), "somebody-s:latest": Image("")}


@dataclass
class Scenario:
    """Five hosts with real files, each under its own directory. Docker commands are only recorded."""

    root: Path
    did: list[tuple[str, str]] = field(default_factory=list)
    dies_at: tuple[str, str] | None = None
    fails: str = ""
    firewalled: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        self.context = context("prepare: {sysctls: report}\n")
        self.hosts = {name: self._host(name) for name in (*DATABASES, *PROXIES)}
        for name in DATABASES:
            base = self.base(name)
            for path in ("postgres/data/pgdata/global", "postgres/data/pgdata.broken-1", "postgres/raft"):
                (base / path).mkdir(parents=True)
                (base / path / "file").write_text("1")
            self._kbpg(base, "patroni")
            (base / "kbpg/cluster.json").write_text("{}")
        for name in PROXIES:
            self._kbpg(self.base(name), "haproxy", "pgbouncer")

    def base(self, name: str) -> Path:
        return self.root / name / "opt/keybuzz"

    def _kbpg(self, base: Path, *names: str) -> None:
        for name in (*names, "kbpg/loaded"):
            (base / name).mkdir(parents=True)
            (base / name / "file").write_text("1")

    def _host(self, name: str) -> FakeHost:
        real = {program: self._really(program) for program in ("sh", "rmdir")}
        host = FakeHost(name, programs={"docker": self._docker, **real})
        host.answers |= {
            FileFact: lambda *_: Output(44, ""),
            DaemonFileFact: lambda *_: Output(45, ""),
            SystemFact: lambda *_: Output(0, SYSTEM),
        }
        return host

    def _really(self, program: str) -> Program:
        def run(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
            if host.name == self.fails:
                return Output(1, "", "no space left on device")
            if "kbpg-containers" in argv:
                return Output(0, "")
            if "kbpg-firewall" in argv:  # do not query this machine's kernel and systemd
                return Output(0, "table\n" if host.name in self.firewalled else "")
            below = [word.replace("/opt/", f"{self.root}/{host.name}/opt/") for word in argv]
            done = subprocess.run(
                [program, *below], capture_output=True, text=True, timeout=HANG_TIMEOUT, check=False
            )
            return Output(done.returncode, done.stdout, done.stderr)

        return run

    def _docker(self, host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
        did = (host.name, f"{argv[0]} {argv[-1]}")
        self.did.append(did)
        if did == self.dies_at:
            raise KeyboardInterrupt
        return Output(0, "abc\n" if argv[0] == "images" else "")

    def runtime(self) -> Runtime:
        return make_cluster_runtime(self.context, self.hosts, FakeHost("controller"))

    def files(self, name: str) -> set[str]:
        base = self.base(name)
        return {str(path.relative_to(base)) for path in base.rglob("*") if path.is_file()}


@pytest.fixture
def scenario(tmp_path: Path) -> Scenario:
    return Scenario(tmp_path)


def before(**change: Any) -> BeforeRemoval:
    data = DataState("/opt/keybuzz/postgres/data/pgdata", True, "16", "7")
    nodes = {
        name: HostFootprint(
            name, {"patroni": container("patroni")}, {}, data=data, owner=Ownership("kb", "7")
        )
        for name in DATABASES
    }
    proxies = {
        name: HostFootprint(name, {n: container(n) for n in ("haproxy", "pgbouncer")}, LABELED)
        for name in PROXIES
    }
    return replace(BeforeRemoval({**nodes, **proxies}, {}, ("db-2",), ()), **change)


KEPT = {
    *("postgres/data/pgdata/global/file", "postgres/data/pgdata.broken-1/file", "postgres/raft/file"),
    "kbpg/cluster.json",
}


@pytest.mark.external
def test_data_and_ownership_record_are_kept_by_default(scenario: Scenario) -> None:
    removed = destroy(scenario.runtime(), before(), RemovalOptions())
    assert all(scenario.files(name) == KEPT for name in DATABASES)
    assert not any(scenario.base(name).exists() for name in PROXIES)
    assert removed.items["db-1"] == ["container patroni", "configuration"]


@pytest.mark.external
def test_with_data_nothing_is_left(scenario: Scenario) -> None:
    removed = destroy(scenario.runtime(), before(), RemovalOptions(with_data=True))
    assert not any(scenario.base(name).exists() for name in (*DATABASES, *PROXIES))
    assert removed.items["db-3"] == ["container patroni", "data", "configuration"]


NO_DATA = DataState("/opt/keybuzz/postgres/data/pgdata", present=False)
UNMOUNTED = MissingData("/mnt/data is in /etc/fstab but not mounted", "ssh db-1 mount /mnt/data")
WITH_DATA = RemovalOptions(with_data=True)


def before_without_data(**change: Any) -> BeforeRemoval:
    stock = before().stock
    return before(stock={**stock, "db-1": replace(stock["db-1"], data=NO_DATA, **change)})


@pytest.mark.external
@pytest.mark.parametrize("volume", [UNMOUNTED, None], ids=["in fstab", "only empty"])
def test_invisible_data_is_reported_neither_as_removed_nor_as_absent(scenario, volume):
    found = before_without_data(unmounted_volume=volume)
    session = SimpleNamespace(context=scenario.context, unreachable={})
    plan = [line.text for line in command.format_removal_plan(session, found, WITH_DATA)]
    assert "  db-1: container patroni, an unknown amount of data" in plan
    assert [line.split(":")[0] for line in plan if "will not be removed" in line] == ["  db-1"]

    removed = destroy(scenario.runtime(), found, WITH_DATA)
    document = command._result_to_json(session, WITH_DATA, removed, None)
    assert document["data"] == "partly-removed"
    assert {host for host, items in document["removed"].items() if "data" in items} == {"db-2", "db-3"}
    assert document["left"][0].startswith("not removed: any data of db-1")
    assert (f"  {UNMOUNTED.mount_command}" in document["left"]) is bool(volume)
    result = [line.text for line in command._format_removal_result(session, WITH_DATA, removed)]
    assert set(document["left"]) <= set(result)


def test_a_host_that_was_destroyed_earlier_has_no_missing_data():
    assert before_without_data(containers={}, owner=Ownership()).missing_data == {}


@pytest.mark.external
def test_a_second_run_removes_the_data_once_its_volume_is_mounted(scenario, tmp_path):
    data = scenario.base("db-1") / "postgres/data"
    disk = data.rename(tmp_path / "disk")
    mounted = tmp_path / "mounted"
    data.symlink_to(mounted)
    destroy(scenario.runtime(), before_without_data(unmounted_volume=UNMOUNTED), WITH_DATA)
    assert "kbpg/cluster.json" in scenario.files("db-1")

    disk.rename(mounted)
    destroy(scenario.runtime(), before(), WITH_DATA)
    assert not any(mounted.iterdir())
    assert not scenario.base("db-1").exists()


@pytest.mark.external
def test_the_mount_point_of_a_missing_volume_is_kept(scenario):
    shutil.rmtree(scenario.base("db-1"))
    scenario.base("db-1").mkdir()
    destroy(scenario.runtime(), before_without_data(unmounted_volume=UNMOUNTED), WITH_DATA)
    assert scenario.base("db-1").exists()


@pytest.mark.external
def test_former_containers_with_unarchived_logs_are_removed(scenario: Scenario) -> None:
    destroy(scenario.runtime(), before(), RemovalOptions())
    asked = {host for host, did in scenario.did if did == "ps name=kbpg-former-"}
    assert asked == {*DATABASES, *PROXIES}


@pytest.mark.external
def test_firewall_rules_are_removed_regardless_of_the_inventory(scenario: Scenario) -> None:
    scenario.firewalled = ("db-1",)
    removed = destroy(scenario.runtime(), before(), RemovalOptions())
    assert removed.items["db-1"] == ["container patroni", "configuration", "firewall rules"]
    assert "firewall rules" not in removed.items["db-2"]


@pytest.mark.external
def test_foreign_files_in_the_base_directory_are_kept(scenario: Scenario) -> None:
    for name in ("db-1", "px-1"):
        (scenario.base(name) / "notes").write_text("mine")
    destroy(scenario.runtime(), before(), RemovalOptions(with_data=True))
    assert scenario.files("db-1") == scenario.files("px-1") == {"notes"}


@pytest.mark.external
def test_a_link_out_of_the_data_directory_is_removed_and_not_followed(
    scenario: Scenario, tmp_path: Path
) -> None:
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    (elsewhere / "precious").write_text("1")
    (scenario.base("db-1") / "postgres/data/pgdata/link").symlink_to(elsewhere)
    (scenario.base("px-1") / "kbpg/loaded/file").unlink()
    (scenario.base("px-1") / "kbpg/loaded").rmdir()
    (scenario.base("px-1") / "kbpg").rmdir()
    (scenario.base("px-1") / "kbpg").symlink_to(elsewhere)
    destroy(scenario.runtime(), before(), RemovalOptions(with_data=True))
    assert (elsewhere / "precious").exists()


@pytest.mark.external
def test_only_the_data_is_removed_from_a_symlinked_disk(scenario: Scenario, tmp_path: Path) -> None:
    disk, data = tmp_path / "disk", scenario.base("db-1") / "postgres/data"
    data.rename(disk)
    data.symlink_to(disk)
    (disk / "precious").write_text("1")
    destroy(scenario.runtime(), before(), RemovalOptions(with_data=True))
    assert [path.name for path in disk.iterdir()] == ["precious"]
    assert not scenario.base("db-1").exists()


@pytest.mark.external
@pytest.mark.parametrize("linked", [False, True])
@pytest.mark.parametrize("with_data", [False, True])
def test_spooled_wal_and_restored_copies_are_data(scenario: Scenario, linked: bool, with_data: bool) -> None:
    scenario.context = context("prepare: {sysctls: report}\npostgresql: {mounts: [/opt/fast]}\n")
    data, mount = scenario.base("db-1") / "postgres/data", scenario.root / "db-1/opt/fast"
    if linked:
        data.symlink_to(data.rename(scenario.root / "disk"))
    ours = [data.resolve() / ".archive", data.resolve() / "copy-restored", mount / ".kbpg"]
    for directory in (*ours, mount / "other"):
        directory.mkdir(parents=True)
        (directory / "file").write_text("1")
    destroy(scenario.runtime(), before(), RemovalOptions(with_data=with_data))
    assert [each.exists() for each in ours] == [not with_data] * 3
    assert (mount / "other/file").exists()


@pytest.mark.external
def test_passwords_saved_before_adoption_are_removed(scenario: Scenario) -> None:
    old = scenario.base("db-1") / "kbpg/before-adoption"
    old.mkdir()
    (old / "patroni.json").write_text('{"Env": ["PASSWORD=secret"]}')
    destroy(scenario.runtime(), before(), RemovalOptions())
    assert scenario.files("db-1") == KEPT


@pytest.mark.external
def test_stop_order_is_proxies_then_replicas_then_primary(scenario: Scenario) -> None:
    destroy(scenario.runtime(), before(), RemovalOptions())
    stopped = [host for host, did in scenario.did if did.startswith("stop")]
    assert set(stopped[:4]) == set(PROXIES)
    assert set(stopped[4:6]) == {"db-1", "db-3"}
    assert stopped[6] == "db-2"


@pytest.mark.external
def test_only_kbpg_images_are_removed(scenario: Scenario) -> None:
    destroy(scenario.runtime(), before(), RemovalOptions())
    removed = {did for host, did in scenario.did if host == "px-1" and did.startswith("rmi")}
    assert removed == {"rmi kbpg-haproxy:latest", "rmi abc"}
    scenario.did.clear()
    destroy(scenario.runtime(), before(), RemovalOptions(keep_images=True))
    assert not any(did.startswith("rmi") for _, did in scenario.did)


@pytest.mark.external
def test_a_run_that_was_killed_is_finished_by_the_next(scenario: Scenario) -> None:
    scenario.dies_at = ("db-3", "stop patroni")
    with pytest.raises(KeyboardInterrupt):
        destroy(scenario.runtime(), before(), RemovalOptions(with_data=True))
    assert scenario.files("db-2") >= KEPT
    scenario.dies_at = None
    left = {name: replace(b, containers={}) for name, b in before().stock.items() if name in PROXIES}
    destroy(scenario.runtime(), before(stock={**before().stock, **left}), RemovalOptions(with_data=True))
    destroy(scenario.runtime(), before(stock={**before().stock, **left}), RemovalOptions(with_data=True))
    assert not any(scenario.base(name).exists() for name in (*DATABASES, *PROXIES))


@pytest.mark.external
def test_failing_host_is_reported_and_does_not_block_the_others(scenario: Scenario) -> None:
    scenario.fails = "db-1"
    with pytest.raises(CommandFailed, match="db-1: "):
        destroy(scenario.runtime(), before(), RemovalOptions(with_data=True))
    assert not scenario.base("db-2").exists()
    assert scenario.files("db-1") >= KEPT


def test_several_host_failures_are_one_error(scenario: Scenario, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(runtime: Runtime, stock: object, removed: object, keep: object, place: str) -> None:
        raise CommandFailed(place, "docker rm", 1, "busy")

    monkeypatch.setattr(uninstall, "_remove_containers", fail)
    with pytest.raises(KbpgError, match="2 hosts failed") as caught:
        destroy(scenario.runtime(), before(), RemovalOptions())
    assert caught.value.hint == "run the same command again"


def ordered(scenario: Scenario, monkeypatch: pytest.MonkeyPatch, *seen: BeforeRemoval) -> None:
    """Run the command. Each poll returns the next entry of `seen`."""
    looks = iter(seen)
    monkeypatch.setattr(uninstall, "read_state_before_removal", lambda runtime: next(looks))
    monkeypatch.setattr(command, "runtime_for_session", lambda session, console: scenario.runtime())
    session = cast(Session, SimpleNamespace(context=scenario.context))
    with Console(mask=str) as console:
        command._confirm_and_destroy(
            session, console, Options(yes=True, capabilities=CAPABILITIES), RemovalOptions(), None
        )


@pytest.mark.external
def test_primary_at_confirmation_time_is_stopped_last(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    ordered(scenario, monkeypatch, before(), before(leaders=("db-3",)))
    stopped = [host for host, did in scenario.did if did.startswith("stop")]
    assert stopped[-1] == "db-3"


def test_clients_that_connect_before_confirmation_block_the_destroy(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(KbpgError, match="clients are connected"):
        ordered(scenario, monkeypatch, before(), before(clients={"through PgBouncer": 3}))
    assert scenario.did == []


def refused(scenario: Scenario, found: BeforeRemoval, **wanted: bool) -> str:
    refusal = why_not_destroy(scenario.runtime(), found, RemovalOptions(**wanted))
    return refusal.message if refusal else ""


def test_clients_unreachable_hosts_and_pause_refuse_unless_forced(scenario: Scenario) -> None:
    clients = before(clients={"through PgBouncer": 3})
    assert refused(scenario, clients) == "refusing to destroy: clients are connected"
    away = before(unreachable=("db-3",))
    assert refused(scenario, away, with_data=True) == "refusing to destroy: db-3 is unreachable"
    paused = before(paused=True)
    assert refused(scenario, paused).startswith("refusing to destroy: Patroni is paused")
    assert refused(scenario, paused, with_data=True) == ""
    assert [refused(scenario, each, force=True) for each in (clients, away, paused)] == ["", "", ""]


def test_force_does_not_override_ownership_problems(scenario: Scenario) -> None:
    stock = before().stock
    stranger = replace(stock["db-1"], owner=Ownership("other", "7"))
    found = before(stock={**stock, "db-1": stranger})
    assert "not everything on these hosts belongs to this cluster" in refused(
        scenario, found, force=True, with_data=True
    )
    with pytest.raises(KbpgError):
        destroy(scenario.runtime(), found, RemovalOptions(with_data=True, force=True))
    assert not scenario.did
