"""Adopting a verified cluster: the order of changes, and the last checks before each."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Sequence
from pathlib import Path

import pytest
from tests.fakes.certificates import placeholders
from tests.fakes.fake_docker import with_docker
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import DATABASES, context, knowing, runtime

from kbpg.common.errors import HostError, Refused
from kbpg.engine.compare import compare
from kbpg.engine.model import CLUSTER, Impact, Placed, Status
from kbpg.engine.transport.host import Output
from kbpg.inventory.load import load
from kbpg.services.data_directory import DataFact, DataState
from kbpg.services.docker import LABEL_SPEC, ContainersFact
from kbpg.services.files import FileFact, FileState
from kbpg.services.patroni import ConfigFact, NodeFact, NodeStatus
from kbpg.steps import s02_patroni
from kbpg.steps.resources.adoption import (
    AdoptedClusterRecord,
    AdoptionDone,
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
        "SavedOriginalConfiguration",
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

CONTAINERS = ContainersFact(("patroni",))
KEPT, FILES = ListingFact("/opt/keybuzz/kbpg/before-adoption"), ListingFact("/opt/keybuzz/patroni")


def kept(labels: dict[str, str], there: set[str], files: set[str]) -> list[str]:
    resource = SavedOriginalConfiguration(CONTEXT)
    container = {"patroni": {"Config": {"Labels": labels}}}
    known = {CONTAINERS.key: container, KEPT.key: frozenset(there), FILES.key: frozenset(files)}
    found = compare(Placed("db-2", resource), knowing({"db-2": known}, "db-2")).change
    return found.diff_lines() if found else []


def test_original_configuration_is_saved_until_the_copy_is_complete() -> None:
    own = {LABEL_SPEC: "0123"}
    assert kept({}, {"patroni.json"}, {"patroni.yml", "secrets.yml", "notes.txt"}) == []
    assert kept(own, set(), {"patroni.yml", "old.yml"}) == []
    assert len(kept({}, set(), {"patroni.yml"})) == 1
    assert len(kept({}, {"patroni"}, {"patroni.yml"})) == 1  # the copy was interrupted
    (line,) = kept({}, {"patroni.json"}, {"patroni.yml", "db1.yaml", "old.yml"})
    assert "db1.yaml, old.yml" in line


def test_interrupted_copy_is_repeated_before_files_are_removed() -> None:
    host, cut = with_docker(FakeHost("db-2"), "/opt/keybuzz/kbpg"), [True]

    def copy(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
        return Output(137, "", "") if cut else Output(0, "")

    host.programs |= {"cp": copy, "docker": lambda host, argv, stdin: Output(0, "[]")}

    def fix(there: set[str]) -> list[str]:
        resource, container = (
            SavedOriginalConfiguration(CONTEXT),
            {"Config": {"Labels": {}}},
        )
        known = {CONTAINERS.key: {"patroni": container}, KEPT.key: there, FILES.key: {"db1.yml"}}
        place = runtime("db-2", {"db-2": host}, {"db-2": known})
        change = compare(Placed("db-2", resource), place.facts).change
        assert change is not None
        host.journal.clear()
        resource.fix(place, change)
        return [argv[0] for argv in host.journal]

    with pytest.raises(HostError):
        fix(set())
    assert not any(argv[0] == "rm" for argv in host.journal)
    cut.clear()
    assert fix({"patroni"}) == ["install", "docker", "cp", "write", "rm"]
    assert fix({"patroni", "patroni.json"}) == ["rm"]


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
