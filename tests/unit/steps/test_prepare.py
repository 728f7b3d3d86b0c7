"""Step 01 after the preflight: stages, directories, kernel settings, packages."""

import os
import threading
from dataclasses import replace
from pathlib import Path

import pytest
from tests.fakes.certificates import placeholders
from tests.fakes.fake_docker import SYSTEM
from tests.fakes.fake_host import FakeHost

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.common.errors import NotConverged, PreflightFailed
from kbpg.credentials.model import generate
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactStore
from kbpg.engine.model import ABSENT, Change, Placed, Runtime, Stage, Status, Step
from kbpg.engine.run import Run
from kbpg.engine.transport.controller import LocalHost
from kbpg.engine.transport.host import Output
from kbpg.inventory.load import parse
from kbpg.services.machine import System, SystemFact
from kbpg.steps.resources import system
from kbpg.steps.resources.files import DataDirectory, DataDirectoryFact, DataDirectoryOwner
from kbpg.steps.resources.preflight.resource import Preflight
from kbpg.steps.resources.system import (
    Docker,
    KernelSetting,
    Sysctls,
    TimeService,
    is_apt_lock_error,
    start_service,
)
from kbpg.steps.s01_prepare import host_requirements, stages

HOSTS = """
db:
  - {name: db-1, address: 10.0.0.120}
  - {name: db-2, address: 10.0.0.121}
  - {name: db-3, address: 10.0.0.122}
proxies:
  - {name: px-1, address: 10.0.0.11}
"""
BARE = System("debian", "", "Debian 13", "x86_64", True, "missing", "", "", 1_048_576)


def context(settings: str = "") -> Context:
    inventory = parse(f"cluster: {{name: kb}}\n{settings}{HOSTS}", "i.yaml")
    return Context(
        inventory, generate("kb_admin", "kb_app"), pki=placeholders(inventory), capabilities=CAPABILITIES
    )


def knowing(key: str, answer: object, host: str = "db-1") -> Facts:
    knowledge = FactStore()
    knowledge.put(host, {key: answer})
    return Facts(knowledge, host)


def ids(stage: Stage, host: str) -> list[str]:
    return [item.resource.id for item in stage.items if item.place == host]


# --- stages ------------------------------------------------------------------------------------------


def test_the_requirements() -> None:
    found = stages(context())
    assert [(stage.title, stage.requirement) for stage in found] == [
        ("preflight", True),
        ("docker", False),
        ("directories", False),
        ("docker restarts", False),
        ("sysctls", False),
        ("clock", False),
        ("nftables", False),
        ("firewall", False),
        ("access", True),
    ]
    assert [item.place for item in found[0].items] == ["db-1", "db-2", "db-3", "px-1"]


def test_report_mode_omits_the_stages_that_change_hosts() -> None:
    settings = "prepare: {sysctls: report, clock: report, install_docker: false, firewall: off}\n"
    assert [stage.title for stage in stages(context(settings))] == [
        "preflight",
        "directories",
        "docker restarts",
        "firewall",
        "access",
    ]


def test_directories_of_each_role() -> None:
    stage = stages(context())[2]
    base = "/opt/keybuzz"
    common = [f"directory:{base}", f"directory:{base}/kbpg", f"directory:{base}/kbpg/loaded"]
    assert ids(stage, "db-2") == [
        *common,
        f"directory:{base}/postgres",
        f"directory:{base}/postgres/data",
        f"directory:{base}/postgres/raft",
        f"directory:{base}/patroni",
        f"directory:{base}/patroni/tls",
        f"data directory:{base}/postgres/data/pgdata",
        "owner:service files",
    ]
    assert ids(stage, "px-1") == [
        *common,
        f"directory:{base}/haproxy",
        f"directory:{base}/haproxy/tls",
        f"directory:{base}/pgbouncer",
        f"directory:{base}/pgbouncer/tls",
        "owner:service files",
    ]


def test_preflight_reads_cross_host_facts_from_every_host() -> None:
    ctx = context()
    host = ctx.inventory.host("db-2")
    asked = {
        (name, fact.key)
        for name, fact in Preflight(ctx, host, host_requirements(ctx, host)).required_facts("db-2", ctx)
    }
    assert {("px-1", "clock"), ("db-1", "clock"), ("db-3", "data:/opt/keybuzz/postgres/data")} <= asked
    assert ("db-2", "ports:5432,7000,8008") in asked
    assert ("db-1", "ports:5432,7000,8008") not in asked


def test_the_preflight_never_fixes() -> None:
    ctx = context()
    host = ctx.inventory.host("db-1")
    resource = Preflight(ctx, host, host_requirements(ctx, host))
    with pytest.raises(PreflightFailed, match="db-1 failed the preflight checks"):
        resource.fix(runtime(), Change({}, {}))


# --- the data directory ------------------------------------------------------------------------------


def owner(found: DataDirectory | None) -> tuple[DataDirectoryOwner, Facts]:
    return DataDirectoryOwner("/d", uid=999, gid=999), knowing(DataDirectoryFact("/d", 999).key, found)


def test_no_data_directory_is_fine() -> None:
    resource, facts = owner(None)
    assert (resource.want(facts), resource.have(facts)) == (ABSENT, ABSENT)


@pytest.mark.parametrize(
    ("found", "differs"),
    [
        (DataDirectory("999:999", 0o700, ""), []),
        (DataDirectory("999:999", 0o755, ""), ["mode: 0755 → 0700"]),
        (DataDirectory("999:999", 0o700, "/d/base/1"), ["file with wrong owner: base/1 → none"]),
        (DataDirectory("0:0", 0o700, "/d/"), ["owner: 0:0 → 999:999", "file with wrong owner: . → none"]),
    ],
)
def test_drift_of_the_data_directory(found: DataDirectory, differs: list[str]) -> None:
    resource, facts = owner(found)
    assert Change(resource.have(facts), resource.want(facts)).diff_lines() == differs


@pytest.mark.external
@pytest.mark.skipif(os.getuid() != 0, reason="needs root")
def test_real_data_directory_drift_is_fixed_without_changing_its_content(tmp_path: Path) -> None:
    data, elsewhere = tmp_path / "pgdata", tmp_path / "tablespace"
    (data / "base").mkdir(parents=True)
    (data / "base" / "1").write_text("rows")
    (data / "base" / "1").chmod(0o640)
    elsewhere.mkdir()
    (data / "link").symlink_to(elsewhere)
    data.chmod(0o755)
    stage = Stage("data", (Placed("db-1", DataDirectoryOwner(str(data), uid=999, gid=998)),))
    step = Step(1, "prepare", "", lambda _: (stage,))
    local = LocalHost()

    first = Run(context(), {"db-1": local}, local).apply([step])
    again = Run(context(), {"db-1": local}, local).apply([step])

    assert [outcome.status for outcome in first.outcomes] == [Status.CHANGED]
    assert [outcome.status for outcome in again.outcomes] == [Status.OK]
    for path in (data, data / "base", data / "base" / "1", data / "link"):
        assert (path.lstat().st_uid, path.lstat().st_gid) == (999, 998)
    assert data.stat().st_mode & 0o7777 == 0o700
    assert (data / "base" / "1").stat().st_mode & 0o777 == 0o640
    assert (data / "base" / "1").read_text() == "rows"
    assert elsewhere.stat().st_uid == 0


# --- kernel settings ---------------------------------------------------------------------------------

SETTINGS = (KernelSetting("vm.swappiness", 1), KernelSetting("net.core.somaxconn", 4096, at_least=True))
KEY = system.sysctl_fact(SETTINGS).key


@pytest.mark.parametrize(
    ("have", "differs"),
    [
        ({"vm.swappiness": 1, "net.core.somaxconn": 4096}, []),
        ({"vm.swappiness": 1, "net.core.somaxconn": 65535}, []),
        ({"vm.swappiness": 60, "net.core.somaxconn": 4096}, ["vm.swappiness: 60 → 1"]),
        (
            {"vm.swappiness": 0, "net.core.somaxconn": 128},
            ["vm.swappiness: 0 → 1", "net.core.somaxconn: 128 → 4096"],
        ),
        ({"vm.swappiness": 1}, []),
        ({}, []),
    ],
)
def test_kernel_settings(have: dict[str, int], differs: list[str]) -> None:
    facts, resource = knowing(KEY, have), Sysctls(SETTINGS)
    assert Change(resource.have(facts), resource.want(facts)).diff_lines() == differs


def test_sysctl_file_keeps_larger_values_and_is_stable() -> None:
    text = system.render_sysctl_file(SETTINGS, {"vm.swappiness": 60, "net.core.somaxconn": 65535})
    assert text.decode().splitlines()[1:] == ["vm.swappiness = 1", "net.core.somaxconn = 65535"]
    assert system.render_sysctl_file(SETTINGS, {"vm.swappiness": 1, "net.core.somaxconn": 65535}) == text


def test_overcommit_is_left_alone() -> None:
    assert not [each for each in system.DB_HOST_SYSCTLS if each.name == "vm.overcommit_memory"]


# --- packages ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("system", "docker", "clock"),
    [
        (BARE, ["install docker.io"], ["install and start chrony"]),
        (replace(BARE, docker="26.1.5", time_service="chronyd"), [], []),
        (replace(BARE, docker="silent", time_service="systemd-timesyn"), [], []),
        (replace(BARE, docker="26.1.5", time_service="ntp-daemon", apparmor=False), [], []),
        (
            replace(BARE, docker="20.10.24+dfsg1", time_service="ntpd", apparmor=False),
            ["install apparmor, which this Docker needs"],
            [],
        ),
    ],
)
def test_missing_packages_are_planned(system: System, docker: list[str], clock: list[str]) -> None:
    facts = knowing("system", system)
    for resource, expected in ((Docker(), docker), (TimeService(), clock)):
        change = Change(resource.have(facts), resource.want(facts))
        assert (resource.diff(change, facts) if change.have != change.want else []) == expected


@pytest.mark.parametrize(
    ("missing", "packages"), [("", ["docker.io"]), ("apparmor=missing\n", ["docker.io", "apparmor"])]
)
def test_apparmor_is_installed_with_docker_if_the_kernel_has_it(missing: str, packages: list[str]) -> None:
    host = FakeHost("db-1")
    known = "docker.io - Linux container runtime\napparmor - user-space parser utility\n"
    host.programs |= {
        "env": lambda host, argv, stdin: Output(0, ""),
        "apt-cache": lambda host, argv, stdin: Output(0, known),
        "test": lambda host, argv, stdin: Output(1, ""),
        "service": lambda host, argv, stdin: Output(0, ""),
        "sh": lambda host, argv, stdin: Output(0, ""),
    }
    host.answers[SystemFact] = lambda host, question: Output(0, SYSTEM + missing)
    Docker().fix(Run(context(), {"db-1": host}, host).reading.make_runtime("db-1"), Change(ABSENT, {}))
    (asked,) = [argv for argv in host.journal if "install" in argv]
    assert asked[asked.index("--no-install-recommends") + 1 :] == packages


@pytest.mark.parametrize(
    ("said", "waits"),
    [
        ("E: Could not get lock /var/lib/apt/lists/lock. It is held by process 812 (apt-get)", True),
        ("E: Unable to lock directory /var/lib/apt/lists/", True),
        ("E: Unable to locate package docker.io", False),
    ],
)
def test_apt_lock_errors_are_recognized(said: str, waits: bool) -> None:
    assert is_apt_lock_error(Output(100, "", said)) is waits


def runtime() -> Runtime:
    local = LocalHost()
    run = Run(context(), {"db-1": local}, local)
    return run.reading.make_runtime("db-1")


@pytest.mark.parametrize(
    ("systemd", "started"),
    [(True, ["systemctl", "enable", "--now", "docker"]), (False, ["service", "docker", "start"])],
)
def test_service_is_started_with_or_without_systemd(systemd: bool, started: list[str]) -> None:
    host = FakeHost("db-1")
    host.programs |= dict.fromkeys(("systemctl", "service", "sh"), lambda host, argv, stdin: Output(0, ""))
    host.programs["test"] = lambda host, argv, stdin: Output(0 if systemd else 1, "")
    start_service(
        Run(context(), {"db-1": host}, host).reading.make_runtime("db-1"),
        "docker",
        "docker version",
        deadline=5,
    )
    argv, waiting = host.journal[1:]
    assert argv == started
    assert "until said=$(docker version 2>&1)" in waiting[2]


@pytest.mark.external
def test_service_is_polled_until_it_responds(tmp_path: Path) -> None:
    """Uses a real shell, which polls every half second."""
    there = tmp_path / "there"
    threading.Timer(0.3, there.touch).start()
    start_service(runtime(), "kbpg-no-such-service", f"test -e {there}", deadline=10)
    assert there.exists()


@pytest.mark.external
def test_unresponsive_service_is_reported_with_its_last_output() -> None:
    with pytest.raises(NotConverged, match="did not respond within 1 s") as caught:
        start_service(runtime(), "kbpg-no-such-service", "echo nobody is there; false", deadline=1)
    assert "nobody is there" in caught.value.detail
    assert "kbpg-no-such-service" in str(caught.value.hint)
