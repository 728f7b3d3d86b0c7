"""Adopting a verified cluster: the order of changes, and the last checks before each."""

import dataclasses
import json
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.fakes.certificates import placeholders
from tests.fakes.fake_docker import with_docker
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import DATABASES, context, knowing, runtime

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.applying.install import _all_steps
from kbpg.common.errors import HostError, Refused
from kbpg.engine.compare import compare
from kbpg.engine.model import CLUSTER, Impact, Placed, Status
from kbpg.engine.options import Options
from kbpg.engine.transport.host import Output
from kbpg.inventory.load import load
from kbpg.services.data_directory import DataFact, DataState
from kbpg.services.docker import LABEL_SPEC, main_containers
from kbpg.services.files import FileFact, FileState
from kbpg.services.patroni import ConfigFact, NodeFact, NodeStatus
from kbpg.steps import s01_prepare, s02_patroni
from kbpg.steps.resources import image_rollout
from kbpg.steps.resources.adoption import (
    AdoptedClusterRecord,
    AdoptionDone,
    NoOtherPatroniFiles,
    SavedOriginalConfiguration,
    SwitchoverPrerequisites,
)
from kbpg.steps.resources.databases import Role
from kbpg.steps.resources.files import File, ListingFact
from kbpg.steps.resources.image_rollout import ImageCheckedRollout
from kbpg.steps.resources.rolling import OneProxyAtATime

CONTEXT = context()
MINE, OTHER = "7711358168570589216", "1234567890123456789"
RECORD = "/opt/keybuzz/kbpg/cluster.json"
NODE = NodeFact(8008)
DATA = DataFact("/opt/keybuzz/postgres/data")
PGDATA = "/opt/keybuzz/postgres/data/pgdata"


def answers(record: object = None, *, data: str = MINE) -> dict[str, dict[str, object]]:
    """Return facts in which db-1 is the primary of `MINE`, and db-2 has this record and this system's data."""
    state = NodeStatus("running", "replica", 1, "4.1.5", MINE, False, False, True, ())
    found: dict[str, dict[str, object]] = {name: {NODE.key: state} for name in DATABASES}
    found["db-1"][NODE.key] = dataclasses.replace(state, role="primary")
    text = FileState("0:0", 0o600, "", json.dumps(record)) if record is not None else None
    found["db-2"] |= {FileFact(RECORD).key: text, DATA.key: DataState(PGDATA, True, "16", data)}
    return found


def adopt(known: dict[str, dict[str, object]]) -> FakeHost:
    """Compare and fix on db-2, and return the host."""
    resource, host = AdoptedClusterRecord(CONTEXT), with_docker(FakeHost("db-2"), "/opt/keybuzz/kbpg")
    place = runtime("db-2", {"db-2": host}, known)
    change = compare(Placed("db-2", resource), place.facts).change
    assert change is not None
    resource.fix(place, change)
    return host


@pytest.mark.parametrize("record", [None, {"cluster": "kb", "system_identifier": ""}])
def test_record_gets_the_primarys_system_identifier_immediately(record: object) -> None:
    host = adopt(answers(record))
    written = json.loads(host.files[RECORD].content)
    assert (written["system_identifier"], written["adopting"]) == (MINE, True)
    # once every node is replaced
    known = answers(written)
    place = runtime("db-2", {"db-2": host}, known)
    change = compare(Placed("db-2", AdoptionDone(CONTEXT)), place.facts).change
    assert change is not None
    AdoptionDone(CONTEXT).fix(place, change)
    assert json.loads(host.files[RECORD].content) == {k: v for k, v in written.items() if k != "adopting"}


def test_recorded_host_is_unchanged() -> None:
    known = answers({"cluster": "kb", "system_identifier": MINE})
    assert compare(Placed("db-2", AdoptedClusterRecord(CONTEXT)), knowing(known, "db-2")).status is Status.OK


@pytest.mark.parametrize(
    ("known", "said"),
    [
        (answers(data=OTHER), f"the data directory has system identifier {OTHER}, expected {MINE}"),
        (answers({"cluster": "shop", "system_identifier": MINE}), "this host belongs to another cluster"),
        (
            answers({"cluster": "kb", "system_identifier": OTHER}),
            "this host is recorded with another system identifier",
        ),
    ],
)
def test_host_of_another_cluster_is_refused(known: dict[str, dict[str, object]], said: str) -> None:
    with pytest.raises(Refused, match=said):
        adopt(known)


def test_record_is_unknown_without_a_primary() -> None:
    known = answers()
    known["db-1"][NODE.key] = known["db-3"][NODE.key]
    assert compare(Placed("db-2", AdoptedClusterRecord(CONTEXT)), knowing(known, "db-2")).is_unknown


# --- the order -------------------------------------------------------------------------------------------

INVENTORY = load(Path(__file__).parents[3] / "inventory.yaml")


def test_stage_order_is_roles_then_records_then_nodes() -> None:
    given = dataclasses.replace(CONTEXT, inventory=INVENTORY, pki=placeholders(INVENTORY))
    stages = [stage for stage in s02_patroni.stages(given, adopting=True) if not stage.requirement]
    titles = [stage.title for stage in stages]
    assert titles[1:6] == ["existing roles", "pg_rewind privileges", "switchover", "adopt", "nodes"]
    assert titles[6] == "finish adoption"
    assert "files" not in titles
    assert "ownership record" not in titles
    roles = {item.resource.id for item in stages[1].items if isinstance(item.resource, Role)}
    assert roles == {"role:kb_admin", "role:replicator", "role:rewind_user", "role:kb_app"}
    nodes = stages[5]
    assert isinstance(nodes.rollout, ImageCheckedRollout)
    mine = [item.resource for item in nodes.items if item.place == "db-slave-01"]
    assert [type(resource).__name__ for resource in mine] == [
        "NoOtherPatroniFiles",
        *["CertificateFile"] * 3,
        *["File"] * 3,
        "NodeContainer",
        "MemoryLimit",
        "LoadedConfiguration",
    ]
    # an adoption never initializes a cluster
    assert not any(
        isinstance(item.resource, File) and item.resource.path.endswith("bootstrap.yml")
        for stage in stages
        for item in stage.items
    )


# --- what is kept ------------------------------------------------------------------------------------------

KEPT, FILES = ListingFact("/opt/keybuzz/kbpg/before-adoption"), ListingFact("/opt/keybuzz/patroni")
ORIGINAL = {"Config": {"Labels": None}}
MANAGED = {"Config": {"Labels": {LABEL_SPEC: "0123"}}}
SERVICES = [("db-2", "patroni"), ("px-1", "haproxy"), ("px-1", "pgbouncer")]


def service_facts(host, name, container=ORIGINAL, saved=(), files=("own.yml",)):
    return {
        host: {
            main_containers(CONTEXT.inventory, host).key: {name: container} if container else {},
            KEPT.key: frozenset(saved),
            ListingFact(f"/opt/keybuzz/{name}").key: frozenset(files),
        }
    }


@pytest.mark.parametrize(("host", "name"), SERVICES)
def test_original_configuration_is_saved_until_the_copy_is_complete(host, name):
    def status(**state):
        placed = Placed(host, SavedOriginalConfiguration(CONTEXT, host, name))
        return compare(placed, knowing(service_facts(host, name, **state), host)).status

    assert status(saved={f"{name}.json"}) is Status.OK
    assert status(container=MANAGED) is Status.OK
    assert status(container=None) is Status.OK
    assert status() is not Status.OK
    assert status(saved={name, "other.json"}) is not Status.OK  # the copy was interrupted


@pytest.mark.parametrize(("place", "name"), SERVICES)
def test_the_copy_is_private_and_counts_only_when_it_is_complete(place, name):
    host = with_docker(FakeHost(place), "/opt/keybuzz/kbpg")
    host.programs |= {"cp": lambda *_: Output(137, ""), "docker": lambda *_: Output(0, "[]")}
    resource = SavedOriginalConfiguration(CONTEXT, place, name)
    at = runtime(place, {place: host}, service_facts(place, name))
    change = compare(Placed(place, resource), at.facts).change
    definition = f"{KEPT.path}/{name}.json"

    with pytest.raises(HostError):
        resource.fix(at, change)
    assert definition not in host.files

    host.programs["cp"] = lambda *_: Output(0, "")
    host.journal.clear()
    resource.fix(at, change)
    commands = [" ".join(argv) for argv in host.journal]
    assert commands[0] == f"install -d -m 0700 {KEPT.path}"
    assert f"cp -a -H /opt/keybuzz/{name} {KEPT.path}/" in commands
    assert host.files[definition].mode == 0o600


def test_only_an_original_nodes_other_yaml_files_are_removed():
    files = {"patroni.yml", "secrets.yml", "notes.txt", "db1.yaml", "old.yml"}
    placed = Placed("db-2", NoOtherPatroniFiles(CONTEXT))
    managed = knowing(service_facts("db-2", "patroni", MANAGED, files=files), "db-2")
    assert compare(placed, managed).status is Status.OK

    host = FakeHost("db-2")
    at = runtime("db-2", {"db-2": host}, service_facts("db-2", "patroni", files=files))
    placed.resource.fix(at, compare(placed, at.facts).change)
    assert [" ".join(argv) for argv in host.journal] == [f"rm -f {FILES.path}/db1.yaml {FILES.path}/old.yml"]


def test_only_docker_and_the_image_precede_its_check_and_the_copies():
    stages = [stage for stage in s01_prepare.stages(CONTEXT, adopting=True) if not stage.requirement]
    docker, image, copies = stages[:3]
    assert docker.title == "docker"
    assert [item.resource.hosts for item in image.items] == [("db-1",)]
    assert {(item.place, item.resource.id) for item in copies.items} >= {
        (host, f"adoption:saved {name}") for host, name in SERVICES
    }
    assert not {image.title, copies.title} & {stage.title for stage in s01_prepare.stages(CONTEXT)}


@pytest.mark.parametrize("allowed", [False, True])
def test_other_collations_stop_the_adoption_before_the_first_copy(monkeypatch, allowed):
    check = Mock(side_effect=Refused("the new image changes collations"))
    monkeypatch.setattr(image_rollout, "require_same_collations", check)
    monkeypatch.setattr(image_rollout, "require_extensions_in_image", Mock())
    monkeypatch.setattr(image_rollout, "find_primary", lambda _: "db-2")
    known = service_facts("db-2", "patroni")
    known["db-2"][ConfigFact(8008).key] = {}
    steps = _all_steps(Options(capabilities=CAPABILITIES), adopting=True, allow_collation_change=allowed)
    [rollout] = [stage.rollout for stage in steps[1].stages(CONTEXT) if stage.rollout]

    impacts = dict.fromkeys(["px-1", "db-2", "db-1"], Impact.NONE)
    assert rollout.plan_batches(impacts, knowing(known, CLUSTER))[0] == ["db-1"]
    rollout.before_change(runtime("px-1", {}, known), Impact.NONE)  # it has no image
    with nullcontext() if allowed else pytest.raises(Refused, match="changes collations"):
        rollout.before_change(runtime("db-1", {"db-1": None}, known), Impact.NONE)


def test_missing_directory_is_listed_as_empty() -> None:
    assert FILES.parse(Output(0, "")) == frozenset()
    assert FILES.parse(Output(0, "a.yml\n.hidden\n")) == {"a.yml", ".hidden"}


# --- a handover --------------------------------------------------------------------------------------------

TIMERS = {"loop_wait": 2, "retry_timeout": 5, "ttl": 20}


@pytest.mark.parametrize(
    ("config", "wrong"),
    [
        (
            {"ttl": 30, "loop_wait": 10, "retry_timeout": 10},
            {"ttl", "loop_wait", "retry_timeout", "synchronous"},
        ),
        (TIMERS | {"synchronous_mode": False}, {"synchronous"}),
        (TIMERS | {"synchronous_mode": "off"}, {"synchronous"}),
        (TIMERS | {"synchronous_mode": True}, set()),
        (TIMERS | {"synchronous_mode": "quorum"}, set()),
        ({**TIMERS, "ttl": 30, "synchronous_mode": "quorum"}, {"ttl"}),
    ],
)
def test_switchover_prerequisites(config: dict[str, object], wrong: set[str]) -> None:
    known = answers()
    known["db-1"][ConfigFact(8008).key] = config
    change = compare(Placed(CLUSTER, SwitchoverPrerequisites(CONTEXT)), knowing(known, CLUSTER)).change
    assert (set(change.changed_keys()) if change else set()) == wrong


def test_the_inventorys_short_ttl_is_not_raised_again_by_a_later_pass() -> None:
    known = answers()
    config = {"ttl": 10, "loop_wait": 1, "retry_timeout": 4, "synchronous_mode": "quorum"}
    known["db-1"][ConfigFact(8008).key] = config
    resource = SwitchoverPrerequisites(context("failover: instant\n"))
    assert compare(Placed(CLUSTER, resource), knowing(known, CLUSTER)).change is None


def test_foreign_image_gets_no_unsupported_ttl() -> None:
    wanted = SwitchoverPrerequisites(context("failover: instant\n")).want(knowing({}, CLUSTER))
    assert wanted == {"ttl": 20, "loop_wait": 1, "retry_timeout": 4, "synchronous": True}


# --- proxies -----------------------------------------------------------------------------------------------


def test_proxies_are_replaced_one_after_another() -> None:
    rollout = OneProxyAtATime(lambda name: pytest.fail(f"{name} is not waited for here"))
    facts = knowing({}, CLUSTER)
    restart = {"px-1": Impact.RESTART, "px-2": Impact.RESTART}
    assert rollout.plan_batches(restart, facts) == [["px-1"], ["px-2"]]
    assert rollout.plan_batches({"px-1": Impact.NONE, "px-2": Impact.RELOAD}, facts) == [["px-1", "px-2"]]
    mixed = {"px-1": Impact.RESTART, "px-2": Impact.RELOAD, "px-3": Impact.NONE}
    assert rollout.plan_batches(mixed, facts) == [["px-2", "px-3"], ["px-1"]]
    rollout.after_change(runtime("px-1", {}), Impact.RELOAD)
