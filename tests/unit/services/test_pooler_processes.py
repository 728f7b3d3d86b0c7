"""Several PgBouncer processes on one proxy: their console, and their shares of the limits."""

import re

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.fake_pgbouncer import FakePgBouncer
from tests.fakes.small_cluster import context, runtime

from kbpg.cluster.assessment.reader import _parse_pools
from kbpg.cluster.pooler_pause import PoolerPause
from kbpg.common.errors import HostError
from kbpg.engine.facts import NotKnown
from kbpg.engine.transport import sql
from kbpg.engine.transport.trust import TlsState
from kbpg.inventory.pooler_processes import MAX_PGBOUNCER_PROCESSES
from kbpg.operations.client_certificates import _disconnect_clients
from kbpg.operations.password_verification import log_in_to_pools
from kbpg.services import pgbouncer
from kbpg.services.templates import render


@pytest.fixture
def pooler(monkeypatch):
    """Three processes, although the inventory has one."""
    return FakePgBouncer(monkeypatch, 3)


@pytest.fixture
def proxy():
    return runtime("px-1", {"px-1": FakeHost("px-1")}, {})


def read_status(proxy):
    return pgbouncer.PoolerFact(pgbouncer.console_login(proxy.context)).fetch(proxy.host)


def test_every_process_is_paused_and_resumed(pooler, proxy):
    with PoolerPause(proxy, ["px-1"], "a switchover") as clients:
        clients.pause()
        assert clients.wait_briefly()
    assert [each.commands for each in pooler.processes] == [["PAUSE", "RESUME"]] * 3


def test_a_process_that_someone_else_has_paused_stays_paused_and_is_reported(pooler, proxy):
    pooler.processes[1].paused = True
    with pytest.raises(HostError, match="already"), PoolerPause(proxy, ["px-1"], "a switchover") as clients:  # noqa: PT012
        clients.pause()
        clients.wait_briefly()
    assert [each.paused for each in pooler.processes] == [False, True, False]
    assert read_status(proxy).is_paused


def test_a_command_that_fails_on_one_process_reaches_the_others(pooler, proxy):
    pooler.processes[0].broken = True
    with pytest.raises(HostError, match="could not run RELOAD"):
        pgbouncer.run_console_command(proxy.context, proxy.host, "RELOAD")
    assert [each.commands for each in pooler.processes] == [[], ["RELOAD"], ["RELOAD"]]


def test_a_missing_process_is_noticed_although_another_answers_at_its_address(pooler, proxy):
    del pooler.listeners["127.0.64.3"]
    with pytest.raises(NotKnown, match="process-3-of-3 is not running"):
        read_status(proxy)


def test_status_adds_up_the_clients_but_not_their_waits(pooler, proxy):
    for wait, process in enumerate(pooler.processes):
        process.rows["POOLS"] = [{"database": "shop", "user": "app", "cl_waiting": 5, "maxwait": wait}]
    (pool,) = _parse_pools(read_status(proxy))
    assert (pool.clients_waiting, pool.max_wait_seconds) == (15, 2)


def test_a_setting_is_not_in_effect_until_every_process_has_it(pooler, proxy):
    for process, value in zip(pooler.processes, ("new", "old", "new"), strict=True):
        process.rows["CONFIG"].append({"key": "mode", "value": value})
    assert pgbouncer.read_settings(proxy.context, proxy.host)["mode"] == "new or old"


def test_a_revocation_spares_the_client_with_the_same_id_in_another_process(pooler, proxy):
    for process, user in zip(pooler.processes, ("app", "revoked", "app"), strict=True):
        process.rows["CLIENTS"] = [{"id": 7, "user": user}]
    _disconnect_clients(proxy, "revoked")
    assert [each.commands for each in pooler.processes] == [[], ["KILL_CLIENT 7"], []]


def test_a_rotation_gives_the_new_keys_to_each_process_with_clients(pooler, proxy, monkeypatch):
    for process, clients in zip(pooler.processes, (1, 0, 2), strict=True):
        process.rows["POOLS"] = [
            {"database": "keybuzz", "user": "kb_app", "cl_active": clients, "cl_waiting": 0}
        ]
    fact = pgbouncer.PoolsFact(pgbouncer.console_login(proxy.context))
    rotation = runtime("px-1", proxy.hosts, {"px-1": {fact.key: fact.fetch(proxy.host)}})
    addresses = []
    monkeypatch.setattr(
        sql, "accepts_password", lambda host, login, *_, **__: addresses.append(login.address) or True
    )
    log_in_to_pools(rotation, ["POSTGRES_APP_PASS"])
    assert sorted(addresses) == ["127.0.64.1", "127.0.64.3"]


def server_limits(processes):
    inventory = context(
        f"pgbouncer: {{processes: {processes}}}\n"
        "databases: [{name: shared}, {name: sized, pool_size: 9}]\n"
        "roles: [{name: limited, login: true, connection_limit: 11}]\n"
    ).inventory
    ini = render(
        "pgbouncer/pgbouncer.ini.j2", inventory=inventory, host=inventory.proxies[0], tls=TlsState("off")
    )
    return list(map(int, re.findall(r"(?:pool_size|max_(?:db|user)_connections) ?= ?(\d+)", ini)))


@pytest.mark.parametrize("processes", range(2, MAX_PGBOUNCER_PROCESSES + 1))
def test_the_processes_together_stay_within_every_limit_of_the_proxy(processes):
    limits = server_limits(1)
    assert len(limits) > 20
    for limit, share in zip(limits, server_limits(processes), strict=True):
        assert limit - processes < share * processes <= limit
        assert bool(share) == bool(limit)
