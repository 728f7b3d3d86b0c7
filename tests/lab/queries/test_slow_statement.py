"""An index is dropped under load, and the primary's host dies. The history and the advice lead to a fix."""

import shlex
import statistics
import subprocess
import threading
import time
from contextlib import contextmanager
from datetime import UTC, datetime

import psycopg
import pytest
from tests.fakes.browser import BROWSER, open_browser
from tests.lab.harness import ENVIRONMENT, KBPG, killed_on_exit
from tests.lab.load import KEEPALIVES

POOLED = 6432
MARKUP = "</script><img src=x onerror=alert(1)>"
LOOKUP = f'SELECT sum(total) AS "{MARKUP}" FROM orders WHERE customer_id = 42'  # noqa: S608
NORMALIZED = LOOKUP.replace("42", "$1")
UPDATE = "UPDATE stock SET quantity = quantity - 1 WHERE product_id = 1"
SCHEMA = """
create table orders as select n as id, n % 50000 as customer_id, n % 100 as total from generate_series(1, 500000) n;
create index orders_by_customer on orders (customer_id);
create table stock as select 1 as product_id, 1000000 as quantity;
analyze orders, stock
"""


@pytest.mark.skipif(BROWSER is None, reason="needs Chromium (chromium)")
def test_dropped_index_is_found_after_a_failover(cluster, tmp_path):
    cluster.edit(query_history={}, failover="fast")
    cluster.apply()
    primary = cluster.leader()
    execute(cluster, SCHEMA)
    with clients(cluster):
        measure(cluster, "with the index")
        cluster.until(
            lambda: f"  {NORMALIZED}" in cluster.kbpg("queries", "-v", "--since", "1h").out,
            180,
            "a baseline",
            10,
        )
        since = int(time.time()) // 60 * 60
        blocker = hold_row_lock(cluster)
        dropped = sleep_until_next_minute()
        execute(cluster, "drop index orders_by_customer")
        assert "Seq Scan" in measure(cluster, "without the index")
        sleep_until_next_minute()
        cluster.until(
            lambda: cluster.kbpg("queries", "--since", iso(dropped), "--host", primary).code == 0,
            60,
            "the minute",
            2,
        )

        with powered_off(cluster, primary):
            check_history(cluster, primary, since, dropped, blocker)
            follow_advice(cluster)
            assert "Seq Scan" not in measure(cluster, "after the advice")
            cluster.until(
                lambda: f"replaced {primary}" in cluster.kbpg("queries", "waits").out, 120, "the event", 10
            )
            check_page(cluster, primary, blocker, tmp_path)


def check_history(cluster, primary, since, dropped, blocker):
    print(cluster.kbpg("queries", "compare", "--since", iso(since)).output)
    comparison = cluster.json("queries", "compare", "--since", iso(since))
    assert list(comparison["unavailable"]) == [primary]
    (change,) = (each for each in comparison["changes"] if each["text"] == NORMALIZED)
    assert (change["change"], change["began"]) == ("slower", iso(dropped))
    assert primary in change["hosts"]
    shown = cluster.kbpg("queries", "show", change["queryid"]).output
    waits = cluster.kbpg("queries", "waits").output
    print(shown, waits, sep="\n")
    assert NORMALIZED in shown
    assert f"pid {blocker} on {primary}" in waits


def follow_advice(cluster):
    report = cluster.json("advise")
    print(report)
    (item,) = (each for each in report["items"] if each["kind"] == "missing-index")
    script = shlex.join(KBPG) + item["command"].removeprefix("kbpg")
    subprocess.run(["bash", "-c", script], env=ENVIRONMENT, stdin=subprocess.DEVNULL, timeout=300, check=True)


def check_page(cluster, primary, blocker, directory):
    page = directory / "status.html"
    assert cluster.kbpg("status", "--html", str(page)).code == 0
    with open_browser(directory / "profile") as browser:
        browser.open(page.as_uri())
        print(browser.text(".load"))
        browser.click('rect[fill="var(--Lock)"]')
        assert f"pid {blocker} on {primary}" in browser.text("#load-breakdown")
        with killed_on_exit(cluster.start("status", "--serve", "0")) as server:
            url = server.stdout.readline().split()[0]
            browser.open(url.partition("?")[0])
            assert "open the full URL" in browser.text(".load")
            browser.open(url)
            breakdown = browser.text("#load-breakdown")
            assert MARKUP in breakdown
            assert f"replaced {primary} as the primary" in breakdown
            assert "query_history" in breakdown or "failover" in breakdown, "the applied change"
            assert browser.value("document.images.length === 0")


@contextmanager
def clients(cluster):
    stopped = threading.Event()

    def repeat(statement):
        while not stopped.wait(0.5):
            try:
                with cluster.connect(cluster.proxies[0], POOLED, **KEEPALIVES) as connection:
                    while not stopped.wait(0.2):
                        connection.execute(statement)
            except psycopg.Error as error:
                print(f"a client reconnects: {error}")

    for statement in (LOOKUP, LOOKUP, UPDATE):
        threading.Thread(target=repeat, args=(statement,), daemon=True).start()
    try:
        yield
    finally:
        stopped.set()


@contextmanager
def powered_off(cluster, primary):
    others = [host for host in cluster.db if host != primary]
    subprocess.run(["docker", "kill", f"kbpg-{primary}"], check=True, capture_output=True)
    try:
        cluster.until(
            lambda: any(cluster.rest(host)["role"] == "primary" for host in others), 90, "a failover"
        )
        yield
    finally:
        subprocess.run(["docker", "start", f"kbpg-{primary}"], check=True, capture_output=True)
    cluster.await_streaming(120)


def hold_row_lock(cluster):
    with cluster.connect(cluster.proxies[0], POOLED) as connection, connection.transaction():
        (pid,) = connection.execute("SELECT pg_backend_pid() FROM stock FOR UPDATE").fetchone()
        time.sleep(15)
    return pid


def measure(cluster, label):
    """Print the lookup's execution time, and return its plan."""
    with cluster.connect(cluster.proxies[0], POOLED) as connection:
        runs = [
            connection.execute(f"explain (analyze, format json) {LOOKUP}").fetchone()[0][0] for _ in range(5)
        ]
    print(f"{label}: median {statistics.median(run['Execution Time'] for run in runs)} ms")
    return str(runs[0]["Plan"])


def execute(cluster, statements):
    with cluster.connect(cluster.proxies[0], POOLED) as connection:
        connection.execute(statements)


def sleep_until_next_minute():
    """Return its start. The margin lets the collectors read the counters of the minute before."""
    start = int(time.time()) // 60 * 60 + 60
    time.sleep(start + 5 - time.time())
    return start


def iso(at):
    return datetime.fromtimestamp(at, UTC).isoformat()
