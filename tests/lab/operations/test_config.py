"""Settings with which a service cannot work are refused or rolled back."""

import json
import re

import pytest
from tests.lab.commands import run
from tests.lab.faults import psql
from tests.lab.harness import DB
from tests.lab.load import no_client_errors, writing
from tests.lab.stalls import run_as_printed

NO_HUGE_PAGES = "FATAL:  could not map anonymous shared memory"
INVALID_SETTINGS = {
    "work_mem=64QB": 'invalid value for parameter "work_mem"',
    "maintenance_work_mem=1": "1 kB is outside the valid range",
    "timezone=Europe/Pariss": 'invalid value for parameter "TimeZone"',
}


@pytest.mark.keeps_cluster
def test_invalid_settings_change_nothing(cluster):
    before = cluster.inventory.read_bytes(), cluster.rest(DB[0], "/config")
    errors = run(cluster, "config", "set", *INVALID_SETTINGS, code=2).err
    assert [reason for reason in INVALID_SETTINGS.values() if reason not in errors] == [], errors
    missing = run(cluster, "config", "set", "shared_preload_libraries=pg_stat_statements,nope", code=2)
    assert "there is no library nope" in missing.err
    assert (cluster.inventory.read_bytes(), cluster.rest(DB[0], "/config")) == before


@pytest.mark.keeps_cluster
def test_setting_with_which_the_primary_cannot_start_is_rolled_back(cluster):
    """Lowering a limit restarts the primary first."""
    before = cluster.inventory.read_bytes()
    with writing(cluster):
        ran = run(cluster, "config", "set", "huge_pages=on", "max_locks_per_transaction=40", "--yes", code=1)
    assert NO_HUGE_PAGES in ran.output
    assert cluster.inventory.read_bytes() == before
    cluster.await_streaming(90)
    assert_no_huge_pages(cluster)


def test_setting_is_applied_by_a_rolling_restart(cluster):
    with no_client_errors(cluster):
        assert cluster.json("config", "set", "shared_buffers=200MB")["written"]
    assert {psql(cluster, host, "show shared_buffers") for host in DB} == {"200MB"}


@pytest.mark.layout("single")
@pytest.mark.keeps_cluster
def test_unset_restores_the_default(cluster):
    (host,) = cluster.db
    default = cluster.one(host, 5432, "show work_mem")
    cluster.json("config", "set", "work_mem=4321kB")
    assert cluster.one(host, 5432, "show work_mem") == "4321kB"
    cluster.json("config", "unset", "work_mem")
    assert cluster.one(host, 5432, "show work_mem") == default
    assert "work_mem" not in cluster.inventory.read_text()


@pytest.mark.layout("single")
def test_a_prepared_transaction_keeps_its_setting_until_it_is_rolled_back(cluster):
    (host,) = cluster.db
    cluster.json("config", "set", "max_prepared_transactions=2")
    psql(cluster, host, "begin; prepare transaction 'order-7'", "keybuzz")
    started = psql(cluster, host, "select pg_postmaster_start_time()")
    before = cluster.inventory.read_bytes()
    named = "prepared transaction 'order-7' in keybuzz"

    refusal = run(cluster, "config", "unset", "max_prepared_transactions", "--yes", code=1).output
    assert named in refusal
    assert cluster.inventory.read_bytes() == before
    cluster.set("postgresql", parameters={"max_prepared_transactions": 0})
    assert named in cluster.kbpg("plan").output
    assert named in run(cluster, "apply-all", "--yes", code=1).output
    cluster.inventory.write_bytes(before)
    assert psql(cluster, host, "select pg_postmaster_start_time()") == started

    run_as_printed({"remedy": re.search("to roll it back: (.*)", refusal)[1]})
    cluster.json("config", "unset", "max_prepared_transactions")
    assert psql(cluster, host, "show max_prepared_transactions") == "0"


@pytest.mark.layout("single")
@pytest.mark.keeps_cluster
def test_apply_all_repairs_a_node_that_a_setting_keeps_from_starting(cluster):
    (host,) = cluster.db
    cluster.sh(host, "docker exec patroni patronictl edit-config -q --force -p huge_pages=\\'on\\'")
    cluster.until(lambda: cluster.rest(host).get("pending_restart"), 30, "a pending restart")
    cluster.sh(host, f"docker exec patroni patronictl restart keybuzz {host} --force", check=False)
    assert NO_HUGE_PAGES in cluster.findings()["postgres-down"]["seen"]
    run(cluster, "apply-all", "--yes")
    assert_no_huge_pages(cluster)


@pytest.mark.layout("single")
@pytest.mark.keeps_cluster
def test_change_that_stops_writes_is_rolled_back(cluster):
    """With a library that the image lacks, new sessions fail, while Patroni's existing one keeps working."""
    (host,) = cluster.db
    before = cluster.inventory.read_bytes()
    cluster.set("postgresql", parameters={"session_preload_libraries": "auto_explian"})
    outcomes = cluster.json("apply-all", code=1)["outcomes"]
    assert [each["resource"] for each in outcomes if each["status"] == "failed"] == ["writes"]
    assert cluster.one(host, 5432, "select pg_current_xact_id()")
    cluster.inventory.write_bytes(before)
    run(cluster, "plan")


def assert_no_huge_pages(lab):
    nodes = lab.db
    assert "huge_pages" not in json.dumps(lab.rest(nodes[0], "/config"))
    assert "huge_pages" not in str(
        lab.everywhere("cat /opt/keybuzz/postgres/data/pgdata/postgresql.conf", nodes)
    )
    run(lab, "plan")
