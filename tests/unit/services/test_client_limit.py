"""PgBouncer's client limit follows the proxy's size."""

from types import SimpleNamespace

import pytest
from tests.fakes.small_cluster import context, knowing

from kbpg.services.client_limit import client_limit
from kbpg.services.machine import Hardware, HardwareFact, SystemFact
from kbpg.steps import s04_pgbouncer


def host_with(name, gigabytes, open_files=524288):
    found = {
        HardwareFact().key: Hardware(int(gigabytes * 1024**3), 2),
        SystemFact().key: SimpleNamespace(open_files=open_files),
    }
    return knowing({name: found}, name)


@pytest.mark.parametrize(
    ("settings", "gigabytes", "open_files", "clients"),
    [
        ("", 0.5, 524288, 2000),
        ("", 2, 524288, 6000),
        ("", 64, 524288, 14000),
        ("", 64, 4096, 3000),
        ("memory_limit: 228MB", 64, 524288, 2000),
        ("memory_limit: 4GB", 64, 524288, 63000),
        ("memory_limit: 0", 8, 524288, 31000),
        ("processes: 4", 64, 524288, 15000),
        ("max_client_connections: 70", 64, 524288, 70),
    ],
)
def test_the_limit_in_pgbouncer_ini(settings, gigabytes, open_files, clients):
    stages = s04_pgbouncer.stages(context(f"pgbouncer: {{{settings}}}\n"))
    resources = (item.resource for stage in stages for item in stage.items if item.place == "px-1")
    ini = next(each for each in resources if each.id.endswith("/pgbouncer.ini"))
    text = ini.desired_content(host_with("px-1", gigabytes, open_files)).decode()
    assert f"\nmax_client_conn = {clients}\n" in text


def test_a_db_host_keeps_more_memory_for_postgresql():
    assert client_limit(context().inventory, "db-1", host_with("db-1", 4)) == 4000
