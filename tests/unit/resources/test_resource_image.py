"""Images: where they are built, and how they are transferred to the hosts."""

import dataclasses
import io
import json
import tarfile
from collections.abc import Sequence

import pytest
from tests.fakes.fake_docker import docker, image, with_docker
from tests.fakes.fake_host import FakeHost, UnsupportedByFake
from tests.fakes.small_cluster import DATABASES, context, stage, step

from kbpg.common.errors import CommandFailed, HostError, KbpgError
from kbpg.engine.facts import Facts, FactStore
from kbpg.engine.model import CONTROLLER, Placed, Status
from kbpg.engine.run import Run
from kbpg.engine.transport.host import Output
from kbpg.services.docker import Image, ImagesFact
from kbpg.services.pgbackrest_version import Installed, VersionChoice
from kbpg.steps.resources import image_build
from kbpg.steps.resources.image import SWAP_TAGS_SCRIPT, Images
from kbpg.steps.resources.image_build import ImageSpec

ONE = ImageSpec(
    "one:latest", "1" * 64, lambda: {"b.txt": b"two", "Dockerfile": b"FROM x\n"}, ("--network", "host")
)
TWO = ImageSpec("two:latest", "2" * 64, lambda: {"Dockerfile": b"FROM one\n"})
NAMES = [ONE.name, TWO.name]
PACK_ZSTD = ["sh", "-c", 'docker save "$@" | nice zstd -q -1 -T0', "sh", *NAMES]
PACK_GZIP = ["sh", "-c", 'docker save "$@" | nice gzip -1', "sh", *NAMES]
LOAD_ZSTD, LOAD_GZIP = ["sh", "-c", "nice zstd -dc | docker load"], ["docker", "load"]


class Builder(FakeHost):
    """A host whose Docker builds, saves and loads. A saved archive is its images' labels as JSON."""

    zstd = True
    usable = True
    full = False
    load_output = "Loaded image"
    architecture = "amd64"


def sh(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
    assert isinstance(host, Builder)
    words = ["sh", *argv]
    if words == ["sh", "-c", "command -v zstd"]:
        return Output(0 if host.zstd else 127, "")
    if words in (PACK_ZSTD, PACK_GZIP):
        form = "zstd" if words == PACK_ZSTD else "gzip"
        return Output(0, f"{form}:" + json.dumps({name: host.images[name] for name in NAMES}))
    if words == LOAD_ZSTD:
        return load(host, "zstd", stdin)
    if words[2] == SWAP_TAGS_SCRIPT:
        current, previous = words[4:]
        replaced = host.images.get(current)
        tag(host, previous, current)
        if replaced:
            host.images[previous] = {**replaced, "RepoTags": [previous]}
        return Output(0, "")
    raise UnsupportedByFake(str(words))


def tag(host, source, target):
    host.images[target] = {**host.images[source], "RepoTags": [target]}


def load(host: Builder, form: str, stdin: bytes) -> Output:
    found, _, images = stdin.decode().partition(":")
    if host.full or found != form:
        return Output(1, "", "no space left on device")
    host.images |= json.loads(images)
    return Output(0, host.load_output)


def env(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
    assert argv[:3] == ["DOCKER_BUILDKIT=0", "docker", "build"]
    assert argv[-1] == "-"
    inputs = argv[argv.index("--label") + 1].removeprefix("kbpg.inputs=")
    name = argv[argv.index("--tag") + 1]
    with tarfile.open(fileobj=io.BytesIO(stdin)) as tar:
        assert tar.getnames()[0] == "Dockerfile"
    host.images[name] = image(inputs, name) | {"Architecture": host.architecture}
    return Output(0, "Successfully built")


def docker_too(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
    assert isinstance(host, Builder)
    if list(argv) == ["load"]:
        return load(host, "gzip", stdin)
    if argv[0] == "version":
        return Output(0, f"{host.architecture}\n") if host.usable else Output(1, "", "Cannot connect")
    if argv[0] == "tag":
        tag(host, *argv[1:])
        return Output(0, "")
    if argv[0] == "rmi":
        return Output(0 if host.images.pop(argv[1], None) else 1, "")
    return docker(host, argv, stdin)


class Scenario:
    def __init__(self, settings: str = "") -> None:
        self.hosts = {name: self._host(name) for name in DATABASES}
        self.controller = self._host(CONTROLLER)
        self.context = context(settings)

    def _host(self, name: str) -> Builder:
        host = Builder(name)
        with_docker(host)
        host.programs |= {"sh": sh, "env": env, "docker": docker_too}
        return host

    def has(self, *hosts: str, specs: Sequence[ImageSpec] = (ONE, TWO)) -> None:
        for name in hosts:
            host = self.controller if name == CONTROLLER else self.hosts[name]
            host.images |= {spec.name: image(spec.inputs, spec.name) for spec in specs}

    def apply(self) -> Status:
        run = Run(self.context, self.hosts, self.controller)
        (outcome,) = run.apply([step(stage((CONTROLLER, Images("all", (ONE, TWO), DATABASES))))]).outcomes
        self.error = outcome.error
        return outcome.status

    def built(self) -> list[str]:
        everybody = [self.controller, *self.hosts.values()]
        return [host.name for host in everybody for argv in host.journal if argv[0] == "env"]

    def packed(self) -> list[str]:
        everybody = [self.controller, *self.hosts.values()]
        return [host.name for host in everybody for argv in host.journal if argv in (PACK_ZSTD, PACK_GZIP)]

    def loaded(self) -> list[str]:
        return [h.name for h in self.hosts.values() for argv in h.journal if argv in (LOAD_ZSTD, LOAD_GZIP)]

    def whole(self) -> bool:
        specs = {spec.name: image(spec.inputs, spec.name) for spec in (ONE, TWO)}
        return all({name: host.images.get(name) for name in specs} == specs for host in self.hosts.values())


def test_nothing_is_done_if_all_hosts_have_all_images() -> None:
    scenario = Scenario()
    scenario.has(*DATABASES)
    assert scenario.apply() is Status.OK
    assert all(host.journal == [] for host in (scenario.controller, *scenario.hosts.values()))


def test_an_image_that_the_containerd_store_could_not_unpack_is_not_kept() -> None:
    scenario = Scenario()
    old = dataclasses.replace(ONE, inputs="0" * 64)
    scenario.has(*DATABASES, specs=[old])
    host = scenario.hosts[DATABASES[0]]
    host.load_output = "".join(
        f"Loaded image: {name}\nError unpacking image {name}: no space left on device\n" for name in NAMES
    )
    assert scenario.apply() is Status.FAILED
    assert "could not unpack one:latest, two:latest" in str(scenario.error)
    assert host.images[ONE.name] == image(old.inputs, ONE.name)
    assert TWO.name not in host.images

    host.load_output = "Loaded image"
    assert scenario.apply() is Status.CHANGED
    assert scenario.whole()


def test_missing_images_are_built_once_on_the_controller_and_sent_to_all() -> None:
    scenario = Scenario()
    assert scenario.apply() is Status.CHANGED
    assert scenario.built() == [CONTROLLER, CONTROLLER]
    assert scenario.packed() == [CONTROLLER]
    assert scenario.loaded() == list(DATABASES)
    assert scenario.whole()


def test_images_on_the_controller_are_sent_from_there() -> None:
    scenario = Scenario()
    scenario.has(CONTROLLER)
    assert scenario.apply() is Status.CHANGED
    assert (scenario.built(), scenario.packed(), scenario.loaded()) == ([], [CONTROLLER], list(DATABASES))


@pytest.mark.parametrize("builder", [CONTROLLER, "db-1"])
def test_retagged_previous_image_is_sent_and_not_built(builder: str) -> None:
    """All other hosts have another label under the same tags."""
    scenario = Scenario()
    newer = [dataclasses.replace(spec, inputs="9" * 64) for spec in (ONE, TWO)]
    scenario.has(CONTROLLER, *DATABASES, specs=newer)
    scenario.has(builder)
    assert scenario.apply() is Status.CHANGED
    others = [name for name in DATABASES if name != builder]
    assert (scenario.built(), scenario.packed(), scenario.loaded()) == ([], [builder], others)
    assert scenario.whole()


def test_a_new_host_gets_the_build_of_the_other_hosts_and_not_the_controllers() -> None:
    scenario = Scenario()
    scenario.has(CONTROLLER, "db-1", "db-2")
    assert scenario.apply() is Status.CHANGED
    assert (scenario.packed(), scenario.loaded()) == (["db-1"], ["db-3"])


def test_images_on_one_host_are_sent_to_the_others() -> None:
    scenario = Scenario()
    scenario.has("db-2")
    scenario.has("db-1", specs=[ONE])
    assert scenario.apply() is Status.CHANGED
    assert (scenario.built(), scenario.packed(), scenario.loaded()) == ([], ["db-2"], ["db-1", "db-3"])
    assert scenario.whole()


def test_image_with_other_inputs_or_no_label_is_replaced() -> None:
    scenario = Scenario()
    scenario.has(*DATABASES)
    scenario.hosts["db-1"].images[ONE.name] = image("9" * 64, ONE.name)
    scenario.hosts["db-3"].images[TWO.name] = image(None, TWO.name)
    run = Run(scenario.context, scenario.hosts, scenario.controller)
    (outcome,) = run.plan([step(stage((CONTROLLER, Images("all", (ONE, TWO), DATABASES))))]).outcomes
    assert outcome.lines == (
        "db-1 one:latest: 999999999999 → 111111111111",
        "db-3 two:latest: not built by kbpg → 222222222222",
    )
    assert scenario.apply() is Status.CHANGED
    assert (scenario.packed(), scenario.loaded()) == (["db-2"], ["db-1", "db-3"])
    assert scenario.whole()


@pytest.mark.parametrize(("without", "form"), [(None, "zstd"), ("db-3", "gzip"), (CONTROLLER, "gzip")])
def test_zstd_is_used_where_both_ends_have_it(without: str | None, form: str) -> None:
    scenario = Scenario()
    scenario.has(CONTROLLER)
    if without:
        (scenario.controller if without == CONTROLLER else scenario.hosts[without]).zstd = False
    assert scenario.apply() is Status.CHANGED
    assert scenario.whole()
    assert (PACK_ZSTD if form == "zstd" else PACK_GZIP) in scenario.controller.journal
    assert all(
        (LOAD_ZSTD if form == "zstd" else LOAD_GZIP) in host.journal for host in scenario.hosts.values()
    )


@pytest.mark.parametrize(
    ("on", "usable", "built"),
    [
        ("auto", True, CONTROLLER),
        ("auto", False, "db-1"),
        ("controller", True, CONTROLLER),
        ("first_db", True, "db-1"),
        ("first_db", False, "db-1"),
    ],
)
def test_build_on_selects_the_builder(on: str, usable: bool, built: str) -> None:
    scenario = Scenario(f"build: {{on: {on}}}\n")
    scenario.controller.usable = usable
    assert scenario.apply() is Status.CHANGED
    assert set(scenario.built()) == {built}
    assert scenario.loaded() == [name for name in DATABASES if name != built]
    assert scenario.whole()


def test_a_controller_of_another_architecture_neither_builds_nor_sends():
    scenario = Scenario()
    scenario.controller.architecture = "arm64"
    scenario.has(CONTROLLER, "db-2")
    for host in (scenario.controller, scenario.hosts["db-2"]):
        for each in host.images.values():
            each["Architecture"] = "arm64"
    assert scenario.apply() is Status.CHANGED
    assert (set(scenario.built()), scenario.packed(), scenario.loaded()) == (
        {"db-1"},
        ["db-1"],
        ["db-2", "db-3"],
    )
    assert scenario.whole()


def test_build_on_a_controller_of_another_architecture_fails():
    scenario = Scenario("build: {on: controller}\n")
    scenario.controller.architecture = "arm64"
    assert scenario.apply() is Status.FAILED
    assert scenario.error.message == "the controller's Docker builds arm64 images, but the hosts are amd64"
    assert scenario.built() == []


def test_replaced_images_are_kept_and_come_back_without_a_build_or_a_transfer():
    scenario = Scenario()
    scenario.has(*DATABASES)
    newer = [dataclasses.replace(spec, inputs="9" * 64) for spec in (ONE, TWO)]
    run = Run(scenario.context, scenario.hosts, scenario.controller)
    assert not run.apply([step(stage((CONTROLLER, Images("all", newer, DATABASES))))]).has_failures
    assert not scenario.whole()
    before = scenario.built(), scenario.loaded()

    assert scenario.apply() is Status.CHANGED

    assert scenario.whole()
    assert (scenario.built(), scenario.loaded()) == before
    assert all(
        host.images[ONE.previous_tag] == image("9" * 64, ONE.previous_tag) for host in scenario.hosts.values()
    )


def test_build_on_a_controller_without_docker_fails() -> None:
    scenario = Scenario("build: {on: controller}\n")
    scenario.controller.usable = False
    assert scenario.apply() is Status.FAILED
    assert isinstance(scenario.error, KbpgError)
    assert "cannot build images on the controller: Docker is not available" in scenario.error.message
    assert scenario.error.hint is not None


def test_failed_load_on_one_host_does_not_affect_the_others() -> None:
    scenario = Scenario()
    scenario.has(CONTROLLER)
    scenario.hosts["db-1"].full = True
    assert scenario.apply() is Status.FAILED
    assert isinstance(scenario.error, CommandFailed)
    assert scenario.error.host == "db-1"
    assert [name for name, host in scenario.hosts.items() if host.images] == ["db-2", "db-3"]


@pytest.mark.parametrize("away", DATABASES)
def test_disconnected_host_does_not_block_the_others(away: str) -> None:
    scenario = Scenario("build: {on: controller}\n")
    del scenario.hosts[away]
    assert scenario.apply() is Status.CHANGED
    assert scenario.built() == [CONTROLLER, CONTROLLER]
    assert scenario.whole()
    assert scenario.apply() is Status.OK


def test_unresponsive_docker_on_a_connected_host_fails() -> None:
    scenario = Scenario()
    scenario.has(*DATABASES)
    scenario.hosts["db-2"].answers[ImagesFact] = lambda host, question: Output(46, "")
    assert scenario.apply() is Status.FAILED
    assert scenario.error is not None
    assert "could not read the current state" in scenario.error.message


def test_build_on_a_disconnected_host_fails() -> None:
    scenario = Scenario("build: {on: first_db}\n")
    del scenario.hosts["db-1"]
    assert scenario.apply() is Status.FAILED
    assert isinstance(scenario.error, HostError)
    assert scenario.error.host == "db-1"
    assert "not connected" in scenario.error.reason


def test_build_context_is_reproducible() -> None:
    assert ONE.build_context_tar() == ONE.build_context_tar()
    with tarfile.open(fileobj=io.BytesIO(ONE.build_context_tar())) as tar:
        members = {member.name: (member.mode, member.mtime, member.uid) for member in tar}
        assert members == {"Dockerfile": (0o644, 0, 0), "b.txt": (0o644, 0, 0)}
        content = tar.extractfile("b.txt")
        assert content is not None
        assert content.read() == b"two"


def test_build_command() -> None:
    assert ONE.build_command() == [
        *("env", "DOCKER_BUILDKIT=0", "docker", "build", "--force-rm", "--tag", "one:latest"),
        *("--cpu-shares", "256", "--label", f"kbpg.inputs={'1' * 64}", "--network", "host", "-"),
    ]


def test_missing_images_are_reported_per_host() -> None:
    fact = ImagesFact(tuple(NAMES))
    images = Images("all", (ONE, TWO), DATABASES)
    knowledge = FactStore()
    for name in DATABASES:
        knowledge.put(name, {fact.key: {ONE.name: Image(ONE.inputs)} if name == "db-1" else {}})
    have = images.have(Facts(knowledge, CONTROLLER))
    assert isinstance(have, dict)
    assert have["db-1 one:latest"] == "1" * 12
    assert [key for key, value in have.items() if value == "missing"] == [
        *("db-1 two:latest", "db-2 one:latest", "db-2 two:latest", "db-3 one:latest", "db-3 two:latest"),
    ]
    assert [place for place, asked in images.required_facts(CONTROLLER, context()) if asked == fact] == list(
        DATABASES
    )
    assert Placed(CONTROLLER, images).resource.id == "image:all"


def planned(scenario, monkeypatch):
    """Return the warnings of a plan, in which no builder reaches a registry."""
    monkeypatch.setattr("kbpg.steps.resources.image.unreachable_sources", lambda *_: ["debian: no such host"])
    run = Run(scenario.context, scenario.hosts, scenario.controller)
    (outcome,) = run.plan([step(stage((CONTROLLER, Images("all", (ONE, TWO), DATABASES))))]).outcomes
    assert outcome.status is Status.DIFFERS
    return [line for line in outcome.lines if line.startswith("warning")]


@pytest.mark.parametrize(("on", "name"), [("auto", CONTROLLER), ("first_db", DATABASES[0])])
def test_plan_warns_about_sources_the_builder_cannot_fetch(monkeypatch, on, name):
    warnings = planned(Scenario(f"build: {{'on': {on}}}\n"), monkeypatch)
    assert warnings == [f"warning: the build on {name} cannot fetch debian: no such host"]


def test_plan_names_a_rate_limit(monkeypatch):
    monkeypatch.setattr(
        "kbpg.steps.resources.image.unreachable_sources", lambda *_: ["debian: toomanyrequests"]
    )
    scenario = Scenario()
    run = Run(scenario.context, scenario.hosts, scenario.controller)
    (outcome,) = run.plan([step(stage((CONTROLLER, Images("all", (ONE, TWO), DATABASES))))]).outcomes
    assert outcome.lines[-1].startswith("hint: the registry's rate limit")


@pytest.mark.parametrize("holder", [CONTROLLER, DATABASES[1]])
def test_plan_does_not_check_the_builder_if_nothing_will_be_built(monkeypatch, holder):
    scenario = Scenario()
    scenario.has(holder)
    assert planned(scenario, monkeypatch) == []


# --- Packages that no source offers, and pgBackRest's version ---


def unavailable(host, argv, stdin):
    assert "--no-cache" in argv
    return Output(0, "Step 3\nkbpg-error: no source offers jq=0\nkbpg-hint: correct it\n")


@pytest.mark.parametrize("command", ["plan", "apply"])
def test_a_package_that_no_source_offers_prevents_every_change(monkeypatch, command):
    monkeypatch.setattr("kbpg.steps.resources.image.unreachable_sources", lambda *_: [])
    scenario = Scenario()
    scenario.controller.programs["env"] = unavailable
    checked = Images("checked", [dataclasses.replace(ONE, package_check=ONE.files)], DATABASES)
    steps = [step(stage((CONTROLLER, Images("earlier", [TWO], DATABASES))), stage((CONTROLLER, checked)))]
    report = getattr(Run(scenario.context, scenario.hosts, scenario.controller), command)(steps)
    (failed,) = report.outcomes_with_status(Status.FAILED)
    assert failed.lines == ("no source offers jq=0", "hint: correct it")
    assert not scenario.controller.images


@pytest.mark.parametrize(("cached", "is_built"), [("2.60.0", False), ("2.61.0", True)])
def test_the_controllers_image_is_used_only_if_it_has_the_clusters_pgbackrest(monkeypatch, cached, is_built):
    scenario = Scenario()
    scenario.controller.images = {spec.name: image(spec.inputs, spec.name) for spec in (ONE, TWO)}
    running = (Installed("db-1", "pgbackrest", "2.60.0", ONE.name, ""),)
    monkeypatch.setattr(image_build, "installed_versions", lambda inventory, facts: running)
    monkeypatch.setattr(image_build, "version_facts", lambda inventory: {})
    monkeypatch.setattr(image_build, "package_versions", lambda host, name: {"pgbackrest": f"{cached}-1"})
    builds = []
    scenario.controller.programs["env"] = lambda host, argv, stdin: (
        builds.append(argv) or env(host, argv, stdin)
    )
    specs = [dataclasses.replace(ONE, pgbackrest=VersionChoice(None, ONE.name, "")), TWO]
    steps = [step(stage((CONTROLLER, Images("both", specs, DATABASES))))]
    assert not Run(scenario.context, scenario.hosts, scenario.controller).apply(steps).has_failures
    assert any("VERSION_PATTERN=2.60.0-*" in argv for argv in builds) == is_built


# --- Stand-ins ---


BASE = "debian:trixie-slim"
ON_BASE = tuple(dataclasses.replace(spec, bases=(BASE,)) for spec in (ONE, TWO))
IN_LAB = tuple(dataclasses.replace(spec, allows_stand_ins=True) for spec in ON_BASE)


def add_stand_in(host, name, inputs=""):
    host.images[name] = image(None, name) | {
        "Config": {"Labels": {"kbpg.stand-in": "1", "kbpg.inputs": inputs}}
    }


def run_images(scenario, specs, command=Run.apply):
    run = Run(scenario.context, scenario.hosts, scenario.controller)
    return command(run, [step(stage((CONTROLLER, Images("all", specs, DATABASES))))]).outcomes[0]


@pytest.mark.parametrize("command", [Run.plan, Run.apply])
@pytest.mark.parametrize("builder", ["controller", "first_db"])
def test_a_stand_in_is_refused_outside_a_lab_until_it_is_removed(command, builder):
    scenario = Scenario(f"build: {{on: {builder}}}\n")
    host = scenario.controller if builder == "controller" else scenario.hosts[DATABASES[0]]
    add_stand_in(host, BASE)

    refused = run_images(scenario, ON_BASE, command)

    assert (refused.status, scenario.built()) == (Status.FAILED, [])
    message, hint = refused.lines
    assert message == f"cannot build on the stand-ins that a lab has left on {host.name}: {BASE}"
    host.run(hint.split("`")[1].split())
    assert run_images(scenario, ON_BASE).status is Status.CHANGED


def test_every_build_refuses_a_stand_in():
    controller = Scenario().controller
    add_stand_in(controller, BASE)
    with pytest.raises(KbpgError, match="cannot build on the stand-ins"):
        image_build.build_image(controller, ON_BASE[0], print)


@pytest.mark.parametrize("is_stand_in", [True, False])
def test_a_lab_builds_on_a_stand_in_and_labels_the_result(is_stand_in):
    scenario = Scenario()
    scenario.controller.images[BASE] = image(None, BASE)
    if is_stand_in:
        add_stand_in(scenario.controller, BASE)
    assert run_images(scenario, IN_LAB).status is Status.CHANGED
    builds = [argv for argv in scenario.controller.journal if argv[0] == "env"]
    assert ["kbpg.stand-in=1" in argv for argv in builds] == [is_stand_in] * 2


@pytest.mark.parametrize(("specs", "builds"), [(ON_BASE, 2), (IN_LAB, 0)])
def test_only_a_lab_reuses_the_controllers_builds_on_a_stand_in(specs, builds):
    scenario = Scenario()
    for spec in specs:
        add_stand_in(scenario.controller, spec.name, spec.inputs)
    assert run_images(scenario, specs).status is Status.CHANGED
    assert len(scenario.built()) == builds


def test_a_cluster_that_was_built_on_a_stand_in_is_left_alone():
    scenario = Scenario()
    add_stand_in(scenario.controller, BASE)
    for host in scenario.hosts.values():
        for spec in ON_BASE:
            add_stand_in(host, spec.name, spec.inputs)
    assert run_images(scenario, ON_BASE).status is Status.OK
