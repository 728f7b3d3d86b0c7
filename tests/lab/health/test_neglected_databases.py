"""Faults inside a database that clients or kbpg's commands would meet later, and the remedies that kbpg prints."""

import re

import psycopg
import pytest
from tests.lab import incidents
from tests.lab.commands import run
from tests.lab.hints import Terminal
from tests.lab.stalls import await_no_findings, run_as_printed

ORDER = "with new as (insert into orders default values returning id) insert into lines select id from new"


def administer(cluster, *statements):
    incidents.execute(cluster, *statements, admin=True, dbname="postgres")


def invalidate(cluster, name):
    """Leave what a cancelled DROP DATABASE does."""
    administer(
        cluster,
        f"update pg_database set datconnlimit = -2 where datname = '{name}'",  # noqa: S608
        f"select pg_terminate_backend(pid, 5000) from pg_stat_activity where datname = '{name}'",  # noqa: S608
    )


def follow_diagnosis(cluster, finding, text):
    run_as_printed(incidents.diagnosed(cluster, incidents.Expected(finding, text, "")))


def direct_limit(cluster):
    return int(cluster.sh(cluster.proxies[0], "cat /opt/keybuzz/haproxy/direct.limit").split()[1])


def test_invalid_database_old_extension_and_narrow_foreign_key(cluster):
    administer(cluster, "create database scrap owner kb_app")
    assert cluster.one(cluster.proxies[0], 6432, "select 1", dbname="scrap") == 1  # its pool remains
    invalidate(cluster, "scrap")
    assert "the new password is accepted" in run(cluster, "credentials", "rotate", "app", "--yes").output
    follow_diagnosis(cluster, "unmanaged", "database scrap is invalid")
    await_no_findings(cluster)

    administer(
        cluster, "drop extension pg_stat_statements; create extension pg_stat_statements version '1.8'"
    )
    assert "kbpg step 05" in run(cluster, "queries", code=1).output
    run_as_printed(cluster.findings()["drift"])
    run(cluster, "queries")

    incidents.execute(
        cluster,
        "create table orders (id bigserial primary key); create table lines (order_id int references orders)",
        "select setval('orders_id_seq', 2147483647)",
    )
    with pytest.raises(psycopg.errors.NumericValueOutOfRange):
        incidents.execute(cluster, ORDER)
    follow_diagnosis(cluster, "sequence-limit", "public.lines.order_id is too narrow")
    incidents.execute(cluster, ORDER)
    await_no_findings(cluster)


def test_an_application_lowers_the_direct_limit_and_its_database_becomes_invalid(cluster):
    before = direct_limit(cluster)
    terminal = Terminal(cluster)
    terminal.run("kbpg app shop --yes")
    printed = " ".join(terminal.output.split())
    assert f"accepts {direct_limit(cluster)} direct connections instead of {before}" in printed
    cluster.set(
        "haproxy", max_direct_connections=int(re.findall(r"max_direct_connections to (\d+)", printed)[0])
    )
    run(cluster, "apply-all", "--yes")
    assert direct_limit(cluster) == before

    invalidate(cluster, "shop")
    run(cluster, "credentials", "rotate", "role", "shop", "--yes")
    assert "invalid database" in run(cluster, "apply-all", "--yes", code=1).output
    follow_diagnosis(cluster, "database-missing", "database shop is invalid")
    follow_diagnosis(cluster, "database-missing", "database shop does not exist")
    await_no_findings(cluster)
