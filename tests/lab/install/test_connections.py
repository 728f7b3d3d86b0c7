"""Who can connect, where each port leads, and `kbpg reconnect`."""

import psycopg
import pytest
from tests.lab.commands import ask, run
from tests.lab.faults_patroni import REST_PASSWORD, make_lag, startup_process
from tests.lab.harness import DB, PROXIES, REST
from tests.lab.load import no_client_errors

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.inspecting.diagnose import REPAIR_NEEDS
from kbpg.cli.session import open_session
from kbpg.cluster.pooler_reconnect import reconnect_servers
from kbpg.engine.options import Options

pytestmark = pytest.mark.keeps_cluster

PROXY = PROXIES[0]
READ_ONLY_TRANSACTION = "25006"


def test_clients_need_tls_and_the_password(cluster):
    for port in (5432, 5433, 6432):
        cluster.connect(PROXY, port, sslmode="verify-full", sslrootcert=str(cluster.ca)).close()
        with pytest.raises(psycopg.OperationalError, match=r"no encryption|SSL required"):
            cluster.connect(PROXY, port, sslmode="disable")
        with pytest.raises(psycopg.OperationalError, match="authentication failed"):
            psycopg.connect(f"postgresql://kb_app:wrong@{cluster.addresses[PROXY]}:{port}/keybuzz")


def test_clients_cannot_bypass_the_proxies(cluster):
    for host in DB:
        with pytest.raises(psycopg.OperationalError, match=r"no pg_hba\.conf entry"):
            cluster.connect(host, 5432, admin=True)


def test_patroni_accepts_changes_only_with_a_certificate_from_the_cluster(cluster):
    host, tls = cluster.leader(), "/opt/keybuzz/patroni/tls"
    cluster.sh(
        host,
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        f" -keyout /tmp/other.key -out /tmp/other.crt -days 5 -subj /CN={host}",
    )

    def status(options):
        script = (
            f"{REST_PASSWORD}; curl -s -m 10 -K - -o /dev/null -w '%{{http_code}}' -X PATCH {options}"
            f""" -d '{{"unused": null}}' --cacert {tls}/ca.crt https://{cluster.addresses[host]}:{REST}/config"""
            ' <<EOF\nuser = "kbpg:$p"\nEOF\n'
        )
        return cluster.sh(host, script, check=False)

    assert status(f"--cert {tls}/server.crt --key {tls}/server.key") == "200"
    assert status("") == "403"
    assert status("--cert /tmp/other.crt --key /tmp/other.key") == "000"  # the handshake fails


def test_reconnect_causes_no_errors_while_the_pool_refills_after_another(cluster):
    """apply-all does this when it reloads both HAProxies. Two commands could not follow each other as closely."""
    options = Options(chosen=cluster.inventory, capabilities=CAPABILITIES)
    with (
        no_client_errors(cluster, [PROXY], 8),
        open_session(options, "test", REPAIR_NEEDS) as session,
    ):
        for _ in range(10):
            reconnect_servers(session.context, session.hosts[PROXY])


def test_reads_avoid_lagging_replicas_and_stay_read_only_on_the_primary(cluster):
    primary = cluster.leader()
    first, second = (host for host in DB if host != primary)
    await_reads_from(cluster, first, second)
    if cluster.one(PROXY, 5433, "select host(inet_server_addr())") != cluster.addresses[first]:
        first, second = second, first
    make_lag(cluster, first)
    await_reads_from(cluster, second)
    make_lag(cluster, second)
    await_reads_from(cluster, primary)

    uri = run(cluster, "uri", "--read-only", "--show-password").out.strip()
    with (
        psycopg.connect(uri, autocommit=True) as direct,
        cluster.connect(PROXY, 6432, dbname="keybuzz_ro") as pooled,
    ):
        for reader in (direct, pooled):
            assert ask(reader, "select pg_is_in_recovery()") is False
            assert ask(reader, "create table never ()") == READ_ONLY_TRANSACTION

    cluster.everywhere(startup_process("CONT"), (first, second))
    await_reads_from(cluster, first, second)


def await_reads_from(lab, *hosts):
    """With `balance: source`, one of these serves all connections of this machine."""

    def server(proxy):
        try:
            return lab.one(proxy, 5433, "select host(inet_server_addr())")
        except psycopg.OperationalError:
            return None

    expected = {lab.addresses[host] for host in hosts}
    lab.until(lambda: all(server(proxy) in expected for proxy in PROXIES), 30, f"reads go to {hosts}")
