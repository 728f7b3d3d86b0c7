"""Values with which a service cannot start are refused or rolled back, and can be removed from a broken cluster."""

from __future__ import annotations

import json
from contextlib import contextmanager

import pytest
from tests.lab.conftest import DB, HOSTS, PROXIES
from tests.lab.faults import psql
from tests.lab.layouts import empty_hosts, writing

pytestmark = [pytest.mark.lab, pytest.mark.faults, pytest.mark.timeout(600)]

FATAL = "FATAL:  could not map anonymous shared memory"
"""The lab has no huge pages."""
MOUNT = "/srv/certificates"


@contextmanager
def edited(cluster, section, **keys):
    before = cluster.inventory.read_bytes()
    cluster.set(section, **keys)
    try:
        yield
    finally:
        cluster.inventory.write_bytes(before)


def run(cluster, *words, code=0):
    ran = cluster.kbpg("--yes", *words)
    print(f"kbpg {' '.join(words)}: {ran.seconds:.0f} s\n{ran.output}")
    assert ran.code == code
    return ran.output


def set_huge_pages_without_restart(cluster):
    """Leave what a kbpg does that is killed after it has changed the dynamic configuration."""
    cluster.sh(cluster.db[0], "docker exec patroni patronictl edit-config -q --force -p huge_pages=\\'on\\'")
    cluster.until(
        lambda: all(cluster.rest(h).get("pending_restart") for h in cluster.db), 30, "pending restarts"
    )


def break_node(cluster):
    """Return the finding of a node that does not start: a replica, if there is one."""
    set_huge_pages_without_restart(cluster)
    host = min(cluster.db, key=lambda name: name == cluster.leader())
    cluster.sh(host, f"docker exec patroni patronictl restart keybuzz {host} --force", check=False)
    finding = cluster.findings()["postgres-down"]
    assert FATAL in finding["seen"]
    return finding


def assert_recovered(cluster):
    cluster.assert_healthy()
    assert "huge_pages" not in json.dumps(cluster.rest(cluster.db[0], "/config"))
    files = cluster.everywhere("cat /opt/keybuzz/postgres/data/pgdata/postgresql.conf", cluster.db)
    assert "huge_pages" not in str(files)


class AnyLayout:
    def test_apply_all_rolls_back(self, nodes):
        primary = nodes.leader()
        with (
            writing(nodes, nodes.proxies, 2) as load,
            edited(nodes, "postgresql", parameters={"huge_pages": "on", "work_mem": "7MB"}),
        ):
            output = run(nodes, "apply-all", code=1)
        print(load.result)
        assert FATAL in output
        assert "PostgreSQL is running on every node again" in output
        assert nodes.leader() == primary
        assert_recovered(nodes)

    def test_corrected_inventory_repairs_a_node(self, nodes):
        assert break_node(nodes)["remedy"].endswith(" apply-all")
        run(nodes, "apply-all")
        assert_recovered(nodes)

    def test_unset_repairs_a_node(self, nodes):
        with edited(nodes, "postgresql", parameters={"huge_pages": "on"}):
            assert break_node(nodes)["remedy"].endswith(" config set --unset huge_pages")
            run(nodes, "config", "set", "--unset", "huge_pages")
            assert_recovered(nodes)


class TestFiveHosts(AnyLayout):
    @pytest.fixture(scope="class")
    @classmethod
    def nodes(cls, lab):
        with empty_hosts(lab) as cluster:
            cluster.apply()
            yield cluster

    @pytest.mark.parametrize(
        ("section", "keys", "reason"),
        [
            (
                "postgresql",
                {"parameters": {"timezone": "Europe/Pariss"}},
                'invalid value for parameter "TimeZone"',
            ),
            (
                "postgresql",
                {"parameters": {"shared_preload_libraries": "nope"}},
                "FATAL:  could not access file",
            ),
            ("postgresql", {"parameters": {"ssl_ciphers": "none"}}, "FATAL:  could not set the"),
            ("haproxy", {"client_timeout": "30d"}, "timer overflow"),
            ("pgbouncer", {"max_client_connections": 1_000_000}, "open file"),
        ],
    )
    def test_value_is_refused(self, nodes, section, keys, reason):
        if section == "pgbouncer" and int(nodes.sh(PROXIES[0], "ulimit -Hn")) > 1_000_000:
            pytest.skip("these hosts allow a million open files")
        started = nodes.started()
        with edited(nodes, section, **keys):
            assert reason in run(nodes, "apply-all", code=1)
        assert nodes.started() == started
        nodes.assert_healthy()

    @pytest.mark.parametrize("port", ["pgbouncer", "replicas"])
    def test_port_that_one_proxy_cannot_bind_is_rolled_back_on_both(self, nodes, port):
        """The preflight check sees only listening sockets."""
        bind = "socket(S, AF_INET, SOCK_STREAM, 0); bind(S, sockaddr_in(7777, INADDR_ANY)); sleep 300"
        pid = nodes.sh(PROXIES[1], f"perl -MSocket -e '{bind}' >/dev/null 2>&1 & echo $!")
        try:
            with edited(nodes, "ports", **{port: 7777}):
                output = run(nodes, "apply-all", code=1)
        finally:
            nodes.sh(PROXIES[1], f"kill {pid}")
        assert "Address already in use" in output
        assert all(f"rolled back: {name}" in output for name in PROXIES)
        nodes.assert_healthy()

    def test_config_set_rolls_back_a_restart_of_the_primary(self, nodes):
        """Lowering a limit restarts the primary first."""
        before = nodes.inventory.read_bytes()
        with writing(nodes, PROXIES, 2):
            output = run(nodes, "config", "set", "huge_pages=on", "max_locks_per_transaction=40", code=1)
        assert FATAL in output
        assert "and the cluster were rolled back" in output
        assert nodes.inventory.read_bytes() == before
        assert_recovered(nodes)

    def test_value_that_prevents_logins_is_removed(self, nodes):
        nodes.sh(
            DB[0], "docker exec patroni patronictl edit-config -q --force -p session_preload_libraries=nope"
        )
        login = "docker exec patroni psql -U kb_admin -h /run/postgresql postgres -c 'select' || true"
        nodes.until(lambda: not any(nodes.everywhere(login, DB).values()), 30, "logins fail")
        run(nodes, "apply-all")
        nodes.assert_healthy()

    def test_restart_rolls_back(self, nodes):
        set_huge_pages_without_restart(nodes)
        assert FATAL in run(nodes, "restart", "--pending", code=1)
        assert_recovered(nodes)

    def test_restart_rolls_back_alter_system(self, nodes):
        host = min(DB, key=lambda name: name == nodes.leader())
        psql(nodes, host, "alter system set huge_pages = on;")
        assert FATAL in run(nodes, "restart", "--host", host, code=1)
        assert_recovered(nodes)


class TestOneHost(AnyLayout):
    @pytest.fixture(scope="class")
    @classmethod
    def nodes(cls, lab):
        with empty_hosts(lab, ports={"postgresql": 5434}) as cluster:
            cluster.list_hosts(HOSTS[:1], HOSTS[:1])
            cluster.sh(HOSTS[0], f"install -d -o 999 -g 999 {MOUNT}")
            cluster.set("postgresql", mounts=[MOUNT])
            cluster.apply()
            yield cluster
        lab.sh(HOSTS[0], f"rm -r {MOUNT}")

    def test_container_without_a_required_mount_is_rolled_back(self, nodes):
        nodes.sh(HOSTS[0], f"cp -p /opt/keybuzz/patroni/tls/ca.crt {MOUNT}")
        with nodes.connect(HOSTS[0], 5432, admin=True) as connection:
            connection.execute(f"alter system set ssl_ca_file = '{MOUNT}/ca.crt'")
        with edited(nodes, "postgresql", mounts=[]):
            output = run(nodes, "apply-all", code=1)
        assert "FATAL:  could not load root certificate file" in output
        assert "rolled back: the container" in output
        assert nodes.one(HOSTS[0], 6432, "select pg_current_xact_id()")
        run(nodes, "plan")
