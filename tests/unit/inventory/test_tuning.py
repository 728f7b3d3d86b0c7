"""PostgreSQL's parameters and Patroni's dynamic configuration, from hardware and inventory."""

import json
import math
import re
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kbpg.common.units import GB, MB
from kbpg.drills.workload import ClientMix
from kbpg.engine.transport.trust import TlsState
from kbpg.inventory.load import load
from kbpg.inventory.model import Inventory, OwnDatabase
from kbpg.services import patroni as dynamic
from kbpg.services import postgres
from kbpg.services.templates import render

ROOT = Path(__file__).parents[3]
DEFAULT = load(ROOT / "inventory.yaml")
CANONICAL = re.compile(r"[1-9]\d*(kB|MB|GB|TB)")


def changed(**sections: dict[str, Any]) -> Inventory:
    """Return the shipped inventory with some fields of some sections replaced."""
    update = {name: getattr(DEFAULT, name).model_copy(update=fields) for name, fields in sections.items()}
    return DEFAULT.model_copy(update=update)


@pytest.mark.parametrize(
    ("memory", "cores", "expected"),
    [
        (
            512 * MB,
            1,
            {"shared_buffers": "128MB", "work_mem": "4MB", "max_wal_size": "1GB", "max_worker_processes": 8},
        ),
        (
            8 * GB,
            4,
            {
                "shared_buffers": "2GB",
                "effective_cache_size": "6GB",
                "work_mem": "6MB",
                "maintenance_work_mem": "512MB",
                "max_wal_size": "4GB",
                "max_parallel_workers": 4,
                "max_parallel_workers_per_gather": 2,
            },
        ),
        (
            256 * GB,
            64,
            {
                "shared_buffers": "32GB",
                "effective_cache_size": "192GB",
                "work_mem": "231MB",
                "maintenance_work_mem": "2GB",
                "max_wal_size": "8GB",
                "max_worker_processes": 64,
                "max_parallel_workers_per_gather": 4,
            },
        ),
    ],
)
def test_parameters_follow_the_hardware(memory: int, cores: int, expected: dict[str, object]) -> None:
    found = postgres.compute_parameters(memory, cores, DEFAULT)
    assert {name: found[name] for name in expected} == expected


@given(st.integers(1, 4096 * GB), st.integers(1, 1024))
def test_parameters_are_sound_on_any_host(memory: int, cores: int) -> None:
    found = postgres.compute_parameters(memory, cores, DEFAULT)
    assert list(found) == sorted(found)
    assert json.loads(json.dumps(found)) == found, "Patroni keeps them as JSON"
    for name in (
        "shared_buffers",
        "effective_cache_size",
        "work_mem",
        "max_wal_size",
        "max_slot_wal_keep_size",
    ):
        value = str(found[name])
        assert CANONICAL.fullmatch(value)
        assert not re.fullmatch(r"\d+MB", value) or int(value[:-2]) % 1024, f"{name} is shown in GB: {value}"
    workers = [
        found[f"max_{name}"]
        for name in ("parallel_workers_per_gather", "parallel_workers", "worker_processes")
    ]
    assert workers == sorted(workers, key=int)


def megabytes(value: object) -> int:
    number, unit = int(str(value)[:-2]), str(value)[-2:]
    return number * {"MB": 1, "GB": 1024}[unit]


@pytest.mark.parametrize(
    ("disk", "sizes"),
    [
        (None, ("8GB", "2GB", "10GB", "32GB")),
        (1000 * GB, ("8GB", "2GB", "10GB", "240GB")),
        (100 * GB, ("8GB", "2GB", "10GB", "24GB")),
        (20 * GB, ("2GB", "512MB", "2560MB", "5GB")),
        (5 * GB, ("512MB", "128MB", "640MB", "1280MB")),
        (1, ("256MB", "64MB", "256MB", "256MB")),
    ],
)
def test_wal_sizes_scale_with_the_disk(disk: int | None, sizes: tuple[str, ...]) -> None:
    found = postgres.compute_parameters(64 * GB, 4, DEFAULT, disk)
    names = ("max_wal_size", "min_wal_size", "wal_keep_size", "max_slot_wal_keep_size")
    assert tuple(found[name] for name in names) == sizes


@given(st.integers(6 * GB, 1 << 50), st.integers(1, 4096 * GB))
def test_wal_never_takes_more_than_its_share(disk: int, memory: int) -> None:
    found = postgres.compute_parameters(memory, 4, DEFAULT, disk)
    for name, share in (("max_wal_size", 10), ("wal_keep_size", 15), ("max_slot_wal_keep_size", 25)):
        assert megabytes(found[name]) * MB <= disk * share / 100
    assert megabytes(found["wal_keep_size"]) > megabytes(found["max_wal_size"]), "for pg_rewind"
    assert megabytes(found["min_wal_size"]) >= 32


@pytest.mark.parametrize("gigabytes", [9, 20, 50, 99, 250])
def test_a_few_blocks_less_disk_change_nothing(gigabytes: int) -> None:
    disk = gigabytes * GB
    same = postgres.compute_parameters(64 * GB, 4, DEFAULT, disk - 64 * MB)
    assert postgres.compute_parameters(64 * GB, 4, DEFAULT, disk - 200 * MB) == same


def test_a_few_megabytes_less_memory_change_nothing() -> None:
    some = 7 * GB + 900 * MB
    assert postgres.compute_parameters(some, 4, DEFAULT) == postgres.compute_parameters(
        some - 5 * MB, 4, DEFAULT
    )


def promised(inventory: Inventory) -> list[dict[str, dict[str, str]]]:
    """Return for each proxy the databases in its pgbouncer.ini, by name, with their settings."""
    found = []
    for host in inventory.proxies:
        text = render("pgbouncer/pgbouncer.ini.j2", inventory=inventory, host=host, tls=TlsState("require"))
        section = text.partition("[databases]\n")[2].partition("[users]\n")[0]
        lines = [line.split(" = ") for line in section.splitlines() if " = " in line]
        found.append({name: dict(re.findall(r"(\w+)=('[^']*'|\S+)", values)) for name, values in lines})
    return found


@pytest.mark.parametrize("pool_size", [1, 50, 500])
@pytest.mark.parametrize("superuser_access", [True, False])
@pytest.mark.parametrize("more", [{}, {"databases": (OwnDatabase(name="shop", pool_size=7),)}])
def test_all_pgbouncer_pools_fit_into_max_connections_with_headroom(
    pool_size: int, superuser_access: bool, more: dict[str, Any]
) -> None:
    pools = {"pool_size": pool_size, "superuser_access": superuser_access}
    inventory = changed(pgbouncer=pools).model_copy(update=more)
    databases = promised(inventory)
    assert {"keybuzz", "keybuzz_ro", "postgres", "postgres_ro", "*"} <= databases[0].keys()
    opened = sum(int(each["max_db_connections"]) for proxy in databases for each in proxy.values())
    reserved = int(postgres.compute_parameters(GB, 1, inventory)["superuser_reserved_connections"])
    assert postgres.max_connections(inventory) >= max(100, opened + reserved + postgres.DIRECT_CONNECTIONS)


def with_databases(count: int) -> Inventory:
    """Return the shipped inventory with some more databases, whose pools have the default size."""
    return DEFAULT.model_copy(update={"databases": tuple(OwnDatabase(name=f"shop{n}") for n in range(count))})


def test_a_new_cluster_has_connections_for_three_more_databases() -> None:
    """Only a restart of PostgreSQL changes the value."""
    first = postgres.max_connections(DEFAULT)
    found = [
        postgres.compute_parameters(64 * GB, 4, with_databases(count), connections=first)
        for count in range(5)
    ]
    assert found[:4] == [postgres.compute_parameters(64 * GB, 4, DEFAULT)] * 4
    then = int(found[4]["max_connections"])
    assert then > first
    assert postgres.max_connections(with_databases(7), then) == then
    assert postgres.max_connections(with_databases(3), then) == then


def test_a_cluster_created_without_headroom_keeps_its_max_connections() -> None:
    found = postgres.compute_parameters(64 * GB, 4, DEFAULT, connections=330)
    assert found == postgres.compute_parameters(64 * GB, 4, DEFAULT) | {"max_connections": 330}


def test_a_sufficient_max_connections_is_kept() -> None:
    for count in (0, 5):
        inventory = with_databases(count)
        before = math.ceil(postgres.connections_needed(inventory) / 10) * 10
        assert postgres.max_connections(inventory, before) == before
        assert postgres.max_connections(inventory, before - 10) == postgres.max_connections(inventory)


def test_an_excessive_or_overridden_max_connections_is_replaced() -> None:
    assert postgres.max_connections(DEFAULT, 5000) == postgres.max_connections(DEFAULT)
    assert postgres.max_connections(changed(postgresql={"max_connections": 77}), 330) == 77


@pytest.mark.parametrize("superuser_access", [True, False])
def test_max_db_connections_lets_every_pool_of_a_database_fill(superuser_access: bool) -> None:
    inventory = changed(pgbouncer={"superuser_access": superuser_access})
    superuser = postgres.SUPERUSER_CONNECTIONS if superuser_access else 0
    for databases in promised(inventory):
        assert int(databases["keybuzz"]["max_db_connections"]) == 50 + 10 + superuser
        for name in ("postgres", "postgres_ro"):
            # logins go on while the superuser and one other role fill their pools
            people = superuser + int(databases[name]["pool_size"])
            assert int(databases[name]["max_db_connections"]) == postgres.AUTH_CONNECTIONS + people
        others = {name: each for name, each in databases.items() if name != "keybuzz"}
        assert {each["reserve_pool_size"] for each in others.values()} == {"0"}


@pytest.mark.parametrize(("size", "own_size"), [(49, None), (50, None), (51, "51")])
def test_a_pool_has_its_own_size_only_if_the_default_is_too_small(size: int, own_size: str | None) -> None:
    pool = promised(changed(pgbouncer={"read_pool_size": size}))[0]["keybuzz_ro"]
    assert (pool.get("pool_size"), pool["max_db_connections"]) == (own_size, str(size))


@pytest.mark.parametrize(("count", "has_own_size"), [(20, False), (21, True)])
def test_many_databases_have_their_own_pool_sizes(count: int, has_own_size: bool) -> None:
    pools = promised(with_databases(count))[0]
    assert {"pool_size" in pools[name] for name in ("shop0", "shop0_ro")} == {has_own_size}
    assert "pool_size" not in pools["keybuzz_ro"]


def test_the_clients_of_a_drill_have_a_server_connection_each() -> None:
    """Its database is not in the inventory, and a single proxy may serve all of them."""
    pool = promised(DEFAULT)[0]["*"]
    limits = pool.get("pool_size", DEFAULT.pgbouncer.pool_size), pool["max_db_connections"]
    assert min(map(int, limits)) >= ClientMix().pooled


def test_the_inventory_overrides_computed_parameters() -> None:
    inventory = changed(
        postgresql={
            "max_connections": 77,
            "parameters": {"work_mem": "3MB", "jit": True, "log_checkpoints": False, "my.own": 1.5},
        }
    )
    found = postgres.compute_parameters(GB, 1, inventory)
    names = ("max_connections", "work_mem", "jit", "log_checkpoints", "my.own")
    assert [found[name] for name in names] == [77, "3MB", "on", "off", 1.5]


@pytest.mark.parametrize(
    ("own", "becomes"),
    [
        ({"wal_keep_size": 0}, {"wal_keep_size": "16MB"}),
        ({"wal_keep_size": "8MB"}, {"wal_keep_size": "16MB"}),
        ({"wal_keep_size": "16384kB"}, {}),
        ({"wal_keep_size": 64}, {}),
        ({"wal_keep_size": "much"}, {}),
        ({"maintenance_work_mem": "16GB"}, {"maintenance_work_mem": "6GB"}),
        ({"maintenance_work_mem": 16 * 1024**2}, {"maintenance_work_mem": "6GB"}),
        ({"maintenance_work_mem": "6GB"}, {}),
        ({"maintenance_work_mem": "6GB", "shared_buffers": "4GB"}, {"maintenance_work_mem": "4GB"}),
        ({"maintenance_work_mem": "6GB", "shared_buffers": 524288}, {"maintenance_work_mem": "4GB"}),
        ({"maintenance_work_mem": "1GB", "shared_buffers": "64GB"}, {"maintenance_work_mem": "64MB"}),
    ],
)
def test_an_infeasible_value_is_adjusted_to_the_nearest_feasible_one(
    own: dict[str, Any], becomes: dict[str, str]
) -> None:
    """On a host with 8 GB."""
    inventory = changed(postgresql={"parameters": own})
    found = postgres.compute_parameters(8 * GB, 4, inventory)
    assert {name: found[name] for name in own} == {**own, **becomes}
    assert postgres.adjusted_parameters(8 * GB, inventory).keys() == becomes.keys()


@pytest.mark.parametrize(
    ("own", "size"),
    [
        ({}, 8),
        ({"maintenance_work_mem": "5GB"}, 8),
        ({"maintenance_work_mem": "6GB"}, 16),
        ({"maintenance_work_mem": "16GB"}, 32),
        ({"work_mem": "32MB"}, 8),
        ({"work_mem": "1GB"}, 16),
        ({"work_mem": "1GB", "max_parallel_workers_per_gather": 0}, 8),
        ({"work_mem": "1GB", "hash_mem_multiplier": 8.0}, 64),
    ],
)
def test_shared_memory_size_covers_the_memory_settings(own: dict[str, Any], size: int) -> None:
    """It is unchanged for the settings that kbpg computes, because a change would replace the containers."""
    assert postgres.container_shm_size(changed(postgresql={"parameters": own})) == size * GB


LOGGED = {"log_connections": "on", "log_disconnections": "on", "log_statement": "ddl"}


def test_connections_and_ddl_are_logged_unless_disabled() -> None:
    found = postgres.compute_parameters(GB, 1, DEFAULT)
    assert {name: found[name] for name in LOGGED} == LOGGED
    off = {"log_connections": False, "log_disconnections": "off", "log_statement": "none"}
    found = postgres.compute_parameters(GB, 1, changed(postgresql={"parameters": off}))
    assert {name: found[name] for name in LOGGED} == {**off, "log_connections": "off"}


def test_pg_stat_statements_does_not_record_the_passwords_in_utility_commands() -> None:
    assert postgres.compute_parameters(GB, 1, DEFAULT)["pg_stat_statements.track_utility"] == "off"


def test_wal_level_is_replica_unless_overridden() -> None:
    assert postgres.compute_parameters(GB, 1, DEFAULT)["wal_level"] == "replica"
    inventory = changed(postgresql={"parameters": {"wal_level": "logical"}})
    assert postgres.compute_parameters(GB, 1, inventory)["wal_level"] == "logical"


@pytest.mark.parametrize(("major", "locks"), [(18, None), (19, 128)])
def test_postgresql_19_gets_its_own_default_for_locks(major: int, locks: int | None) -> None:
    inventory = changed(versions={"postgresql": major, "pgvector": "0.8.7"})
    assert postgres.compute_parameters(GB, 1, inventory).get("max_locks_per_transaction") == locks


@pytest.mark.parametrize(("pgvector", "workers"), [("0.8.1", 0), ("0.8.0", 0), ("0.8.2", 4), ("0.10.0", 4)])
def test_parallel_index_builds_are_off_while_pgvector_overflows(pgvector: str, workers: int) -> None:
    inventory = changed(versions={"pgvector": pgvector})
    assert postgres.compute_parameters(GB, 8, inventory)["max_parallel_maintenance_workers"] == workers


@pytest.mark.parametrize(
    ("patroni", "synchronous", "expected"),
    [
        ("4.1.5", "quorum", ("quorum", False)),
        ("4.0.0", "quorum", ("quorum", False)),
        ("3.3.11", "quorum", (True, False)),
        ("4.1.5", "strict", ("quorum", True)),
        ("3.3.11", "strict", (True, True)),
        ("4.1.5", "off", (False, False)),
        ("3.3.11", "off", (False, False)),
    ],
)
def test_synchronous_mode_depends_on_the_patroni_version(
    patroni: str, synchronous: str, expected: tuple[str | bool, bool]
) -> None:
    inventory = changed(versions={"patroni": patroni}, cluster={"synchronous": synchronous})
    found = dynamic.build_dynamic_config(inventory, {})
    assert (found["synchronous_mode"], found["synchronous_mode_strict"]) == expected


@pytest.mark.parametrize(("nodes", "replicas"), [(3, 1), (5, 2), (7, 3)])
def test_synchronous_node_count_equals_the_number_of_tolerated_failures(nodes: int, replicas: int) -> None:
    assert dynamic.synchronous_node_count(nodes) == replicas


def test_the_dynamic_configuration_survives_a_json_round_trip() -> None:
    found = dynamic.build_dynamic_config(DEFAULT, postgres.compute_parameters(8 * GB, 4, DEFAULT))
    assert json.loads(json.dumps(found)) == found
    assert found["failsafe_mode"] is DEFAULT.cluster.failsafe_mode
    assert found["postgresql"]["use_pg_rewind"] is True


def test_hardware_parameters_lists_all_that_depend_on_the_hardware() -> None:
    """These are left unchanged while a host is unreachable (`desired_configuration`)."""
    safe = changed(versions={"pgvector": "0.8.2"})
    small = postgres.compute_parameters(GB, 1, safe, 5 * GB)
    large = postgres.compute_parameters(256 * GB, 64, safe, 5000 * GB)
    assert {name for name in small if small[name] != large[name]} == postgres.HARDWARE_PARAMETERS
