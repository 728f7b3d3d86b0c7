"""Merged logs, and log shipping to a real rsyslog."""

import json
import subprocess
from datetime import UTC, datetime

import pytest
from tests.fakes.syslog_certificates import create_certificates
from tests.lab.commands import run
from tests.lab.faults import psql
from tests.lab.harness import HOSTS, PROXIES
from tests.lab.load import no_client_errors

from kbpg.inventory.load import load
from kbpg.services.layout import LOG_SHIPPER

pytestmark = pytest.mark.layout("monitored")

HOST = PROXIES[1]
HOME = "/opt/keybuzz/rsyslog"
IMAGE = "lab-cache:rsyslog"
DOCKERFILE = """
FROM debian:trixie-slim
COPY build-ca.crt /
RUN if [ -s /build-ca.crt ]; then trust="-o Acquire::https::CAInfo=/build-ca.crt"; fi; \
    apt-get $trust update && apt-get $trust install -y --no-install-recommends rsyslog rsyslog-openssl
"""
CONFIG = r"""
global(defaultNetstreamDriverCAFile="/r/ca.crt" defaultNetstreamDriverCertFile="/r/server.crt"
       defaultNetstreamDriverKeyFile="/r/server.key" net.enableDNS="off")
module(load="imtcp" streamDriver.name="ossl" streamDriver.mode="1" streamDriver.authMode="x509/certvalid")
input(type="imtcp" port="6514")
template(name="fields" type="string" string="%hostname% %app-name% %syslogseverity-text% %msg%\n")
action(type="omfile" file="/r/received" template="fields")
"""
FLOOD_ENTRIES = 20_000
FLOOD = f"do $$ begin for n in 1..{FLOOD_ENTRIES} loop raise log 'flood-% %', n, repeat('x', 999); end loop; end $$"
"""More than one of Docker's log files holds."""


def start_rsyslog(cluster, directory):
    inventory = load(cluster.inventory)
    bundle = inventory.ca_bundle_path
    (directory / "build-ca.crt").write_bytes(bundle.read_bytes() if bundle else b"")
    (directory / "Dockerfile").write_text(DOCKERFILE)
    (directory / "rsyslog.conf").write_text(CONFIG)
    (directory / "received").touch()
    create_certificates(directory, cluster.addresses[HOST])
    arguments = [f"--build-arg={name}={value}" for name, value in inventory.build.args.items()]
    subprocess.run(
        ["docker", "build", "-q", "--network=host", *arguments, "-t", IMAGE, directory], check=True
    )
    subprocess.run(["sh", "-c", f"docker save {IMAGE} | docker exec -i kbpg-{HOST} docker load"], check=True)
    subprocess.run(["docker", "cp", directory, f"kbpg-{HOST}:{HOME}"], check=True)
    command = "rsyslogd -n -i NONE -f /r/rsyslog.conf"
    cluster.sh(HOST, f"docker run -d --name rsyslog --network host -v {HOME}:/r {IMAGE} {command}")


def received(cluster, pattern):
    """Return the distinct matches."""
    return set(cluster.sh(HOST, f'grep -aoE "{pattern}" {HOME}/received', check=False).splitlines())


def test_logs(cluster, tmp_path):
    cluster.edit(failover="fast")
    cluster.apply()
    start_rsyslog(cluster, tmp_path)
    enabling_restarts_nothing(cluster, tmp_path)
    a_switchover_can_be_read_and_arrives_from_all_hosts(cluster)
    passwords_are_masked(cluster)
    a_frozen_receiver_blocks_nothing_and_misses_nothing(cluster)
    cluster.unset("log_shipping")
    run(cluster, "step", "10")
    assert not any(LOG_SHIPPER in cluster.containers(host) for host in HOSTS)


def enabling_restarts_nothing(cluster, directory):
    started = cluster.started()
    cluster.set(
        "log_shipping",
        receiver=cluster.addresses[HOST],
        ca=str(directory / "ca.crt"),
        certificate=str(directory / "client.crt"),
        key=str(directory / "client.key"),
    )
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
