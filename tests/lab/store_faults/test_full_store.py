"""A member of the consensus store that cannot write, while PostgreSQL on its host can."""

import json
from dataclasses import dataclass

import pytest
from tests.lab.faults import await_findings, primary_and_replicas, undone

RAFT_WRITES = """
docker exec -i -u 999 patroni python3 - <<'END'
import threading, yaml
from patroni.dcs.raft import KVStoreTTL
settings = {}
for name in ("patroni", "secrets"):
    settings |= yaml.safe_load(open(f"/etc/patroni/{name}.yml"))["raft"]
ready = threading.Event()
store = KVStoreTTL(ready.set, None, None, patronictl=True, **settings)
store.startAutoTick()
ready.wait()
for batch in range(110):
    for _ in range(50):
        store._delete("/test/absent", prevExist=True)
    assert store.set("/test/batch", str(batch))
END
"""
ETCD_WRITES = r"""
set -e
cd /opt/keybuzz
post() { curl -sSf --cacert etcd/tls/ca.crt --cert etcd/tls/server.crt --key etcd/tls/server.key "$@"; }
# If the stopped member was the leader, writes fail until the others have elected a new one.
until post https://ADDRESS:2379/health > /dev/null; do sleep 1; done
url=https://ADDRESS:2379/v3
token=$(printf '{"name": "root", "password": "%s"}' "$(cat postgres/etcd/root-password)" |
  post -d @- $url/auth/authenticate | sed 's/.*"token":"\([^"]*\)".*/\1/')
post --parallel -H "Authorization: $token" -d '{"key": "L3Rlc3Q="}' "$url/kv/put?[1-10500]" > /dev/null
"""


@dataclass(frozen=True)
class Store:
    """`writes` has so many entries that the leader compacts its log, and must send a snapshot."""

    container: str
    directory: str
    snapshots: str
    writes: str

    def outrun_member(self, cluster, host):
        cluster.sh(host, self.writes.replace("ADDRESS", cluster.addresses[host]), timeout=240)

    def await_log(self, cluster, host, pattern):
        script = f"docker logs {self.container} 2>&1 | grep -ciE '{pattern}'; true"
        cluster.until(lambda: int(cluster.sh(host, script)), 90, f"{host} logs: {pattern}", interval=1)


BASE = "/opt/keybuzz/postgres"
RAFT = Store("patroni", f"{BASE}/raft", f"{BASE}/raft", RAFT_WRITES)
ETCD = Store("etcd", f"{BASE}/etcd", f"{BASE}/etcd/data/member/snap", ETCD_WRITES)

pytestmark = pytest.mark.parametrize(
    "store",
    [
        pytest.param(RAFT, marks=pytest.mark.layout("raft"), id="raft"),
        pytest.param(ETCD, marks=pytest.mark.layout("etcd"), id="etcd"),
    ],
)


def move_to_small_disk(cluster, host, store):
    path = store.directory
    cluster.sh(
        host,
        f"set -e; docker stop {store.container}; mv {path} {path}.old; mkdir {path};"
        f"mount -t tmpfs -o size=256m tmpfs {path}; cp -a {path}.old/. {path}; rm -r {path}.old;"
        f"docker start {store.container}",
    )
    cluster.assert_healthy()


def fill(cluster, host, store):
    cluster.sh(host, f"mountpoint {store.directory} && ! cat /dev/zero >> {store.directory}/filler")


def await_degraded(cluster, cause):
    def reports_cause():
        ran = cluster.kbpg("status", "--json")
        return json.loads(ran.out)["status"] == "degraded" and cause in ran.out

    cluster.until(reports_cause, 90, f"status reports: {cause}", interval=1)
    members = cluster.kbpg("consensus", "status")
    assert (members.code, cause in members.out) == (1, True), members.output


def assert_restart_is_refused(cluster, host, cause):
    started = cluster.rest(host)["postmaster_start_time"]
    ran = cluster.kbpg("restart", "--host", host, "--yes")
    assert (ran.code, cause in ran.output) == (1, True), ran.output
    assert cluster.rest(host)["postmaster_start_time"] == started


def await_agreement(cluster):
    """Docker waits for up to a minute before it restarts a container that keeps exiting."""
    cluster.until(lambda: cluster.kbpg("consensus", "status").code == 0, 120, "all agree", interval=1)


@pytest.mark.keeps_cluster
def test_a_connected_member_that_is_behind_is_no_working_voter(cluster, store):
    primary, behind, other = primary_and_replicas(cluster)
    with undone(cluster, behind, f"chmod 500 {store.snapshots}", f"chmod 700 {store.snapshots}"):
        with undone(cluster, behind, f"docker pause {store.container}", f"docker unpause {store.container}"):
            store.outrun_member(cluster, primary)
        store.await_log(cluster, behind, "permission denied")
        await_degraded(cluster, "committed entries")
        await_findings(cluster, {(behind, "consensus-log-failing")})
        assert_restart_is_refused(cluster, other, f"on {behind} does not store the log")
    await_agreement(cluster)
    cluster.assert_healthy()


def test_a_full_disk_is_reported_and_the_member_rejoins_once_there_is_space(cluster, store):
    primary, full, other = primary_and_replicas(cluster)
    cause = f"the file system of {store.directory} is full"
    move_to_small_disk(cluster, full, store)
    fill(cluster, full, store)
    await_degraded(cluster, cause)
    await_findings(cluster, {(full, "disk-full")})
    assert_restart_is_refused(cluster, other, cause)

    cluster.sh(full, f"docker stop {store.container}")
    fill(cluster, full, store)
    store.outrun_member(cluster, primary)
    cluster.sh(full, f"docker start {store.container}")
    store.await_log(cluster, full, "snapshot.*no space left")
    await_degraded(cluster, cause)

    cluster.sh(full, f"rm {store.directory}/filler")
    await_agreement(cluster)
    cluster.assert_healthy()
    cluster.lose_primary()  # the failover needs this member's vote
