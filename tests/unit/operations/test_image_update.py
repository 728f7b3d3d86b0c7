"""Image updates, with the real engine and records on hosts with a simulated Docker."""

import io
import json
import re
import tarfile
from contextlib import nullcontext
from datetime import UTC, datetime
from unittest.mock import Mock

import pytest
from tests.fakes.failpoints import every_phase, killed_at
from tests.fakes.fake_docker import docker, image, shell, with_docker
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import DATABASES, PROXIES, context, stage

from kbpg.__main__ import run_command_line
from kbpg.cli import session_setup
from kbpg.cli.operating import images as images_cli
from kbpg.cluster.records.applied import with_recorded_images
from kbpg.cluster.records.keeper import Records, applied_facts
from kbpg.cluster.subtransactions import ReplicaAwaitsTransaction
from kbpg.common.errors import LongTransactions, Refused
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.lock import HostLocks, LockTaken
from kbpg.engine.model import CLUSTER, CONTROLLER, STOPS_PRIMARY, Step
from kbpg.engine.run import Run
from kbpg.engine.transport.host import Output
from kbpg.inventory.model import Inventory
from kbpg.operations import container_rollout, image_bundle, images
from kbpg.operations.image_update import (
    ImageUpdatePhase,
    Outcome,
    needs_rollback,
    roll_back_interrupted,
    update_images,
)
from kbpg.services.docker import ContainersFact
from kbpg.steps.images import haproxy_image, patroni_image
from kbpg.steps.resources.container import Container, ContainerConfiguration, ContainerSpec
from kbpg.steps.resources.files import File
from kbpg.steps.resources.image import SWAP_TAGS_SCRIPT, Images
from kbpg.steps.resources.probe import Probe

PATRONI = patroni_image(context()).name
HAPROXY = haproxy_image(context()).name
SERVICE = ContainersFact(("service",))
STATE = "/opt/keybuzz/kbpg"


def service_step(given, spec, hosts):
    options = ContainerSpec("service", spec.name, spec.inputs, (str(given.inventory.ports.patroni),), (), 1)
    container = Container(options, SERVICE, ContainerConfiguration("service", f"{STATE}/loaded", ""))
    file = File(f"{STATE}/conf", str(given.inventory.haproxy.drain_timeout).encode(), owner="0:0", mode=0o600)

    def see(facts):
        versions = [facts.get(SERVICE, host)["service"]["Config"]["Labels"]["version"] for host in hosts]
        return {"works": "broken" not in versions}

    probe = Probe("service", {"works": True}, see, [(host, SERVICE) for host in hosts], deadline=0)
    return [
        stage((CONTROLLER, Images(spec.name, [spec], hosts))),
        stage(*((host, each) for host in hosts for each in (file, container))),
        stage((CLUSTER, probe)),
    ]


STEPS = (
    Step(1, "nodes", "", lambda given: service_step(given, patroni_image(given), DATABASES)),
    Step(2, "proxies", "", lambda given: service_step(given, haproxy_image(given), PROXIES)),
)


def tag(host, found, name):
    host.images[name] = found | {"RepoTags": [name]}


def run_docker(host, argv, stdin):
    match argv:
        case ["version", *_]:
            return Output(0, "amd64")
        case ["tag", source, target]:
            tag(host, host.images[source], target)
        case ["rmi", name]:
            host.images.pop(name, None)
        case ["load"]:
            host.images |= json.loads(stdin)
        case ["image", "prune", *_]:
            pass
        case _:
            return docker(host, argv, stdin)
    return Output(0, "")


def run_shell(host, argv, stdin):
    match argv[1:]:
        case ["command -v zstd"]:
            return Output(1, "")
        case [_, "package records", name]:
            return Output(0, f"Package: lib\nVersion: {host.images[name]['Config']['Labels']['version']}\n")
        case [_, "software checksum", name]:
            return Output(0, host.images[name]["Config"]["Labels"]["checksum"])
        case [script, _, name] if script.startswith("docker save"):
            return Output(0, json.dumps({name: host.images[name]}))
        case [script, _, latest, previous] if script == SWAP_TAGS_SCRIPT:
            replaced = host.images[latest]
            tag(host, host.images[previous], latest)
            tag(host, replaced, previous)
            return Output(0, "")
    return shell(host, argv, stdin)


class Cluster:
    """`available` has the version of the only package that a build of each image gets; None fails it."""

    def __init__(self):
        self.available = {PATRONI: "1", HAPROXY: "1"}
        self.build_output = ""
        self.checksum = "1 100"
        self.settings = ""
        self.machines = {
            name: with_docker(FakeHost(name), STATE) for name in (*DATABASES, *PROXIES, CONTROLLER)
        }
        for host in self.machines.values():
            host.programs |= {"docker": run_docker, "sh": run_shell, "env": self._build}
        self.hosts = dict(self.machines)
        self.controller = self.hosts.pop(CONTROLLER)
        self.window_start = datetime.now(UTC)

    def _build(self, host, argv, stdin):
        name = argv[argv.index("--tag") + 1]
        built = image(argv[argv.index("--label") + 1].partition("=")[2], name)
        with tarfile.open(fileobj=io.BytesIO(stdin)) as tar:
            revision = re.search('kbpg.revision="(.*)"', tar.extractfile("Dockerfile").read().decode())[1]
        version = self.available[f"{name.partition(':')[0]}:latest"]
        if version is None:
            return Output(1, "kbpg-error: no source offers lib\n")
        built["Config"]["Labels"] |= {
            "kbpg.revision": revision,
            "version": version,
            "checksum": self.checksum,
        }
        host.images[name] = built
        return Output(0, self.build_output)

    def open(self):
        """Start from the files and the hosts, as every command does."""
        declared = context(self.settings)
        facts = make_cluster_runtime(declared, self.hosts, self.controller).refresh_facts(
            applied_facts(declared)
        )
        self.records = Records(Mock(context=declared, hosts=self.hosts), b"", facts)
        return make_cluster_runtime(with_recorded_images(declared, facts), self.hosts, self.controller)

    def apply(self):
        report = Run(self.open().context, self.hosts, self.controller, watched=False).apply(STEPS)
        assert not report.has_failures, report

    def update(self, **options):
        runtime = self.open()
        return update_images(runtime, self.records, window_start=self.window_start, **options)

    def update_manually(self):
        runtime = self.open()
        builds = images.build_revision(runtime, "manual", pull=False)
        if builds.has_updates(runtime.context):
            self.settings = self.settings.replace("{", "{revision: manual, ")
        images.record_builds(
            self.records, runtime.context, context(self.settings).inventory.build.revision, builds
        )
        self.apply()
        return builds

    def previous(self):
        runtime = self.open()
        return images.previous_images(runtime, self.records.record.images)

    def versions(self, hosts):
        return {self.hosts[name].containers["service"]["Config"]["Labels"]["version"] for name in hosts}

    def containers(self, hosts=(*DATABASES, *PROXIES)):
        return [self.hosts[name].containers["service"]["Id"] for name in hosts]

    def stored_images(self):
        return {
            (host.name, name): found["Config"]["Labels"]["version"]
            for host in self.machines.values()
            for name, found in host.images.items()
        }


@pytest.fixture(params=["controller", "first_db"])
def cluster(request, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    for module in (images, container_rollout):
        monkeypatch.setattr(module, "all_steps", lambda capabilities: STEPS)
    found = Cluster()
    found.settings = f"build: {{on: {request.param}}}\n"
    found.apply()
    return found


def test_only_the_changed_image_is_rolled_out_and_unedited_files_keep_it(cluster):
    proxies = cluster.containers(PROXIES)
    cluster.available[PATRONI] = "2"
    result = cluster.update()
    assert (result.outcome, result.updated) == (Outcome.UPDATED, [PATRONI]), result.error
    assert result.changes == [images.PackageChange(PATRONI, "lib", "1", "2")]
    assert cluster.versions(DATABASES) == {"2"}
    assert cluster.containers(PROXIES) == proxies

    before = cluster.containers(), cluster.stored_images()
    cluster.apply()
    assert cluster.update().outcome is Outcome.UP_TO_DATE
    assert (cluster.containers(), cluster.stored_images()) == before


def test_a_replica_that_waits_for_a_transaction_is_no_reason_to_roll_back(cluster, monkeypatch):
    fix = Container.fix

    def start_and_wait(self, runtime, change):
        fix(self, runtime, change)
        raise ReplicaAwaitsTransaction("it waits", hint="terminate it")

    cluster.available[PATRONI] = "2"
    with monkeypatch.context() as patch:
        patch.setattr(Container, "fix", start_and_wait)
        result = cluster.update()
    assert (result.outcome, result.error.hint) == (Outcome.FAILED, "terminate it")
    assert "2" in cluster.versions(DATABASES)
    assert cluster.update().outcome is Outcome.UPDATED


def test_only_the_broken_image_is_rolled_back_and_it_waits_for_the_next_window(cluster):
    cluster.available = {PATRONI: "2", HAPROXY: "broken"}
    result = cluster.update()
    assert (result.outcome, result.updated) == (Outcome.ROLLED_BACK, [PATRONI]), result.error
    assert (cluster.versions(DATABASES), cluster.versions(PROXIES)) == ({"2"}, {"1"})
    assert "broken" not in cluster.stored_images().values()

    before = cluster.containers()
    assert "already failed in this window" in cluster.update().error.message
    assert cluster.containers() == before
    cluster.window_start = datetime.now(UTC)
    cluster.available[HAPROXY] = "3"
    assert cluster.update().updated == [HAPROXY]


@pytest.mark.slow
@every_phase(ImageUpdatePhase)
def test_the_next_update_cleans_up_after_a_killed_one(cluster, phase):
    cluster.available = {PATRONI: "2", HAPROXY: "broken"}
    with killed_at(phase, cluster.machines.values()):
        cluster.update()
    cluster.available[HAPROXY] = "1"
    cluster.window_start = datetime.now(UTC)

    assert cluster.update().error is None
    assert (cluster.versions(DATABASES), cluster.versions(PROXIES)) == ({"2"}, {"1"})
    assert "broken" not in cluster.stored_images().values()
    assert {name.partition(":")[2] for _, name in cluster.stored_images()} == {"latest", "previous"}


def test_apply_all_removes_a_broken_image_that_a_killed_update_left(cluster):
    cluster.available[PATRONI] = "broken"
    with killed_at(ImageUpdatePhase.ROLL_BACK, cluster.machines.values()):
        cluster.update()
    cluster.apply()
    assert cluster.versions(DATABASES) == {"1"}


@pytest.mark.parametrize("edit", ["ports: {patroni: 8009}\n", "versions: {patroni: 3.3.6}\n"])
def test_an_unapplied_edit_of_a_container_or_an_image_stops_the_update(cluster, edit):
    before = cluster.containers()
    cluster.available[PATRONI] = "2"
    cluster.settings += edit
    assert "do not match the inventory" in cluster.update().error.message
    assert cluster.containers() == before


def test_any_other_edit_stays_unapplied(cluster):
    before = cluster.hosts[PROXIES[0]].files[f"{STATE}/conf"].content
    cluster.available[HAPROXY] = "2"
    cluster.settings += "haproxy: {drain_timeout: 7m}\n"
    assert cluster.update().outcome is Outcome.UPDATED
    assert cluster.hosts[PROXIES[0]].files[f"{STATE}/conf"].content == before


def test_nothing_remains_of_a_postponed_update_or_an_incomplete_build(cluster):
    before = cluster.containers(), cluster.stored_images()
    cluster.available[PATRONI] = "2"
    assert cluster.update(may_start=lambda: False).outcome is Outcome.POSTPONED
    cluster.build_output = "Step 5 : RUN sed 's/^/kbpg-warning: /'\nkbpg-warning: E: Failed to fetch\n"
    result = cluster.update()
    assert (result.outcome, result.error.detail[-1]) == (Outcome.FAILED, "E: Failed to fetch")
    assert (cluster.containers(), cluster.stored_images()) == before


@pytest.mark.parametrize(("failing", "other"), [(PATRONI, HAPROXY), (HAPROXY, PATRONI)])
def test_an_image_that_cannot_be_built_does_not_block_another_and_is_recorded_until_it_can(
    cluster, failing, other
):
    cluster.available = {failing: None, other: "2"}
    for updated in ([other], []):
        result = cluster.update()
        assert (result.outcome, result.updated) == (Outcome.FAILED, updated)
        assert result.error.message == f"could not build an update of {failing}"
        assert cluster.records.record.images.not_built == {failing: "no source offers lib"}
        assert cluster.versions(cluster.hosts) == {"1", "2"}

    cluster.available[failing] = "2"
    assert cluster.update().outcome is Outcome.UPDATED
    assert cluster.records.record.images.not_built == {}


@pytest.mark.parametrize("is_broken", [False, True])
@pytest.mark.parametrize("after_a_window", [False, True])
def test_a_manual_update_leaves_behind_an_unchanged_or_broken_image(cluster, after_a_window, is_broken):
    before = "1"
    if after_a_window:
        before = "2"
        cluster.available = {PATRONI: "2", HAPROXY: "2"}
        cluster.update()
    cluster.available = {PATRONI: "3", HAPROXY: None if is_broken else before}
    proxies = cluster.containers(PROXIES)
    former = images.cluster_images(cluster.open().context)

    assert cluster.update_manually().changes == [images.PackageChange(PATRONI, "lib", before, "3")]
    assert (cluster.versions(DATABASES), cluster.containers(PROXIES)) == ({"3"}, proxies)
    previous = images.cluster_images(cluster.previous())
    assert {name: spec.inputs for name, (spec, _) in previous.items()} == {
        name: spec.inputs for name, (spec, _) in former.items()
    }


def test_a_manual_update_records_that_no_image_can_be_built(cluster):
    cluster.available = {PATRONI: None, HAPROXY: None}
    assert cluster.update_manually().error.message == f"could not build an update of {PATRONI}, {HAPROXY}"
    assert cluster.records.record.images.not_built.keys() == {PATRONI, HAPROXY}


def test_a_manual_update_without_new_software_changes_nothing(cluster):
    before = cluster.containers(), cluster.stored_images(), cluster.settings
    cluster.update_manually()
    assert (cluster.containers(), cluster.stored_images(), cluster.settings) == before


@pytest.mark.parametrize("checksum", ["2 100", "4294967295 0", ""], ids=["differs", "empty", "failed"])
def test_a_manual_update_replaces_software_that_is_no_package_or_is_unknown(cluster, checksum):
    before = cluster.containers()
    cluster.checksum = checksum
    if checksum != "2 100":
        for host in cluster.machines.values():
            for found in host.images.values():
                found["Config"]["Labels"]["checksum"] = checksum
    assert cluster.update_manually().changes == []
    assert set(cluster.containers()).isdisjoint(before)


@pytest.mark.parametrize("update", [Cluster.update, Cluster.update_manually])
def test_the_hosts_record_the_images_that_an_update_has_found_up_to_date(cluster, update):
    def checked():
        cluster.open()
        return {name: check.inputs for name, check in cluster.records.record.images.checks.items()}

    cluster.build_output = "kbpg-warning: E: Failed to fetch\n"
    update(cluster)
    assert checked() == {}

    cluster.build_output = ""
    cluster.available[PATRONI] = "2"
    update(cluster)
    assert checked() == {HAPROXY: haproxy_image(cluster.open().context).inputs}

    update(cluster)
    current = images.cluster_images(cluster.open().context)
    assert checked() == {name: spec.inputs for name, (spec, _) in current.items()}


def test_a_manual_update_replaces_an_image_on_a_stand_in_that_has_the_same_software(cluster):
    before = cluster.containers()
    for host in cluster.machines.values():
        for found in host.images.values():
            found["Config"]["Labels"]["kbpg.stand-in"] = "1"
    cluster.update_manually()
    assert set(cluster.containers()).isdisjoint(before)


@pytest.mark.parametrize("is_lab", [False, True])
def test_a_stand_in_is_replaced_by_the_public_image_except_in_a_lab(cluster, monkeypatch, is_lab):
    monkeypatch.setattr(Inventory, "is_lab", is_lab)
    runtime = cluster.open()
    debian = runtime.context.inventory.images.debian
    monkeypatch.setattr(images, "find_stand_ins", lambda _, names: {debian} & set(names))
    builder = Mock()
    images._pull_base_images(runtime, builder)
    pulled = [call.args[0][-1] for call in builder.run.call_args_list]
    assert (len(pulled), debian in pulled) == ((2, False) if is_lab else (3, True))


def test_rollbacks_find_the_images_on_either_side_of_an_unattended_update(cluster):
    with pytest.raises(Refused):
        cluster.previous()
    cluster.available = {PATRONI: "2", HAPROXY: "2"}
    cluster.update()
    updated = cluster.open().context.image_updates
    assert cluster.previous().image_updates == {}

    cluster.available = {PATRONI: "3", HAPROXY: "3"}
    cluster.settings = "build: {revision: edited}\n"
    cluster.apply()
    assert cluster.versions(cluster.hosts) == {"3"}
    previous = cluster.previous()
    assert (previous.inventory.build.revision, previous.image_updates) == ("", updated)


def test_a_new_host_gets_the_updated_image_of_the_others(cluster):
    cluster.available[PATRONI] = "2"
    cluster.update()
    cluster.available[PATRONI] = "3"
    new = cluster.hosts[DATABASES[0]]
    for stored in (new.images, new.containers, new.files):
        stored.clear()
    cluster.apply()
    assert cluster.versions(DATABASES) == {"2"}


def test_loading_a_file_keeps_the_images_of_an_unattended_update(cluster, tmp_path):
    host = cluster.hosts[PROXIES[0]]
    saved = cluster.hosts[DATABASES[1]].images | host.images
    inputs = {name: found["Config"]["Labels"]["kbpg.inputs"] for name, found in saved.items()}
    members = {
        image_bundle.MANIFEST: {"architecture": "amd64", "images": inputs},
        image_bundle.ARCHIVE: saved,
    }
    with tarfile.open(tmp_path / "images.tar", "w") as tar:
        for name, content in members.items():
            (tmp_path / name).write_text(json.dumps(content))
            tar.add(tmp_path / name, name)
    cluster.available[PATRONI] = "2"
    cluster.update()
    host.images = {PATRONI: cluster.hosts[DATABASES[1]].images[PATRONI]}

    assert image_bundle.load(cluster.open(), tmp_path / "images.tar") == [host.name]
    assert cluster.stored_images()[host.name, PATRONI] == "2"
    assert cluster.stored_images()[host.name, HAPROXY] == "1"


@pytest.mark.parametrize("builds", [1, 2])
def test_an_outage_during_a_build_ends_the_update_without_touching_a_container(cluster, builds):
    cluster.available = {PATRONI: "2", HAPROXY: "2"}
    containers = cluster.hosts[DATABASES[1]].containers
    built = []

    def build(host, argv, stdin):
        built.append(argv)
        if len(built) == builds:
            containers.clear()
        return cluster._build(host, argv, stdin)

    for host in cluster.machines.values():
        host.programs["env"] = build
    assert cluster.update(may_start=lambda: bool(containers)).outcome is Outcome.POSTPONED
    assert len(built) == builds
    assert not containers


def test_a_manual_update_can_be_rolled_back_after_an_idle_window(cluster, monkeypatch):
    cluster.available[PATRONI] = "2"
    cluster.update()
    cluster.available = {PATRONI: "3", HAPROXY: "3"}
    cluster.settings = "build: {revision: edited}\nmaintenance: {days: [sun], start: '04:00'}\n"
    cluster.apply()
    assert cluster.update().outcome is Outcome.UP_TO_DATE

    runtime = cluster.open()
    console = Mock()
    session = Mock(context=runtime.context, records=cluster.records)
    images_cli._select_previous_images(Mock(yes=True), console, session, runtime)
    cluster.apply()
    assert (cluster.versions(DATABASES), cluster.versions(PROXIES)) == ({"2"}, {"1"})
    assert "next maintenance window" in console.log_line.call_args.args[0]


@pytest.mark.parametrize("status", ["running", "restarting", "exited", None])
def test_a_killed_update_is_rolled_back_whatever_became_of_its_container(cluster, status):
    cluster.available[PATRONI] = "broken"
    with killed_at(ImageUpdatePhase.ROLL_BACK, cluster.machines.values()):
        cluster.update()
    containers = cluster.hosts[DATABASES[1]].containers
    if status:
        containers["service"]["State"]["Status"] = status
    else:
        containers.clear()
    assert needs_rollback(cluster.open(), cluster.records)
    roll_back_interrupted(cluster.open(), cluster.records)
    assert cluster.versions(DATABASES) == {"1"}
    assert not needs_rollback(cluster.open(), cluster.records)


def test_a_build_yields_the_lock_and_no_rollback_interferes_with_the_emergency(cluster):
    cluster.available[PATRONI] = "2"
    node = cluster.hosts[DATABASES[1]]

    def build(host, argv, stdin):
        assert node.held.sent.endswith(b"yields yes\n")
        node.held.release()
        node.containers["service"]["State"]["Status"] = "exited"
        return cluster._build(host, argv, stdin)

    for host in cluster.machines.values():
        host.programs["env"] = build
    with HostLocks.acquire(cluster.hosts.values(), who="root", doing="maintenance run") as locks:
        assert isinstance(cluster.update(locks=locks).error, LockTaken)
    assert cluster.versions(DATABASES) == {"1"}
    assert not needs_rollback(cluster.open(), cluster.records)


@pytest.fixture
def command(cluster, monkeypatch):
    """Return a function that runs `kbpg images …` on the cluster, and returns its exit code."""
    builder = cluster.open().context.inventory.build.on
    build_revision = images.build_revision

    def open_session(*_):
        runtime = cluster.open()
        return nullcontext(Mock(context=runtime.context, records=cluster.records, runtime=runtime))

    def set_revision(options, revision):
        cluster.settings = f"build: {{on: {builder}, revision: '{revision}'}}\n"

    def roll_out(*_):
        cluster.apply()
        return 0

    def run(*words):
        return run_command_line(["images", *words])

    # Each update needs a revision of its own, also within one second
    times = (datetime(2030, 1, day, tzinfo=UTC) for day in range(1, 9))
    monkeypatch.setattr(images_cli, "datetime", Mock(now=lambda _: next(times)))
    monkeypatch.setattr(session_setup, "open_session_with_spinner", open_session)
    monkeypatch.setattr(session_setup, "runtime_for_session", lambda session, _: session.runtime)
    monkeypatch.setattr(images_cli, "_set_revision", set_revision)
    monkeypatch.setattr(images_cli, "_roll_out", roll_out)
    monkeypatch.setattr(images, "build_revision", lambda *args, pull: build_revision(*args, pull=False))
    return run


def interrupt_manual_update(cluster, command):
    """Leave the last node with the container from before the update."""
    containers = cluster.hosts[DATABASES[-1]].containers
    old = containers["service"]
    cluster.available[PATRONI] = "3"
    assert command("update", "--yes") == 0
    containers["service"] = old


@pytest.mark.parametrize("after_a_window", [False, True])
def test_a_manual_update_finishes_an_interrupted_rollout_and_can_be_rolled_back(
    cluster, command, capsys, after_a_window
):
    if after_a_window:
        cluster.available[PATRONI] = "2"
        cluster.update()
    former = cluster.versions(DATABASES)
    interrupt_manual_update(cluster, command)
    before = cluster.containers()
    finished = (*DATABASES[:-1], *PROXIES)
    kept = cluster.containers(finished), cluster.settings

    assert command("update") == 1
    assert f"another image on {DATABASES[-1]}" in capsys.readouterr().err
    assert cluster.containers() == before

    assert command("update", "--yes") == 0
    assert "up to date" not in capsys.readouterr().err
    assert cluster.versions(DATABASES) == {"3"}
    assert (cluster.containers(finished), cluster.settings) == kept

    assert command("rollback", "--yes") == 0
    assert (cluster.versions(DATABASES), cluster.versions(PROXIES)) == (former, {"1"})


def test_a_failed_build_does_not_keep_a_rollout_from_being_finished(cluster, command):
    interrupt_manual_update(cluster, command)
    cluster.available[PATRONI] = None
    assert command("update", "--yes") == 1
    assert cluster.versions(DATABASES) == {"3"}


@pytest.mark.parametrize("available", ["3", None], ids=["unchanged", "failed"])
def test_an_unused_build_leaves_the_builder_its_previous_image(cluster, command, available):
    """In a cluster with one db host, it is the only copy."""
    interrupt_manual_update(cluster, command)
    builder = cluster.hosts[DATABASES[0]]
    before = {name: found for name, found in builder.images.items() if "patroni" in name}
    cluster.available[PATRONI] = available
    command("update", "--yes")
    assert {name: found for name, found in builder.images.items() if "patroni" in name} == before


def test_an_unapplied_edit_of_a_container_is_no_interrupted_rollout(cluster, command, capsys):
    before = cluster.containers()
    cluster.settings += "ports: {patroni: 8009}\n"
    assert command("update", "--yes") == 0
    assert "up to date" in capsys.readouterr().err
    assert cluster.containers() == before


def test_a_container_that_cannot_be_read_is_not_reported_as_up_to_date(cluster, command, capsys):
    cluster.hosts[DATABASES[-1]].answers[ContainersFact] = lambda *_: Output(46, "")
    assert command("update", "--yes") == 1
    assert "could not read the images of all containers" in capsys.readouterr().err


def test_a_window_refuses_to_update_after_an_interrupted_manual_update(cluster, command):
    interrupt_manual_update(cluster, command)
    before = cluster.containers()
    assert "do not match the inventory" in cluster.update().error.message
    assert cluster.containers() == before


def refuse(*_):
    raise LongTransactions("a transaction did not finish", detail=["db-1: pid 71"], command="kbpg")


def assert_postponed_without_blame(cluster):
    result = cluster.update()
    assert (result.outcome, result.error.detail[0]) == (Outcome.POSTPONED, "db-1: pid 71")
    assert cluster.versions(DATABASES) == {"1"}
    state = cluster.records.record.images
    assert (state.failed_at, state.unfinished) == (None, None)


def test_a_long_transaction_postpones_the_update_before_any_restart(cluster, monkeypatch):
    containers = cluster.containers()
    cluster.available[PATRONI] = "2"
    with monkeypatch.context() as patch:
        patch.setattr(Container, "interruption", lambda *_: STOPS_PRIMARY)
        patch.setattr(container_rollout, "require_short_transactions", lambda _, stops: stops and refuse())
        assert_postponed_without_blame(cluster)
    assert cluster.containers() == containers
    assert cluster.update().outcome is Outcome.UPDATED


def test_a_late_refusal_returns_the_other_nodes_to_their_image_and_does_not_blame_it(cluster, monkeypatch):
    fix = Container.fix

    def refuse_on_db_3(self, runtime, change):
        (refuse if runtime.place == "db-3" else fix)(self, runtime, change)

    cluster.available[PATRONI] = "2"
    with monkeypatch.context() as patch:
        patch.setattr(Container, "fix", refuse_on_db_3)
        assert_postponed_without_blame(cluster)
    assert cluster.update().outcome is Outcome.UPDATED
