"""Container restrictions as the kernel enforces them, file permissions, and Docker's health checks."""

import json
import re
import shlex

import pytest
from tests.lab.commands import credentials_file
from tests.lab.faults import psql
from tests.lab.harness import DB, PROXIES

pytestmark = pytest.mark.keeps_cluster

EACH = [(DB[0], "patroni"), (PROXIES[0], "haproxy"), (PROXIES[0], "pgbouncer")]
WRITABLE = {
    "patroni": ("/run/postgresql", "/tmp"),
    "haproxy": ("/run/haproxy",),
    "pgbouncer": ("/run/pgbouncer",),
}
LIMIT = 1 << 30
"""The default `memory_limit` of HAProxy and PgBouncer, in bytes."""


def test_containers_are_restricted_and_healthy(cluster):
    for host, name in EACH:
        check_options(cluster, host, name)
        check_that_no_process_has_a_capability_or_can_get_one(cluster, host, name)
        check_that_root_file_system_is_read_only_except_for_tmpfs_mounts(cluster, host, name)
        check_that_health_check_passes(cluster, host, name)


def check_options(cluster, host, name):
    (shown,) = json.loads(cluster.sh(host, f"docker inspect {name}"))
    options = shown["HostConfig"]
    assert shown["Config"]["User"] == "999:999"
    assert options["ReadonlyRootfs"] is True
    assert (options["CapDrop"], options["CapAdd"] or []) == (["ALL"], [])
    assert options["SecurityOpt"] == ["no-new-privileges"]
    assert options["PidsLimit"] == (4096 if name == "patroni" else 1024)
    if name == "patroni":
        assert not 0 < options["Memory"] < 1 << 60  # a removed limit is one that no host can reach
    else:
        assert options["Memory"] == LIMIT
        assert options["MemorySwap"] in (LIMIT, -1)  # where the kernel does not count swap
    assert options["LogConfig"]["Type"] == "json-file"
    assert sorted(options["Tmpfs"]) == sorted(WRITABLE[name])


def check_that_no_process_has_a_capability_or_can_get_one(cluster, host, name):
    script = "cat /proc/[0-9]*/status | grep -E '^(Name|Cap(Inh|Prm|Eff|Bnd|Amb)|NoNewPrivs):'"
    for user in ("999", "0"):
        text = cluster.sh(host, f"docker exec -u {user} {name} sh -c {json.dumps(script)}")
        processes = [
            dict(line.split(":\t", 1) for line in part.splitlines())
            for part in re.split("(?m)^(?=Name:)", text)[1:]
        ]
        # Docker's health check enters a container as runc, which drops its privileges before it
        # executes the check's command.
        own = [process for process in processes if not process["Name"].startswith("runc")]
        assert len(own) > 1  # the service, and the process that reads this
        for process in own:
            assert process.pop("NoNewPrivs") == "1", process
            held = {key: value for key, value in process.items() if key != "Name"}
            assert len(held) == 5, process
            assert set(held.values()) == {"0" * 16}, process


def check_that_root_file_system_is_read_only_except_for_tmpfs_mounts(cluster, host, name):
    for place in ("/usr/local/bin", "/etc", f"/etc/{name}", "/var/tmp", "/"):
        user = 999 if place == f"/etc/{name}" else 0  # root without capabilities may not even enter it
        script = f"docker exec -u {user} {name} sh -c 'touch {place}/x' 2>&1; true"
        assert "Read-only file system" in cluster.sh(host, script)
    for place in WRITABLE[name]:
        cluster.sh(host, f"docker exec {name} sh -c 'touch {place}/x && rm {place}/x'")


def check_that_health_check_passes(cluster, host, name):
    kind, *command = json.loads(cluster.sh(host, f"docker inspect {name}"))[0]["Config"]["Healthcheck"][
        "Test"
    ]
    assert kind == "CMD-SHELL"
    cluster.sh(host, shlex.join(["docker", "exec", name, "sh", "-c", *command]))


def test_oom_killer_prefers_sessions_to_patroni_and_the_postmaster(cluster):
    assert int(psql(cluster, DB[0], "select pg_read_file('/proc/self/oom_score_adj')")) == 500
    script = 'for each in 1 "$(head -n 1 $PGDATA/postmaster.pid)"; do cat /proc/$each/oom_score_adj; done'
    assert cluster.sh(DB[0], f"docker exec patroni sh -c {shlex.quote(script)}").split() == ["0", "0"]


def test_secrets_and_data_are_readable_only_by_their_owner(cluster):
    find = "find /opt/keybuzz -maxdepth 2 \\( -name secrets.yml -o -name userlist.txt \\) -printf '%m %U'"
    assert set(cluster.everywhere(find).values()) == {"600 999"}
    assert set(cluster.everywhere("stat -c '%a %u' /opt/keybuzz/postgres/data", DB).values()) == {"700 999\n"}
    assert credentials_file(cluster).stat().st_mode & 0o777 == 0o600
