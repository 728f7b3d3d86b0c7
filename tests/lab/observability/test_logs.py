"""Merged logs, and log shipping to a real rsyslog."""

import json
from datetime import UTC, datetime

import psycopg
import pytest
from tests.lab.commands import run
from tests.lab.faults import psql
from tests.lab.harness import HOSTS, PROXIES
from tests.lab.load import no_client_errors
from tests.lab.rsyslog import HOST, configure_shipping, received, start_rsyslog

from kbpg.services.layout import LOG_SHIPPER

pytestmark = pytest.mark.layout("monitored")

FLOOD_ENTRIES = 20_000
FLOOD = f"do $$ begin for n in 1..{FLOOD_ENTRIES} loop raise log 'flood-% %', n, repeat('x', 999); end loop; end $$"
"""More than one of Docker's log files holds."""


@pytest.mark.keeps_cluster
def test_a_failed_login_forges_no_entry(cluster):
    name = "a\nPANIC:  forged\rPANIC:  forged\n"
    for port in (5432, 6432):
        with pytest.raises(psycopg.OperationalError):
            psycopg.connect(
                host=cluster.addresses[PROXIES[0]], port=port, user=name, dbname=name, password="x"
            )
    lines = run(cluster, "logs", "--json", "--since", "5m", "--grep", "forged").out.splitlines()
    entries = [json.loads(line) for line in lines]
    assert {each["service"] for each in entries} == {"postgresql", "pgbouncer"}, lines
    assert "critical" not in {each["level"] for each in entries}, lines


def test_logs(cluster, tmp_path):
    cluster.edit(failover="fast")
    cluster.apply()
    start_rsyslog(cluster, tmp_path)
    enabling_restarts_nothing(cluster, tmp_path)
    a_switchover_can_be_read_and_arrives_from_all_hosts(cluster)
    passwords_are_masked(cluster)
    an_application_name_hides_nothing(cluster)
    a_frozen_receiver_blocks_nothing_and_misses_nothing(cluster)
    cluster.unset("log_shipping")
    run(cluster, "step", "10")
    assert not any(LOG_SHIPPER in cluster.containers(host) for host in HOSTS)


def enabling_restarts_nothing(cluster, directory):
    started = cluster.started()
    configure_shipping(cluster, directory)
    assert "not arriving" not in cluster.apply().output
    assert started.items() <= cluster.started().items()
    run(cluster, "plan")


def a_switchover_can_be_read_and_arrives_from_all_hosts(cluster):
    since = datetime.now(UTC).isoformat()
    old = cluster.leader()
    run(cluster, "switchover", "--yes")
    cluster.await_streaming(90)
    new = cluster.leader()
    shown = run(cluster, "logs", "--since", since).out
    print(shown)
    assert "application_name=kbpg " not in shown
    assert "kbpg\tLOG:  disconnection" not in shown
    assert "application_name=kbpg " in run(cluster, "logs", "--since", since, "--all").out
    events = f"Demoting self|selected new timeline|primary/{new} is UP"
    lines = run(cluster, "logs", "--json", "-n", "4", "--grep", events).out.splitlines()
    demoted, *others = [json.loads(line)["host"] for line in lines]
    assert (demoted, set(others)) == (old, {new, *PROXIES}), lines
    cluster.until(
        lambda: len(received(cluster, "^[^ ]+ (patroni|haproxy) ")) == len(HOSTS), 60, "all hosts", 1
    )


def passwords_are_masked(cluster):
    psql(
        cluster,
        cluster.leader(),
        "create role masked password\n'hunter2'; select pg_stat_statements_reset();",
    )
    statement = "postgresql info .*create role masked password#012#011'[*]{3}'"
    cluster.until(lambda: received(cluster, statement), 60, "the statement arrives", 1)
    assert not received(cluster, "hunter2")


def an_application_name_hides_nothing(cluster):
    psql(cluster, cluster.leader(), "set application_name = 'DEBUG:  '; drop role masked")
    cluster.until(lambda: received(cluster, "postgresql info .*drop role masked"), 60, "the statement", 1)


def a_frozen_receiver_blocks_nothing_and_misses_nothing(cluster):
    primary = cluster.leader()
    cluster.sh(HOST, "docker kill --signal STOP rsyslog")
    with no_client_errors(cluster, PROXIES) as writes:
        psql(cluster, primary, FLOOD)
        writes.keep_writing_for(1)
    cluster.sh(primary, "ls $(docker inspect --format '{{.LogPath}}' patroni).1")
    assert f"flood-{FLOOD_ENTRIES} " in run(cluster, "logs", "--since", "10m", "--grep", "flood-20000 ").out

    # apply-all replaces a container whose restart policy differs
    cluster.sh(PROXIES[0], "docker exec pgbouncer sh -c 'echo last-words > /proc/1/fd/2'")
    cluster.sh(PROXIES[0], "docker update --restart=no pgbouncer")
    cluster.apply()
    cluster.until(lambda: "logs-not-arriving" in cluster.findings(), 120, "the finding", 5)
    assert "could not ship logs" in run(cluster, "logs", LOG_SHIPPER).out

    cluster.sh(HOST, "docker restart --time 0 rsyslog")  # loses what its sockets had received
    cluster.until(
        lambda: len(received(cluster, "flood-[0-9]+")) == FLOOD_ENTRIES, 120, "all entries arrive", 2
    )
    cluster.until(
        lambda: received(cluster, "pgbouncer info last-words"), 60, "the replaced container's log", 1
    )
    assert not received(cluster, "may be lost")
    cluster.until(lambda: "logs-not-arriving" not in cluster.findings(), 60, "the finding ends", 2)
