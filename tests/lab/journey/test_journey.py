"""One cluster from installation to removal, with the everyday commands. `script/test` runs this.

Each step builds on the previous ones. Steps check exit codes, JSON and data: not message text, not elapsed time.
"""

import json
import shutil
import urllib.parse
from pathlib import Path
from typing import Any

import psycopg
import pytest
from tests.lab import snapshots
from tests.lab.faults import psql
from tests.lab.harness import DB, PROXIES, Lab
from tests.lab.load import no_client_errors, writing
from tests.lab.shared_changes import growing_pools

from kbpg.capabilities.monitoring.prometheus import list_scrape_targets
from kbpg.drills.lab.standin_postgresql import CURRENT_PGVECTOR
from kbpg.inventory.load import load

pytestmark = pytest.mark.ordered

TIMEOUT = 180
"""Seconds to wait for a condition before the cluster counts as stuck."""
POOLED, DIRECT, READ_ONLY = 6432, 5432, 5433
ORDERS = [1, 2, 3]
VERIFY_RELEASE = """
import base64, hashlib, importlib.metadata
files = [each for each in importlib.metadata.files("patroni") if each.suffix == ".py"]
for each in files:
    digest = base64.urlsafe_b64encode(hashlib.sha256(each.read_binary()).digest())
    assert digest.decode().rstrip("=") == each.hash.value, each
print(len(files))
"""
"""Compares Patroni's source with the hashes that its wheel records."""


@pytest.fixture(scope="module")
def cluster(lab: Lab) -> Lab:
    """Bare hosts and an inventory with backups and monitoring, which the steps may edit."""
    cluster = snapshots.empty_hosts(lab.directory, "monitored")
    cluster.edited(cluster.inventory, snapshots.with_default_access)
    return cluster


def kbpg(lab: Lab, *args: str, code: int = 0) -> Any:
    """Run a command, check its exit code, and return its JSON."""
    ran = lab.kbpg(*args, "--json", timeout=1100)
    assert ran.code == code, ran.output
    return json.loads(ran.out)


def execute(lab: Lab, statements: str) -> None:
    with lab.connect(PROXIES[0], POOLED) as connection:
        connection.execute(statements.encode())


def orders(lab: Lab) -> list[int]:
    return lab.one(PROXIES[1], POOLED, "select array_agg(id order by id) from public.orders")


def await_orders_on_every_node(lab: Lab, expected: list[int]) -> None:
    query = "select json_agg(id order by id) from public.orders"
    lab.await_streaming(TIMEOUT)
    lab.until(
        lambda: all(json.loads(psql(lab, host, query, "keybuzz")) == expected for host in DB),
        TIMEOUT,
        f"orders {expected} on every node",
    )


def recovery_target(lab: Lab) -> str:
    """Return a whole second that is later than every write and backup so far, once it has passed."""
    target = lab.one(PROXIES[0], DIRECT, "select (date_trunc('second', now()) + '2 s')::text")
    execute(lab, f"select pg_sleep_until('{target}'::timestamptz + '1 s')")
    return target


def test_plan_on_bare_hosts(cluster: Lab) -> None:
    assert kbpg(cluster, "inventory", "check")["db"] == list(DB)
    changes = kbpg(cluster, "plan", code=3)["changes"]
    assert {each["place"] for each in changes if each["resource"] == "container:patroni"} == set(DB)
    summary, details = (cluster.kbpg("plan", *flags).out for flags in ((), ("-v",)))
    assert "02 patroni" in summary
    assert "container:patroni" not in summary
    assert "container:patroni" in details
    assert cluster.started() == {}


def test_install(cluster: Lab) -> None:
    assert not kbpg(cluster, "apply-all")["failed"]
    cluster.await_streaming(TIMEOUT)
    execute(cluster, "create table public.orders as select generate_series(1, 3) as id")
    for proxy in PROXIES:
        assert cluster.one(proxy, DIRECT, "select pg_is_in_recovery()") is False
        cluster.until(
            lambda proxy=proxy: cluster.one(proxy, READ_ONLY, "select pg_is_in_recovery()"),
            TIMEOUT,
            f"{proxy} routes reads to a replica",
        )
    cluster.until(lambda: kbpg(cluster, "backup", "list")["backups"], TIMEOUT, "the first backup")


def test_patroni_is_unpatched(cluster: Lab) -> None:
    verified = cluster.sh(DB[0], f"docker exec -i patroni python3 - <<'END'\n{VERIFY_RELEASE}\nEND")
    assert int(verified) > 50
    assert cluster.rest(DB[0])["kbpg"]["features"] == []


def test_second_apply_changes_nothing(cluster: Lab) -> None:
    before = cluster.started()
    assert set(kbpg(cluster, "apply-all")["counts"]) == {"ok"}
    assert cluster.started() == before


def test_application_database(cluster: Lab) -> None:
    uri = kbpg(cluster, "app", "shop", "--yes", "--format", "libpq")["uri"]
    with psycopg.connect(uri, autocommit=True) as connection:
        assert (connection.info.port, connection.pgconn.ssl_in_use) == (POOLED, True)
        assert connection.execute("select current_user, current_database()").fetchone() == ("shop", "shop")
        connection.execute("create table items (id int)")


def test_pgvector_through_pgbouncer(cluster: Lab) -> None:
    with psycopg.connect(kbpg(cluster, "uri", "--show-password")["uri"], autocommit=True) as connection:
        assert connection.info.port == POOLED
        connection.execute("create table items (id int, v vector(2))")
        connection.execute("create index on items using hnsw (v vector_l2_ops)")
        connection.execute("insert into items values (1, '[0,0]'), (2, '[5,5]')")
        assert connection.execute("select id from items order by v <-> '[4,4]' limit 1").fetchone() == (2,)


def test_status_diagnose_and_validate(cluster: Lab, tmp_path: Path) -> None:
    status = kbpg(cluster, "status")
    assert (status["serves"], status["leader"]) == (True, cluster.leader())
    assert kbpg(cluster, "consensus", "status")["quorum"]
    diagnosis = kbpg(cluster, "diagnose")
    assert diagnosis["healthy"]
    expected = [] if cluster.pgvector == CURRENT_PGVECTOR else ["pgvector-vulnerable"]
    # Whether a source offers a fixed PgBouncer, and how old Docker's cache is, depends on the machine
    found = [each["id"] for each in diagnosis["findings"]]
    assert [name for name in found if name not in ("pgbouncer-vulnerable", "image-old")] == expected
    checks = kbpg(cluster, "validate", "--report", str(tmp_path))["checks"]
    assert {check["outcome"] for check in checks} == {"passed"}
    assert json.loads((tmp_path / "report.json").read_text())["passed"]


def test_inspection_commands(cluster: Lab) -> None:
    with cluster.connect(PROXIES[0], POOLED) as connection, connection.transaction():
        (pid,) = connection.execute("select pg_backend_pid()").fetchone()
        assert pid in {each["pid"] for each in kbpg(cluster, "top")["sessions"]}
    shown, everything = (
        {each["role"] for each in kbpg(cluster, "queries", "-n", "1000", *flags)["statements"]}
        for flags in ((), ("--all",))
    )
    assert "kb_app" in shown
    assert "pgbouncer_auth" in everything - shown
    assert "validate" in {run["command"] for run in kbpg(cluster, "journal")["runs"]}
    ran = cluster.kbpg("psql", "--", "-At", "-c", "select 6 * 7")
    assert (ran.code, ran.out.strip()) == (0, "42"), ran.output
    ran = cluster.kbpg("logs", "--host", DB[0], "patroni")
    assert (ran.code, bool(ran.out)) == (0, True), ran.output


def test_prometheus_scrapes_every_target(cluster: Lab) -> None:
    def count(query: str) -> int:
        url = f"http://127.0.0.1:9090/api/v1/query?query={urllib.parse.quote(query)}"
        return len(json.loads(cluster.sh(PROXIES[0], f"curl -sf '{url}'"))["data"]["result"])

    expected = {
        "up == 1": len([*list_scrape_targets(load(cluster.inventory))]),
        "pg_up == 1": len(DB),
        "pgbouncer_up == 1": len(PROXIES),
    }
    cluster.until(lambda: {query: count(query) for query in expected} == expected, TIMEOUT, str(expected))


def test_config_change(cluster: Lab) -> None:
    with no_client_errors(cluster):
        assert kbpg(cluster, "config", "set", "work_mem=12MB", "--yes")["written"]
    for host in DB:
        assert psql(cluster, host, "show work_mem") == "12MB"
    assert kbpg(cluster, "config", "show")["agrees"]


def test_switchover(cluster: Lab) -> None:
    candidate = next(host for host in DB if host != cluster.leader())
    with no_client_errors(cluster):
        done = kbpg(cluster, "switchover", "--to", candidate)
        assert psql(cluster, done["leaving"], "select pg_is_in_recovery()") == "t"
    assert (done["leader"], done["rejoined"]) == (candidate, True)
    assert cluster.leader() == candidate


def test_failover_after_power_loss(cluster: Lab) -> None:
    cluster.await_streaming(TIMEOUT)
    primary = cluster.leader()
    with writing(cluster):
        (drill,) = kbpg(cluster, "drill", "leader-poweroff")["drills"]
    assert (drill["target"], drill["figures"]["lost"]) == (primary, 0)
    await_orders_on_every_node(cluster, ORDERS)
    assert cluster.leader() != primary


def test_password_rotation(cluster: Lab) -> None:
    old_uri = kbpg(cluster, "uri", "--show-password")["uri"]
    shutil.copytree(cluster.directory / "credentials", cluster.directory / "outdated", dirs_exist_ok=True)
    with no_client_errors(cluster), growing_pools(cluster, PROXIES):
        assert kbpg(cluster, "credentials", "rotate", "app")["rotated"] == ["app"]
    assert orders(cluster) == ORDERS
    with pytest.raises(psycopg.OperationalError, match="authentication failed"):
        psycopg.connect(old_uri)


def test_outdated_files_are_refused(cluster: Lab) -> None:
    path = cluster.directory / "outdated.yaml"
    for change in ({"credentials": "outdated/postgres.env"}, {"backup": None}):
        cluster.edited(path, lambda settings, change=change: settings.update(change))
        assert cluster.kbpg("apply-all", inventory=path).code == 1
    path.unlink()
    shutil.rmtree(cluster.directory / "outdated")
    history = kbpg(cluster, "inventory", "history")["revisions"]
    assert [each["command"] for each in history] == ["apply-all", "app shop", "config set"]
    assert kbpg(cluster, "inventory", "diff")["changes"] == []
    assert orders(cluster) == ORDERS


def test_backup(cluster: Lab) -> None:
    label = kbpg(cluster, "backup")["backup"]
    found = kbpg(cluster, "backup", "list")
    assert label in {each["backup"] for each in found["backups"] if each["usable"]}
    assert found["problems"] == []


def test_table_restore(cluster: Lab) -> None:
    target = recovery_target(cluster)
    execute(cluster, "drop table public.orders")
    restored = kbpg(cluster, "restore", "--to", target, "--table", "public.orders")
    assert restored["rows"] == len(ORDERS)
    ran = cluster.kbpg(
        "psql", "-c", restored["transaction"], "-c", f"drop schema {restored['schema']} cascade"
    )
    assert (ran.code, ran.out.split()) == (0, ["DO", "DROP", "SCHEMA"]), ran.output
    assert orders(cluster) == ORDERS


def test_point_in_time_recovery(cluster: Lab) -> None:
    target = recovery_target(cluster)
    execute(cluster, "insert into public.orders values (4)")
    assert kbpg(cluster, "restore", "--to", target, "--yes")["leader"] == cluster.leader()
    assert orders(cluster) == ORDERS
    await_orders_on_every_node(cluster, ORDERS)
    assert kbpg(cluster, "restore", "discard", "--yes")["removed"]


def test_repair(cluster: Lab) -> None:
    cluster.sh(PROXIES[1], "docker stop -t 1 pgbouncer")
    repairs = kbpg(cluster, "diagnose", "repair", "--yes")["repairs"]
    verdicts = {(each["host"], each["finding"]): each["verdict"] for each in repairs}
    assert verdicts[PROXIES[1], "container-stopped"] == "mended"
    assert orders(cluster) == ORDERS
    assert kbpg(cluster, "plan")["changes"] == []


def test_query_history_after_failover_and_restore(cluster: Lab) -> None:
    history = kbpg(cluster, "queries", "--since", "2h")
    assert history["statements"]
    assert not [finding for finding in cluster.findings() if finding.startswith("history-")]


def test_destroy(cluster: Lab) -> None:
    destroyed = kbpg(cluster, "destroy", "--with-data", "--confirm", "keybuzz", "--keep-images")
    assert destroyed["data"] == "removed"
    assert cluster.started() == {}
    cluster.everywhere("test ! -e /opt/keybuzz/postgres && test ! -e /opt/keybuzz/query-history", DB)
