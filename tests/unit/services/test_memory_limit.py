"""Memory limits are read from Docker and changed in the running container, without replacing it."""

import dataclasses
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
from tests.fakes.fake_docker import docker, image, with_docker
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import context, stage, step
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.common.errors import KbpgError
from kbpg.engine.model import Impact, Status
from kbpg.engine.run import Run
from kbpg.engine.transport.host import Output
from kbpg.services.docker import ContainersFact
from kbpg.steps.resources.container import (
    Container,
    ContainerConfiguration,
    ContainerSpec,
    MemoryCgroupFact,
    MemoryLimit,
    format_memory_limit,
)

MB, GB = 1 << 20, 1 << 30
IMAGE, INPUTS = "app:latest", "a1b2c3d4e5f6" * 5 + "0000"
PLAIN = ContainerSpec("app", IMAGE, INPUTS, ("app",), (), 30, user="999:999")
SPEC = dataclasses.replace(PLAIN, memory=GB)
CONTAINERS = ContainersFact(("app",))
STATS = ["docker", "stats", "--no-stream", "--format", "{{.MemUsage}}", "app"]


def update(memory: int, swap: int | None = None) -> list[str]:
    return [
        "docker",
        "update",
        f"--memory={memory}",
        f"--memory-swap={memory if swap is None else swap}",
        "app",
    ]


class Scenario:
    """A host, a container on it that was started with `started`, and the memory use that Docker reports."""

    def __init__(self, started: ContainerSpec) -> None:
        self.host = with_docker(FakeHost("px-1"), "/opt/kbpg")
        self.host.images = {IMAGE: image(INPUTS, IMAGE)}
        self.host.programs["docker"] = self._docker
        self.used = "24.6MiB / 1GiB"
        self.falls_over = False
        self.apply(started)

    def _docker(self, host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
        if argv[0] == "start" and self.falls_over:
            return Output(0, "app\n")
        return Output(0, f"{self.used}\n") if argv[0] == "stats" else docker(host, argv, stdin)

    def _run(self, spec: ContainerSpec) -> tuple[Run, list[Any]]:
        self.host.journal.clear()
        container = Container(spec, CONTAINERS, ContainerConfiguration("app", "/opt/kbpg/app", "1"))
        resources = [container, MemoryLimit(spec, CONTAINERS)]
        run = Run(context(), {"px-1": self.host}, FakeHost("controller"))
        return run, [step(stage(*(("px-1", each) for each in resources)))]

    def apply(self, spec: ContainerSpec) -> list[Status]:
        """Apply the resources, and return the outcomes of container and limit. The commands are in the journal."""
        run, steps = self._run(spec)
        self.report = run.apply(steps)
        return [outcome.status for outcome in self.report.outcomes]

    def plan(self, spec: ContainerSpec) -> Mapping[str, tuple[Impact, tuple[str, ...]]]:
        """Return the differences and remarks."""
        run, steps = self._run(spec)
        return {o.resource: (o.impact, o.lines) for o in run.plan(steps).outcomes if o.lines}

    @property
    def found(self) -> dict[str, Any]:
        container: dict[str, Any] = self.host.containers["app"]
        return container

    @property
    def shown(self) -> tuple[int, int]:
        return self.found["HostConfig"]["Memory"], self.found["HostConfig"]["MemorySwap"]

    def error(self) -> KbpgError:
        (failed,) = self.report.outcomes_with_status(Status.FAILED)
        assert failed.error is not None
        return failed.error


@pytest.fixture
def scenario() -> Scenario:
    """A container that was started with a limit of 1 GB."""
    return Scenario(SPEC)


def test_a_container_is_started_with_its_limit_and_without_swap(scenario: Scenario) -> None:
    assert scenario.shown == (GB, GB)
    assert scenario.apply(SPEC) == [Status.OK] * 2
    assert scenario.host.journal == []
    assert PLAIN.docker_run_command() == [
        word for word in SPEC.docker_run_command() if not word.startswith("--memory")
    ]


def test_a_container_without_a_limit_gets_one_while_running() -> None:
    scenario = Scenario(PLAIN)
    before = scenario.found["Id"]
    assert scenario.plan(SPEC) == {"memory:app": (Impact.NONE, ("limit: none → 1GB",))}
    assert scenario.apply(SPEC) == [Status.OK, Status.CHANGED]
    assert scenario.host.journal == [STATS, update(GB)]
    assert (scenario.shown, scenario.found["Id"]) == ((GB, GB), before)
    assert scenario.apply(SPEC) == [Status.OK] * 2


@pytest.mark.parametrize(
    ("memory", "asked"), [(2 * GB, []), (512 * MB, [STATS])], ids=["more", "less, for which it has to fit"]
)
def test_a_changed_limit_replaces_nothing(memory: int, asked: list[list[str]], scenario: Scenario) -> None:
    """Memory and swap change together, because Docker rejects a value that does not fit the other."""
    before = scenario.found["Id"]
    assert scenario.apply(dataclasses.replace(SPEC, memory=memory)) == [Status.OK, Status.CHANGED]
    assert scenario.host.journal == [*asked, update(memory)]
    assert (scenario.shown, scenario.found["Id"]) == ((memory, memory), before)


def test_a_limit_is_removed_while_running(scenario: Scenario) -> None:
    """Docker cannot remove a limit, so one that no host can reach stands for none."""
    assert scenario.plan(PLAIN) == {"memory:app": (Impact.NONE, ("limit: 1GB → none",))}
    assert scenario.apply(PLAIN) == [Status.OK, Status.CHANGED]
    assert scenario.host.journal == [update(1 << 60, 1 << 61)]
    assert scenario.apply(PLAIN) == [Status.OK] * 2
    assert scenario.apply(SPEC) == [Status.OK, Status.CHANGED]
    assert scenario.shown == (GB, GB)


@pytest.mark.parametrize(
    ("memory", "swap", "lines"),
    [
        (2 * GB, 2 * GB, "limit: 2GB → 1GB"),
        (GB, 3 * GB, "limit: 1GB, with swap 3GB → 1GB"),
        (0, 0, "limit: none → 1GB"),
    ],
)
def test_a_manually_changed_limit_is_detected_and_repaired(
    memory: int, swap: int, lines: str, scenario: Scenario
) -> None:
    scenario.found["HostConfig"].update(Memory=memory, MemorySwap=swap)
    assert scenario.plan(SPEC) == {"memory:app": (Impact.NONE, (lines,))}
    assert scenario.apply(SPEC) == [Status.OK, Status.CHANGED]
    assert scenario.shown == (GB, GB)


def test_a_kernel_without_swap_accounting_causes_no_change(scenario: Scenario) -> None:
    scenario.found["HostConfig"]["MemorySwap"] = -1
    assert scenario.plan(SPEC) == {}


@pytest.mark.parametrize("memory", [0, 2 * GB])
def test_a_kernel_without_memory_cgroup_gives_a_note_and_no_change(memory: int, scenario: Scenario) -> None:
    """Docker ignores the limit with a warning, and would do so again."""
    scenario.host.answers[MemoryCgroupFact] = lambda host, question: Output(0, "")
    scenario.found["HostConfig"].update(Memory=memory, MemorySwap=memory)
    remark = "`memory_limit` has no effect: this host's kernel has no memory cgroup"
    assert scenario.plan(SPEC) == {"memory:app": (Impact.NONE, (remark,))}
    assert scenario.apply(SPEC) == [Status.OK] * 2
    assert scenario.host.journal == []
    assert scenario.plan(PLAIN) == {}


@pytest.mark.parametrize("used", ["1.001GiB / 23.5GiB", "2TiB / 4TiB", "1025MiB / 2GiB"])
def test_a_limit_below_current_usage_is_refused(used: str) -> None:
    scenario = Scenario(PLAIN)
    scenario.used = used
    assert scenario.apply(SPEC) == [Status.OK, Status.FAILED]
    assert scenario.host.journal == [STATS]
    assert "of memory, more than the new limit of 1GB" in scenario.error().message
    assert "app.memory_limit" in (scenario.error().hint or "")
    assert scenario.shown == (0, 0)


@pytest.mark.parametrize("used", ["1GiB / 23.5GiB", "1024MiB / 2GiB", "0B / 0B", "712KiB / 2GiB"])
def test_a_limit_that_is_enough_is_not_refused(used: str) -> None:
    scenario = Scenario(PLAIN)
    scenario.used = used
    assert scenario.apply(SPEC) == [Status.OK, Status.CHANGED]


@pytest.mark.parametrize("said", ["-- / --", "", "much"])
def test_nothing_is_changed_if_usage_is_unknown(said: str) -> None:
    scenario = Scenario(PLAIN)
    scenario.used = said
    assert scenario.apply(SPEC) == [Status.OK, Status.FAILED]
    assert scenario.error().message == f"px-1: could not read the memory usage of app from Docker: {said}"
    assert scenario.shown == (0, 0)


def test_the_limit_of_an_exited_container_is_changed_without_a_usage_check() -> None:
    """The limit may be the reason why it exited."""
    scenario = Scenario(PLAIN)
    scenario.found["State"]["Status"] = "exited"
    scenario.falls_over = True
    assert scenario.apply(SPEC) == [Status.FAILED, Status.CHANGED]
    assert [argv[1] for argv in scenario.host.journal if argv[0] == "docker"] == ["start", "update"]
    assert scenario.shown == (GB, GB)


@pytest.mark.parametrize("label", ["0" * 12, None], ids=["an older spec", "not kbpg's"])
def test_no_limit_change_is_planned_for_a_container_that_will_be_replaced(label: str | None) -> None:
    scenario = Scenario(PLAIN)
    scenario.found["Config"]["Labels"].update({"kbpg.spec": label})
    assert list(scenario.plan(SPEC)) == ["container:app"]
    assert scenario.apply(SPEC) == [Status.CHANGED, Status.OK]
    assert scenario.shown == (GB, GB)


def test_a_container_that_was_just_replaced_is_not_changed_again() -> None:
    scenario = Scenario(PLAIN)
    scenario.found["Config"]["User"] = "0:0"  # by hand, so that the label is still that of the spec
    assert list(scenario.plan(SPEC)) == ["container:app", "memory:app"]
    assert scenario.apply(SPEC) == [Status.CHANGED] * 2
    assert [argv[1] for argv in scenario.host.journal if argv[0] == "docker"] == ["run"]
    assert scenario.shown == (GB, GB)


@pytest.mark.parametrize(
    ("memory", "swap", "text"),
    [
        (0, 0, "none"),
        (GB, GB, "1GB"),
        (700 * MB, -1, "700MB"),
        (GB, 2 * GB, "1GB, with swap 2GB"),
        (1 << 60, 1 << 61, "none"),
        (9223372036854771712, 9223372036854771712, "none"),  # how cgroups v1 spell it
    ],
)
def test_limits_as_text(memory: int, swap: int, text: str) -> None:
    assert format_memory_limit(memory, swap) == text


@pytest.mark.external
@pytest.mark.parametrize(
    ("files", "kept"),
    [
        ({"cgroup.controllers": "cpuset cpu io memory hugetlb pids\n"}, True),
        ({"cgroup.controllers": "memory\n"}, True),
        ({"cgroup.controllers": "cpuset cpu io pids\n"}, False),
        ({"cgroup.controllers": "\n"}, False),
        ({"memory/memory.limit_in_bytes": "9223372036854771712\n"}, True),
        ({"cpu/cpu.shares": "1024\n"}, False),
        ({}, False),
        (None, False),
    ],
    ids=["v2", "v2 alone", "v2 without", "v2 with nothing", "v1", "v1 without", "empty", "no cgroups"],
)
def test_memory_cgroup_detection_in_a_real_shell(
    files: dict[str, str] | None, kept: bool, tmp_path: Path
) -> None:
    groups = tmp_path / "cgroup"
    for name, content in (files or {}).items():
        (groups / name).parent.mkdir(parents=True, exist_ok=True)
        (groups / name).write_text(content)
    if files == {}:
        groups.mkdir()
    script = MemoryCgroupFact().script.replace("/sys/fs/cgroup", str(groups))
    done = subprocess.run(
        ["sh", "-c", script], capture_output=True, text=True, timeout=HANG_TIMEOUT, check=False
    )
    assert done.stderr == ""
    assert MemoryCgroupFact().parse(Output(done.returncode, done.stdout, done.stderr)) is kept
