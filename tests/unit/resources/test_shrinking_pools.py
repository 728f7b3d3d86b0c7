"""The pools shrink before `max_connections` is lowered."""

import re
from dataclasses import replace

import pytest
from tests.fakes.small_cluster import context, knowing
from tests.fakes.two_sites import write_inventories

from kbpg.engine.compare import compare
from kbpg.inventory.load import load
from kbpg.services.docker import PROXY_CONTAINERS
from kbpg.services.files import FileState
from kbpg.services.patroni import ConfigFact
from kbpg.services.templates import render
from kbpg.steps import s04_pgbouncer
from kbpg.steps.resources.shrinking_pools import ShrunkPools, lower_database_limits

DATABASES = "databases:\n" + "".join(f"  - name: shop{n}\n" for n in range(50))
BEFORE = context(DATABASES + "pgbouncer: {shared_connections: 2000}\n")
AFTER = context(DATABASES + "pgbouncer: {read_pool_size: 30}\n")


def ini(of):
    return render(
        "pgbouncer/pgbouncer.ini.j2", inventory=of.inventory, host=of.inventory.proxies[0], tls=of.tls
    )


def test_limits_are_lowered_but_not_raised_and_nothing_else_changes():
    edited = lower_database_limits(ini(BEFORE), ini(AFTER))
    limits = dict(re.findall(r"(?m)^(\S+) = .*max_db_connections=(\d+)", edited))
    assert (limits["shop49"], limits["shop49_ro"], limits["keybuzz_ro"]) == ("8", "4", "20")
    assert re.sub(r"max_db_connections=[48]\b", "max_db_connections=20", edited) == ini(BEFORE)


@pytest.mark.parametrize(
    ("installed", "max_connections", "differs"),
    [(BEFORE, 4570, True), (BEFORE, 1770, False), (AFTER, 4570, False)],
    ids=["lowered", "left to step 04", "already shrunk"],
)
def test_only_a_lower_max_connections_shrinks_the_pools_early(installed, max_connections, differs):
    proxy = {
        PROXY_CONTAINERS.key: {"pgbouncer": {"State": {"Status": "running", "Running": True}}},
        "file:/opt/keybuzz/pgbouncer/fallback.ini": None,
        "file:/opt/keybuzz/pgbouncer/pgbouncer.ini": FileState("999:999", 0o600, "", ini(installed)),
    }
    node = {ConfigFact(8008).key: {"postgresql": {"parameters": {"max_connections": max_connections}}}}
    facts = knowing({"px-1": proxy, "db-2": node}, "px-1")
    resource = ShrunkPools(AFTER, AFTER.inventory.proxies[0])
    assert (resource.have(facts) != resource.want(facts)) == differs


def files_of(installed):
    return {
        "file:/opt/keybuzz/pgbouncer/fallback.ini": None,
        "file:/opt/keybuzz/pgbouncer/pgbouncer.ini": FileState("999:999", 0o600, "", ini(installed)),
    }


def test_a_proxy_without_docker_does_not_block_other_settings():
    node = {ConfigFact(8008).key: {"postgresql": {"parameters": {"max_connections": 1770}}}}
    facts = knowing({"px-1": files_of(BEFORE), "db-2": node}, "px-1")
    resource = ShrunkPools(AFTER, AFTER.inventory.proxies[0])
    assert resource.have(facts) == resource.want(facts)


def test_two_sites_leave_the_pools_to_step_04(tmp_path):
    inventory = load(write_inventories(tmp_path)[0])
    node = {ConfigFact(8008).key: {"postgresql": {"parameters": {"max_connections": 4570}}}}
    facts = knowing({"a-proxy": files_of(AFTER), "a-db": node}, "a-proxy")
    resource = ShrunkPools(replace(AFTER, inventory=inventory), inventory.proxies[0])
    assert resource.have(facts) == resource.want(facts)


def planned_lines(shared_connections):
    desired = context(
        DATABASES + f"pgbouncer: {{max_client_connections: 500, shared_connections: {shared_connections}}}\n"
    )
    key = "file:/opt/keybuzz/pgbouncer/pgbouncer.ini"
    items = (item for stage in s04_pgbouncer.stages(desired) for item in stage.items)
    placed = next(item for item in items if item.resource.id == key)
    return compare(
        placed, knowing({"px-1": {key: FileState("999:999", 0o600, "", ini(BEFORE))}}, "px-1")
    ).lines


def test_plan_warns_of_smaller_pools_whatever_happens_to_max_connections():
    assert planned_lines(600)[0].startswith(
        "warning: 100 of 106 pools will shrink, such as shop0 from 20 to 8 "
    )
    assert "warning" not in str(planned_lines(2000))
