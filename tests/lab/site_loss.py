"""Lose the source, promote the standby, and rejoin the former source."""

import time
from contextlib import ExitStack, contextmanager
from datetime import datetime

import psycopg
import pytest
from tests.lab import stalls
from tests.lab.backups import DATA, REPOSITORY_HOST, until
from tests.lab.every_node import writing_directly
from tests.lab.incidents import execute
from tests.lab.layouts import power
from tests.lab.sites import (
    assert_replicates,
)

from kbpg.capabilities.sites.rejoin import SiteRejoinPhase


@contextmanager
def cut_off(site, hosts):
    addresses = ",".join(site.addresses[each] for each in hosts)
    site.everywhere(f"iptables -I INPUT -s {addresses} -j DROP", site.hosts)
    try:
        yield
    finally:
        site.everywhere(f"iptables -D INPUT -s {addresses} -j DROP", site.hosts)


def lose_the_source(source, standby):
    """Return a time before the promotion."""
    execute(
        source,
        "create table orders (n int, at timestamptz default clock_timestamp()); insert into orders values (0)",
    )
    before, times = source.now(), {}
    with source.connect(source.proxies[0], 6432) as connection, ExitStack() as stack:
        for n in range(1, 41):
            if n == 21:
                source.everywhere(
                    f"iptables -I OUTPUT -d {source.addresses[REPOSITORY_HOST]} -j DROP", source.db
                )
                stack.enter_context(cut_off(standby, source.hosts))
            (times[n],) = connection.execute("insert into orders values (%s) returning at", (n,)).fetchone()
            time.sleep(0.02)
        for host in source.hosts:
            power("kill", host)
    print(refusal := standby.fails("site", "promote"))
    assert "cannot determine" in refusal
    announced = datetime.fromisoformat(
        refusal.partition("last replayed commit: ")[2].partition(" UTC")[0] + "Z"
    )
    assert datetime.fromisoformat(standby.json("site", "promote", "--force")["last_commit"]) == announced
    lost = set(times) - set(standby.query("select array_agg(n) from orders", 6432))
    assert lost == {n for n, at in times.items() if at > announced} == set(range(21, 41))
    return before


@contextmanager
def commits_only_in_the_archive(source, standby, repository=REPOSITORY_HOST):
    """Lose the source after three rows. Within the block, the standby fails to read the repository."""
    execute(source, "create table archived (n int)")
    until(lambda: standby.query("select to_regclass('archived')::text", 5433), 30, "the table on the standby")
    block = f"iptables -{{}} OUTPUT -d {source.addresses[repository]} -p tcp --dport 22 -j REJECT"
    standby.everywhere(block.format("I"), standby.db)
    with cut_off(standby, source.db):
        execute(source, "insert into archived values (1), (2), (3)")
        source.json("backup", "check")
        for host in source.db:
            power("kill", host)
    failed = "docker exec patroni sh -c 'ls /tmp/restore-failed.* || true'"
    until(lambda: standby.sh(standby.leader(), failed), 90, "a failed attempt to read the archive")
    yield
    standby.everywhere(block.format("D"), standby.db)


def promote_with_commits_only_in_the_archive(source, standby):
    with commits_only_in_the_archive(source, standby):
        assert "cannot determine whether the archive has commits" in standby.fails(
            "site", "promote", "--force"
        )
    standby.json("site", "promote", "--force")
    assert standby.one(standby.leader(), 5432, "select count(*) from archived") == 3


def return_and_rejoin(old, new, failpoints=SiteRejoinPhase):
    with writing_directly(new, old.db + new.db, synchronous=False):
        for host in old.hosts:
            power("start", host)
        until(
            lambda: list(old.roles().values()) == ["demoted"] * len(old.db),
            120,
            "the old site to fence itself",
        )
        finding = stalls.await_first_finding(old, "site-fenced")
    for host in old.db:
        with pytest.raises(psycopg.OperationalError, match="refused"):
            old.connect(host, 5432)
    assert old.query("select count(*) from orders", 6432) == 21
    for phase in failpoints:
        old.interrupt(phase.failpoint + ":2" * (phase is SiteRejoinPhase.MOVE_DATA), "site", "rejoin")
    stalls.run_as_printed(finding)
    assert_replicates(new, old)


def read_and_discard_the_kept_data(old):
    single = "cp -a $PGDATA.diverged-* $PGDATA.copy; cd $PGDATA.copy; rm -f standby.signal postmaster.pid;"
    single += ' echo "select count(*) from orders" | postgres --single -D . keybuzz; rm -r $PGDATA.copy'
    assert 'count = "41"' in str(old.everywhere(f"docker exec patroni sh -c '{single}'", old.db))
    assert set(old.json("site", "discard")["removed"]) == set(old.db)
    assert "diverged" not in str(old.everywhere(f"ls {DATA}", old.db))
