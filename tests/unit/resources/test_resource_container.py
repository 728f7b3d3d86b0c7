"""Containers and their loaded configuration: drift of every option is detected and fixed in order."""

import dataclasses
import json
import os
import subprocess
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest
from tests.fakes.fake_docker import SYSTEM, image, with_docker
from tests.fakes.fake_host import FakeFile, FakeHost
from tests.fakes.shell_answers import answers_of
from tests.fakes.small_cluster import context, knowing, runtime, stage, step
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.common.errors import HostError
from kbpg.engine.facts import NotKnown, ShellFact
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.model import Change, Impact, Runtime, Status
from kbpg.engine.run import Run
from kbpg.engine.transport.host import Output
from kbpg.services.docker import ContainersFact, Image, ImagesFact
from kbpg.services.files import FileFact, combined_digest
from kbpg.services.machine import DockerDaemon, SystemFact
from kbpg.steps.resources.container import (
    Container,
    ContainerConfiguration,
    ContainerSpec,
    DockerHealthCheck,
    LoadedBeforeReplacement,
    LoadedConfiguration,
    parse_container_state,
    read_log_tail,
    run_command_from_inspect,
)
from kbpg.steps.resources.files import File

IMAGE, INPUTS = "app:latest", "a1b2c3d4e5f6" * 5 + "0000"
SPEC = ContainerSpec(
    name="app",
    image=IMAGE,
    inputs=INPUTS,
    command=("app", "--config", "/etc/app"),
    mounts=("/opt/app:/etc/app:ro", "/opt/data:/data:rw"),
    stop_timeout=30,
    shm_size=1 << 30,
    tmpfs=("/run/app:size=1m",),
    restart_for="192.0.2.1:7000",
    user="999:999",
    pids_limit=256,
    open_files=20_000,
    health=DockerHealthCheck("app --ping"),
)
CONTAINERS = ContainersFact(("app", "other"))
PATH, MARKER = "/opt/app/app.conf", "/opt/kbpg/app"
CONTENT = b"new\n"
SERVER = SystemFact().parse(Output(0, SYSTEM))
CONFIG = ContainerConfiguration("app", MARKER, combined_digest([CONTENT]))
TAKE_AWAY, PACK_LOG = ["kbpg-take-away", "app", "30"], ["kbpg-pack-logs"]
"""The scripts of services/saved_logs.py, the first with its arguments."""
WRITE_MARKER = ["write", MARKER, "0:0", "0600"]


def host() -> FakeHost:
    """Return a host with the image and no container."""
    made = with_docker(FakeHost("px-1"), "/opt/app", "/opt/kbpg")
    made.images = {IMAGE: image(INPUTS, IMAGE)}
    return made


class Scenario:
    """A host, the resources of one service on it, and how often that was reloaded."""

    def __init__(self, spec: ContainerSpec = SPEC) -> None:
        self.host = host()
        self.reloads: list[str] = []
        self.refuses: HostError | None = None
        self.file = File(PATH, CONTENT, marker=MARKER)
        self.container = Container(spec, CONTAINERS, CONFIG)
        self.loaded = LoadedConfiguration(CONFIG, CONTAINERS, self._reload, [self.file])

    def _reload(self, runtime: Runtime) -> None:
        self.reloads.append(runtime.host.name)
        if self.refuses:
            raise self.refuses

    def apply(self) -> list[Status]:
        """Apply the resources, and return the outcomes of file, container and reload. The commands are in the
        journal.
        """
        self.host.journal.clear()
        self.reloads.clear()
        run = Run(context(), {"px-1": self.host}, FakeHost("controller"))
        self.report = run.apply(
            [step(stage(*(("px-1", r) for r in (self.file, self.container, self.loaded))))]
        )
        return [outcome.status for outcome in self.report.outcomes]

    def plan(self) -> Mapping[str, tuple[Impact, tuple[str, ...]]]:
        run = Run(context(), {"px-1": self.host}, FakeHost("controller"))
        outcomes = run.plan([step(stage(("px-1", self.container), ("px-1", self.loaded)))]).outcomes
        return {o.resource: (o.impact, o.lines) for o in outcomes}

    @property
    def did(self) -> list[list[str]]:
        """The commands that ran, with scripts shown by name."""
        scripts = {"kbpg-take-away": 6, "kbpg-pack-logs": 4}
        return [argv[3 : scripts[argv[3]]] if argv[0] == "sh" else argv for argv in self.host.journal]

    @property
    def inspected(self) -> dict[str, Any]:
        found: dict[str, Any] = self.host.containers["app"]
        return found


@pytest.fixture
def scenario() -> Scenario:
    """A service in its desired state."""
    scenario = Scenario()
    assert Status.FAILED not in scenario.apply()
    assert scenario.apply() == [Status.OK] * 3
    return scenario


# --- containers --------------------------------------------------------------------------------------


def test_new_container_matches_its_spec() -> None:
    scenario = Scenario()
    assert scenario.apply() == [Status.CHANGED, Status.CHANGED, Status.OK]
    assert scenario.host.journal == [
        ["rm", "-f", MARKER],
        ["write", PATH, "0:0", "0644"],
        SPEC.docker_run_command(SERVER),
        WRITE_MARKER,
    ]
    assert SPEC.actual_state(scenario.inspected) == SPEC.expected_state()
    assert scenario.reloads == []
    assert scenario.apply() == [Status.OK] * 3
    assert scenario.host.journal == []


def test_container_is_recreated_from_its_inspect_output(scenario: Scenario) -> None:
    before = scenario.inspected
    scenario.host.containers.clear()
    scenario.host.run(run_command_from_inspect(before))
    assert parse_container_state(scenario.inspected) == parse_container_state(before)
    assert {**scenario.inspected, "Id": ""} == {**before, "Id": ""}


DRIFTS: dict[str, Callable[[dict[str, Any]], object]] = {
    "image": lambda c: c["Config"]["Labels"].update({"kbpg.inputs": "0" * 64}),
    "spec": lambda c: c["Config"]["Labels"].pop("kbpg.spec"),
    "command": lambda c: c["Config"].update(Cmd=["sleep", "infinity"]),
    "restart": lambda c: c["HostConfig"]["RestartPolicy"].update(Name="no"),
    "network": lambda c: c["HostConfig"].update(NetworkMode="bridge"),
    "mounts": lambda c: c["HostConfig"].update(Binds=["/opt/app:/etc/app:rw", "/opt/data:/data:rw"]),
    "tmpfs": lambda c: c["HostConfig"].update(Tmpfs=None),
    "ulimits": lambda c: c["HostConfig"].update(Ulimits=[{"Name": "nofile", "Soft": 9, "Hard": 1024}]),
    "shm_size": lambda c: c["HostConfig"].update(ShmSize=64 << 20),
    "stop_timeout": lambda c: c["Config"].update(StopTimeout=None),
    "privileged": lambda c: c["HostConfig"].update(Privileged=True),
    "user": lambda c: c["Config"].update(User="0:0"),
    "read_only": lambda c: c["HostConfig"].update(ReadonlyRootfs=False),
    "cap_drop": lambda c: c["HostConfig"].update(CapDrop=None),
    "cap_add": lambda c: c["HostConfig"].update(CapAdd=["SYS_ADMIN"]),
    "security_opt": lambda c: c["HostConfig"].update(SecurityOpt=["no-new-privileges", "seccomp=unconfined"]),
    "pids_limit": lambda c: c["HostConfig"].update(PidsLimit=100_000),
    "health": lambda c: c["Config"].pop("Healthcheck"),
}


def test_every_compared_option_has_a_drift_case() -> None:
    assert {"status", *DRIFTS} == set(SPEC.expected_state())


@pytest.mark.parametrize("option", DRIFTS)
def test_drift_of_each_option_recreates_the_container(option: str, scenario: Scenario) -> None:
    before = scenario.inspected["Id"]
    DRIFTS[option](scenario.inspected)
    impact, lines = scenario.plan()["container:app"]
    assert impact is Impact.RESTART
    assert [line.split(":")[0] for line in lines] == [option]
    assert scenario.apply() == [Status.OK, Status.CHANGED, Status.OK]
    assert scenario.did == [TAKE_AWAY, SPEC.docker_run_command(SERVER), PACK_LOG, WRITE_MARKER]
    assert scenario.inspected["Id"] != before
    assert scenario.reloads == []
    assert scenario.apply() == [Status.OK] * 3


def test_daemon_json_defaults_are_not_drift(scenario: Scenario) -> None:
    # As Docker 26.1 shows it: `default-ulimits`, `log-opts`, `default-ipc-mode`, `default-runtime` …
    scenario.inspected["HostConfig"].update(
        Ulimits=[{"Name": "nofile", "Soft": 1024, "Hard": 64_000}, {"Name": "core", "Soft": 0, "Hard": 0}],
        LogConfig={"Type": "json-file", "Config": {"max-size": "20m", "max-file": "5", "compress": "true"}},
        IpcMode="shareable",
        CgroupnsMode="private",
        CgroupParent="/limited",
        Runtime="crun",
        Init=True,
        Dns=["192.0.2.53"],
    )
    assert scenario.apply() == [Status.OK] * 3
    assert scenario.host.journal == []


def test_host_user_namespace_is_used_with_userns_remap() -> None:
    assert "--userns=host" not in SPEC.docker_run_command(SERVER)
    remapped = DockerDaemon(security=frozenset({"seccomp", "userns"}))
    assert "--userns=host" in SPEC.docker_run_command(dataclasses.replace(SERVER, daemon=remapped))


def test_low_default_open_files_limit_is_overridden(scenario: Scenario) -> None:
    assert "--ulimit=nofile=1048576:1048576" in SPEC.docker_run_command(SERVER)
    assert "--ulimit=nofile=30000:30000" in SPEC.docker_run_command(
        dataclasses.replace(SERVER, open_files=30_000)
    )
    assert "--ulimit=nofile=1048576:1048576" in SPEC.docker_run_command(
        dataclasses.replace(SERVER, open_files=1 << 30)
    )
    assert not [
        word
        for word in dataclasses.replace(SPEC, open_files=0).docker_run_command(SERVER)
        if "nofile" in word
    ]
    # An older container without its own limit, and a `default-ulimits` that was added later
    scenario.inspected["HostConfig"]["Ulimits"] = [{"Name": "nofile", "Soft": 1024, "Hard": 4096}]
    assert scenario.plan()["container:app"] == (Impact.RESTART, ("ulimits: nofile=4096 → ",))
    assert scenario.apply() == [Status.OK, Status.CHANGED, Status.OK]
    assert scenario.apply() == [Status.OK] * 3


@pytest.mark.parametrize(("inherited", "enough"), [(1 << 20, True), (4096, False)])
def test_container_without_an_open_files_limit_inherits_one(
    inherited: int, enough: bool, scenario: Scenario
) -> None:
    scenario.inspected["HostConfig"]["Ulimits"] = None
    system = SystemFact().parse(Output(0, SYSTEM.replace("hard=1048576", f"hard={inherited}")))
    scenario.inspected["HostConfig"]["Ulimits"] = None
    known = {CONTAINERS.key: {"app": scenario.inspected}, SystemFact().key: system}
    have = scenario.container.have(knowing({"px-1": known}, "px-1"))
    assert (have == SPEC.expected_state()) is enough


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("image", "app:other"),
        ("command", ("app",)),
        ("mounts", ("/opt/app:/etc/app:ro",)),
        ("stop_timeout", 31),
        ("shm_size", 1 << 20),
        ("tmpfs", ()),
        ("restart_for", "192.0.2.2:7000"),
        ("user", "998:998"),
        ("pids_limit", 512),
        ("health", DockerHealthCheck("app --ping", interval=10)),
        ("health", DockerHealthCheck("app --pong")),
        ("health", None),
        ("memory", 1 << 30),
    ],
)
def test_each_field_of_a_spec_is_in_its_digest_or_its_state(name: str, value: Any) -> None:
    other = dataclasses.replace(SPEC, **{name: value})
    if name in ("image", "memory"):
        # An image's contents matter, not its name; memory is changed in place (test_memory_limit.py)
        assert other.digest() == SPEC.digest()
        assert other.expected_state() == SPEC.expected_state()
    else:
        assert other.digest() != SPEC.digest()
        assert other.expected_state() != SPEC.expected_state()


PLAIN = ContainerSpec("app", IMAGE, INPUTS, ("app",), (), 30, user="", pids_limit=0)


def test_spec_without_newer_options_keeps_its_command_line_and_digest() -> None:
    """Its digest is unchanged, so a kbpg with more options restarts no container that does not use them."""
    assert PLAIN._docker_run_options() == [
        *("--restart", "unless-stopped", "--network", "host", "--security-opt", "no-new-privileges"),
        *("--stop-timeout", "30", "--shm-size", "67108864", "--log-driver=json-file"),
        *("--log-opt=max-size=20m", "--log-opt=max-file=5", "--read-only", "--cap-drop=ALL"),
    ]
    assert PLAIN.digest() == "ccacfa879b11"


def test_options_missing_from_inspect_output_get_defaults() -> None:
    shown = {
        "State": {"Status": "running"},
        "Config": {},
        "HostConfig": {
            "RestartPolicy": {"Name": "no"},
            "NetworkMode": "host",
            "ShmSize": 1,
            "Privileged": False,
        },
    }
    found = parse_container_state(shown)
    names = ("user", "read_only", "cap_drop", "cap_add", "security_opt", "pids_limit", "health")
    assert [found[name] for name in names] == ["", False, "", "", "", 0, "disabled"]


@pytest.mark.parametrize("shown", [None, 0, -1])
def test_unsupported_pids_limit_restarts_nothing(shown: int | None, scenario: Scenario) -> None:
    """Docker ignores it with a warning, and would do so again."""
    scenario.inspected["HostConfig"]["PidsLimit"] = shown
    assert scenario.apply() == [Status.OK] * 3
    assert scenario.host.journal == []


def test_manually_started_container_without_a_pids_limit_differs(scenario: Scenario) -> None:
    scenario.inspected["HostConfig"]["PidsLimit"] = None
    scenario.inspected["Config"]["Labels"]["kbpg.spec"] = "0" * 12
    assert [line.split(":")[0] for line in scenario.plan()["container:app"][1]] == ["spec", "pids_limit"]


@pytest.mark.parametrize("health", ["starting", "unhealthy", "healthy"])
def test_health_status_is_not_drift(health: str, scenario: Scenario) -> None:
    scenario.inspected["State"]["Health"] = {"Status": health, "FailingStreak": 3}
    assert scenario.apply() == [Status.OK] * 3


@pytest.mark.parametrize(
    "options",
    [
        ["no-new-privileges:true"],
        ["no-new-privileges=true"],
        ["label=type:container_t", "no-new-privileges"],
        ["no-new-privileges", "label:disable"],
    ],
)
def test_equivalent_security_options_and_selinux_labels_are_not_drift(
    options: list[str], scenario: Scenario
) -> None:
    scenario.inspected["HostConfig"]["SecurityOpt"] = options
    assert scenario.apply() == [Status.OK] * 3


def test_the_image_is_compared_by_its_inputs_alone() -> None:
    other = dataclasses.replace(SPEC, inputs="f" * 64)
    assert other.digest() == SPEC.digest()
    assert {
        name for name in SPEC.expected_state() if SPEC.expected_state()[name] != other.expected_state()[name]
    } == {"image"}


@pytest.mark.parametrize(
    ("status", "verb", "marked"),
    [
        ("exited", "start", True),
        ("created", "start", True),
        ("dead", "start", True),
        ("restarting", "restart", True),
        ("paused", "unpause", False),
    ],
)
def test_stopped_container_is_started_without_being_recreated(
    status: str, verb: str, marked: bool, scenario: Scenario
) -> None:
    before = scenario.inspected["Id"]
    scenario.inspected["State"]["Status"] = status
    impact, lines = scenario.plan()["container:app"]
    assert (impact, lines) == (Impact.NONE, (f"status: {status} → running",))
    assert scenario.apply() == [Status.OK, Status.CHANGED, Status.OK]
    assert scenario.host.journal == [["docker", verb, "app"], *([WRITE_MARKER] if marked else [])]
    assert scenario.inspected["Id"] == before


def test_replacing_a_stopped_container_has_no_impact(
    scenario: Scenario,
) -> None:
    scenario.inspected["State"]["Status"] = "exited"
    DRIFTS["user"](scenario.inspected)
    assert scenario.plan()["container:app"][0] is Impact.NONE
    scenario.apply()
    assert scenario.did == [TAKE_AWAY, SPEC.docker_run_command(SERVER), PACK_LOG, WRITE_MARKER]


def test_rollback_keeps_the_log_of_the_failed_container(scenario: Scenario) -> None:
    before = parse_container_state(scenario.inspected)
    place = make_cluster_runtime(context(), {"px-1": scenario.host}, FakeHost("controller")).for_place("px-1")
    place.refresh_facts({"px-1": (CONTAINERS,)})
    undo = scenario.container.prepare_undo(place, Change(before, {**SPEC.expected_state(), "user": "1:1"}))
    assert undo
    scenario.host.containers["app"]["Config"]["User"] = "1:1"
    scenario.host.programs["sed"] = lambda *_: Output(0, "")
    scenario.host.journal.clear()
    undo(place)
    assert [words[0] for words in scenario.did] == ["kbpg-take-away", "docker", "kbpg-pack-logs", "sed"]
    assert scenario.did[0] == ["kbpg-take-away", "app", "0"]  # at once: clients wait
    assert parse_container_state(scenario.inspected) == before


def test_crashing_container_fails_with_its_log_tail(scenario: Scenario) -> None:
    scenario.inspected["State"]["Status"] = "exited"
    programs = dict(scenario.host.programs)

    def falls_over(host: FakeHost, argv: Any, stdin: bytes) -> Output:
        return Output(0, "app") if argv[0] == "start" else programs["docker"](host, argv, stdin)

    scenario.host.programs["docker"] = falls_over
    assert Status.FAILED in scenario.apply()
    (failed,) = scenario.report.outcomes_with_status(Status.FAILED)
    assert failed.error is not None
    assert failed.error.message == "did not reach the desired state: status: exited → running"
    assert failed.error.detail == (
        "ran `docker start app`, exit 0",
        f"ran write {MARKER}",
        "last lines of the container's log:",
        "  one line",
        "  FATAL:  another",
    )


def test_log_tail_of_a_disconnected_host_is_empty() -> None:
    assert read_log_tail(runtime("px-1", {}), "app", "px-2") == []


# --- loaded ------------------------------------------------------------------------------------------


def test_manually_changed_file_is_rewritten_and_reloaded(scenario: Scenario) -> None:
    scenario.host.files[PATH].content = b"by hand\n"
    assert scenario.apply() == [Status.CHANGED, Status.OK, Status.CHANGED]
    assert scenario.host.journal == [["rm", "-f", MARKER], ["write", PATH, "0:0", "0644"], WRITE_MARKER]
    assert scenario.reloads == ["px-1"]


def test_run_interrupted_before_the_reload_is_finished_by_the_next(scenario: Scenario) -> None:
    scenario.host.files[PATH].content = b"old\n"
    scenario.refuses = HostError("px-1", "does not answer")
    assert scenario.apply() == [Status.CHANGED, Status.OK, Status.FAILED]
    assert MARKER not in scenario.host.files
    scenario.refuses = None
    assert scenario.plan()["loaded:app"] == (Impact.RELOAD, ("the configuration on disk is not loaded",))
    assert scenario.apply() == [Status.OK, Status.OK, Status.CHANGED]
    assert scenario.reloads == ["px-1"]
    assert scenario.apply() == [Status.OK] * 3


@pytest.mark.parametrize(
    "marker",
    [b"", b"config=other container=x\n", b"nonsense", None],
    ids=["empty", "other", "nonsense", "none"],
)
def test_mismatched_marker_causes_a_reload(marker: bytes | None, scenario: Scenario) -> None:
    scenario.host.files.pop(MARKER)
    if marker is not None:
        scenario.host.files[MARKER] = FakeFile(marker)
    assert scenario.apply() == [Status.OK, Status.OK, Status.CHANGED]
    assert scenario.reloads == ["px-1"]


def test_manually_recreated_container_is_reloaded(scenario: Scenario) -> None:
    scenario.inspected["Id"] = "f" * 64
    assert scenario.apply() == [Status.OK, Status.OK, Status.CHANGED]
    assert scenario.reloads == ["px-1"]


@pytest.mark.parametrize("drift", ["user", "status"])
def test_started_container_is_not_also_reloaded(drift: str, scenario: Scenario) -> None:
    """A run died between writing the file and reloading, and the container is also down or must be recreated."""
    scenario.host.files.pop(MARKER)
    if drift == "status":
        scenario.inspected["State"]["Status"] = "exited"
    else:
        DRIFTS[drift](scenario.inspected)
    scenario.refuses = HostError("px-1", "does not listen yet")
    assert Status.FAILED not in scenario.apply()
    assert scenario.reloads == []
    assert scenario.apply() == [Status.OK] * 3


# --- Docker's output ---------------------------------------------------------------------------------


def asked(fact: ShellFact[Any], directory: Path, script: str | None) -> Any:
    """Run the query with this script as `docker`, or without any."""
    directory.mkdir()
    if script is not None:
        program = directory / "docker"
        program.write_text(f"#!/bin/sh\n{script}\n")
        program.chmod(0o755)
    for name in ("sh", "printf"):
        found = next(p for p in ("/bin", "/usr/bin") if Path(p, name).exists())
        (directory / name).symlink_to(Path(found, name))
    done = subprocess.run(
        ["/bin/sh", "-c", fact.script],
        capture_output=True,
        text=True,
        env={"PATH": str(directory)},
        timeout=HANG_TIMEOUT,
    )
    return fact.parse(Output(done.returncode, done.stdout, done.stderr))


APP = {"Name": "/app", "Id": "abc", "State": {}}
FOUND = json.dumps([APP])


@pytest.mark.external
@pytest.mark.parametrize(
    ("script", "answer"),
    [
        (None, {}),  # no Docker
        ("[ $1 = version ] || { echo []; exit 1; }", {}),  # nothing of that name
        (f"echo '{FOUND}'", {"app": APP}),
        (f"echo '{FOUND}'; exit 1", {"app": APP}),  # some of the names are missing
        ("exit 1", "Docker is not responding"),
    ],
    ids=["no docker", "none", "one", "one of two", "no daemon"],
)
def test_containers_fact_in_a_real_shell(script: str | None, answer: object, tmp_path: Path) -> None:
    try:
        found = asked(CONTAINERS, tmp_path / "bin", script)
    except NotKnown as silence:
        found = silence.reason
    assert found == answer


DOCKER = """
[ $1 = inspect ] || exit 9
shift
echo '[{"Name": "/app", "State": {}}, {"RepoTags": ["app:latest"], "Config": {"Labels": {"kbpg.inputs": "abc"}}},'
echo ' {"Name": "other", "Driver": "bridge"}, {"RepoTags": null, "Config": {}}]'
"""
"""Prints the objects that exist, of every type."""
FOUND_APART = """
case "$1" in
    container) echo '[{"Name": "/app", "State": {}}]' ;;
    image) echo '[]'; exit 1 ;;
    version) ;;
    *) exit 1 ;;
esac
"""
"""Fails for a combined inspect, but not for containers alone."""


@pytest.mark.external
@pytest.mark.parametrize(
    ("docker", "label"),
    [
        (DOCKER, {"app:latest": "abc"}),
        (f"{DOCKER} echo Error: No such object: b:1 >&2; exit 1", {"app:latest": "abc"}),
        (f"{DOCKER} echo Error: No such object: b:1 >&2; echo EOF >&2; exit 1", None),
        (f"{DOCKER} exit 1", None),
        (FOUND_APART, {}),
        ("exit 1", None),
    ],
    ids=["all", "one is missing", "another error", "silent failure", "no combined output", "no daemon"],
)
def test_containers_and_images_are_inspected_in_one_call(
    docker: str, label: dict[str, str] | None, tmp_path: Path
) -> None:
    images = ImagesFact(("app:latest", "b:1"))
    program = tmp_path / "docker"
    program.write_text(f"#!/bin/sh\n{docker}")
    program.chmod(0o755)
    answers = answers_of([CONTAINERS, images], programs=tmp_path)
    if label is None:
        assert {answer.status for answer in answers.values()} == {46}
        return
    assert CONTAINERS.parse(answers[CONTAINERS.key]) == {"app": {"Name": "/app", "State": {}}}
    assert {name: each.inputs for name, each in images.parse(answers[images.key]).items()} == label
    others = ContainersFact(("elsewhere",))
    assert others.parse(answers[CONTAINERS.key]) == {}


@pytest.mark.external
def test_the_names_are_quoted(tmp_path: Path) -> None:
    fact = ContainersFact(("it's; touch hacked",))
    log = tmp_path / "arguments"
    asked(fact, tmp_path / "bin", f'for word; do printf "%s\\n" "$word"; done >> {log}')
    assert log.read_text().splitlines()[:3] == ["container", "inspect", "it's; touch hacked"]
    assert not Path("hacked").exists()
    assert os.sep in str(log)


@pytest.mark.parametrize("labels", [None, {}, {"kbpg.inputs": "abc"}])
def test_images_by_their_label(labels: dict[str, str] | None) -> None:
    fact = ImagesFact(("app:latest", "b:1"))
    shown = [{"RepoTags": ["app:latest", "elsewhere:2"], "Config": {"Labels": labels}}]
    wanted = (labels or {}).get("kbpg.inputs", "")
    assert fact.parse(Output(0, json.dumps(shown))) == {"app:latest": Image(wanted)}


# --- ahead of a replacement --------------------------------------------------------------------------

ANSWERS = ContainersFact(("other",))
"""Any fact can show whether the service responds."""


def ahead(scenario: Scenario, spec: ContainerSpec) -> LoadedBeforeReplacement:
    return LoadedBeforeReplacement(scenario.loaded, Container(spec, CONTAINERS, CONFIG), ANSWERS)


def applied_ahead(scenario: Scenario, spec: ContainerSpec) -> Status:
    scenario.reloads.clear()
    run = Run(context(), {"px-1": scenario.host}, FakeHost("controller"))
    (outcome,) = run.apply([step(stage(("px-1", ahead(scenario, spec))))]).outcomes
    return outcome.status


def test_container_to_be_replaced_is_reloaded_first(scenario: Scenario) -> None:
    del scenario.host.files[MARKER]
    assert applied_ahead(scenario, dataclasses.replace(SPEC, restart_for="192.0.2.9:7000")) is Status.CHANGED
    assert scenario.reloads == ["px-1"]
    assert applied_ahead(scenario, dataclasses.replace(SPEC, restart_for="192.0.2.9:7000")) is Status.OK


def test_unchanged_container_is_not_reloaded_first(scenario: Scenario) -> None:
    del scenario.host.files[MARKER]
    assert applied_ahead(scenario, SPEC) is Status.OK
    assert scenario.reloads == []


def test_unresponsive_service_is_not_reloaded_first(scenario: Scenario) -> None:
    del scenario.host.files[MARKER]
    facts = knowing({"px-1": {CONTAINERS.key: scenario.host.containers, FileFact(MARKER).key: None}}, "px-1")
    resource = ahead(scenario, dataclasses.replace(SPEC, restart_for="192.0.2.9:7000"))
    assert resource.have(facts) == resource.want(facts)
