"""Preflight of an existing cluster: enough hosts have its data, and immutable settings are unchanged."""

import json
from dataclasses import replace
from typing import Any

import pytest
from tests.unit.resources.test_preflight_checks import (
    BASE,
    DATA,
    MINE,
    RECORD,
    context,
    lines,
    one,
    record,
)

from kbpg.engine.facts import NotKnown
from kbpg.services.docker import LABEL_SPEC
from kbpg.services.files import FileState
from kbpg.services.missing_data import data_volumes_fact
from kbpg.services.patroni import NodeFact, NodeStatus

NODE = NodeFact(8008).key
BORN: dict[str, Any] = {DATA: MINE, RECORD: record()}
LEADER = NodeStatus("running", "primary", 1, "4.1.5", "111", False, False, False, ())
RUNNING = {"State": {"Status": "running"}}
SILENT = NotKnown("db-3 is not connected")


def all_at(host: str, settings: str = "", **changed: dict[str, Any]) -> list[str]:
    return [line.strip() for line in lines(host, settings, **changed)]


@pytest.mark.parametrize(
    "rest",
    [
        {"db_1": BORN, "db_2": BORN, "db_3": BORN},
        {"db_1": BORN, "db_2": BORN},  # one empty host of three
        {"db_1": BORN, "db_2": BORN | {DATA: replace(MINE, system_identifier="")}, "db_3": BORN},
        {"db_1": BORN | {NODE: LEADER}},  # the others clone from it
        {"db_1": BORN, "db_3": {DATA: SILENT, RECORD: SILENT}},  # left out
        {"db_1": {RECORD: record(identifier="")}},  # claimed, not initialized
    ],
    ids=["whole", "one-empty", "one-clone", "led", "left-out", "claimed"],
)
def test_enough_hosts_have_data(rest: dict[str, Any]) -> None:
    assert one("db-2", **rest) == ""


NO_MAJORITY = "survivors: there is no primary, and db-1, db-2 have no usable data of the recorded cluster"


@pytest.mark.parametrize(
    "node",
    [NotKnown("no answer"), replace(LEADER, role="replica"), replace(LEADER, system_identifier="222")],
    ids=["silent", "replica", "other-cluster"],
)
def test_two_empty_hosts_of_three_without_a_primary_are_refused(node: object) -> None:
    for host in ("db-1", "db-2"):
        said = all_at(host, db_3=BORN, db_1={NODE: node})
        assert said[:1] == [NO_MAJORITY]
        assert said[-1].endswith("kbpg consensus rebuild --without db-1 --without db-2")


def test_an_unfinished_clone_does_not_count_toward_the_majority() -> None:
    unfinished = BORN | {DATA: replace(MINE, system_identifier="")}
    assert one("db-2", db_1=unfinished, db_3=BORN).startswith("survivors: there is no primary")


def test_the_host_with_the_data_may_start_alone() -> None:
    assert lines("db-3", db_3=BORN) == []


def test_records_without_data_are_refused() -> None:
    said = all_at("db-1", **{host: {RECORD: record()} for host in ("db_1", "db_2", "db_3")})
    assert said[-1] == (
        "hint: if the data of db-1, db-2, db-3 can be recovered, put it back; the inventory has no backups to "
        "restore; to create a new, empty cluster, run `docker rm -f patroni` "
        f"and remove {BASE}/kbpg/cluster.json on every db host"
    )


UNMOUNTED = {data_volumes_fact(context()).key: {"pg_wal": BASE}}
CONTAINER = {"containers:patroni": {"patroni": {**RUNNING, "Config": {"Labels": {LABEL_SPEC: "1"}}}}}


@pytest.mark.parametrize(
    ("other", "sign"),
    [
        (UNMOUNTED, f"db-2: {BASE} is in /etc/fstab but not mounted"),
        (CONTAINER, "db-2: it has kbpg's container patroni, but none of its files"),
    ],
)
def test_no_cluster_is_initialized_while_another_host_may_hide_one(other: dict[str, Any], sign: str) -> None:
    assert all_at("db-1", db_2=other)[:2] == [
        "new cluster: a new cluster would be initialized, but the db hosts may already have one",
        sign,
    ]


@pytest.mark.parametrize(
    "hosts",
    [
        {"db_2": CONTAINER | {RECORD: record(identifier="")}},
        {"db_2": {"containers:patroni": {"patroni": {**RUNNING, "Config": {"Labels": None}}}}},
        {"db_1": BORN, "db_2": CONTAINER, "db_3": BORN},
    ],
    ids=["interrupted installation", "not kbpg's container", "one host has lost its files"],
)
def test_other_containers_are_no_sign_of_a_hidden_cluster(hosts: dict[str, Any]) -> None:
    assert all_at("db-1", **hosts) == []


def test_proxies_skip_the_data_majority_check() -> None:
    assert lines("px-1", db_3=BORN) == []


# --- immutable settings ------------------------------------------------------------------------------


def container(source: str = f"{BASE}/postgres/data") -> dict[str, Any]:
    binds = [f"{BASE}/patroni:/etc/patroni:ro", f"{source}:/var/lib/postgresql/data:rw"]
    return {"patroni": {**RUNNING, "HostConfig": {"Binds": binds}}}


def with_ports(**ports: int) -> FileState:
    text = json.dumps({"cluster": "kb", "system_identifier": "111", "ports": ports})
    return FileState("0:0", 0o600, "", text)


PORTS = {"postgresql": 5432, "patroni": 8008, "raft": 7000}


@pytest.mark.parametrize("kept", [record(), with_ports(**PORTS), with_ports(raft=7000)])
def test_unchanged_immutable_settings_pass(kept: FileState) -> None:
    assert one("db-1", db_1=BORN | {"containers:patroni": container(), RECORD: kept}, db_2=BORN) == ""


@pytest.mark.parametrize(
    ("changed", "said"),
    [
        (
            {RECORD: with_ports(**PORTS | {"raft": 7001})},
            "fixed settings: ports.raft: recorded 7001, inventory has 7000: "
            "cannot be changed after the cluster is created",
        ),
        (
            {RECORD: with_ports(**PORTS | {"postgresql": 5433, "patroni": 8009})},
            "fixed settings: ports.postgresql: recorded 5433, inventory has 5432; ports.patroni: recorded 8009, "
            "inventory has 8008: cannot be changed after the cluster is created",
        ),
        (
            {"containers:patroni": container("/srv/old/postgres/data")},
            f"fixed settings: cluster.base_dir: recorded /srv/old, inventory has {BASE}: "
            "cannot be changed after the cluster is created",
        ),
        (
            {"containers:patroni": {"patroni": {**RUNNING, "HostConfig": {"Binds": None}}}},
            f"fixed settings: cluster.base_dir: recorded unknown, inventory has {BASE}: "
            "cannot be changed after the cluster is created",
        ),
    ],
    ids=["raft", "two-ports", "base-dir", "no-mount"],
)
def test_changed_immutable_setting_is_refused(changed: dict[str, Any], said: str) -> None:
    assert all_at("db-1", db_1=BORN | changed, db_2=BORN) == [
        said,
        "hint: restore the recorded value in the inventory",
    ]


def test_changed_base_dir_is_detected_from_the_container() -> None:
    """As on a live cluster, the new directory has neither a cluster record nor data."""
    moved = container("/srv/old/postgres/data")
    assert one("db-1", db_1={"containers:patroni": moved}).startswith("fixed settings: cluster.base_dir")
