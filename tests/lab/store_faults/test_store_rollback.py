"""The consensus store returns to a state from before a failover, as after the restore of a snapshot."""

import re
import subprocess
import time
from contextlib import ExitStack
from dataclasses import dataclass

import pytest
from tests.lab.every_node import writing_directly
from tests.lab.faults import await_log, await_promotion, primary_and_replicas, role
from tests.lab.faults_patroni import ask
from tests.lab.load import writing
from tests.lab.stalls import processes, slow_fsync

pytestmark = pytest.mark.keeps_cluster
TRACE_SYNCS = (
    "-qfy",
    "-tttT",
    "-s9999999",
    "-etrace=write,fsync,fdatasync",
    "-einject=fsync,fdatasync:delay_enter=300ms",
)


@dataclass(frozen=True)
class Store:
    containers: str
    process: str
    directory: str

    @property
    def save(self):
        copy = f"rm -rf /srv/store; cp -a {self.directory} /srv/store"
        return f"pkill -STOP -x {self.process}; {copy}; pkill -CONT -x {self.process}"

    @property
    def roll_back(self):
        return f"rm -rf {self.directory}/*; cp -a /srv/store/. {self.directory}"


RAFT = Store("patroni", "patroni", "/opt/keybuzz/postgres/raft")
ETCD = Store("etcd patroni", "etcd", "/opt/keybuzz/postgres/etcd/data")


@pytest.mark.parametrize("last", ["new primary", "replica", "old primary"])
@pytest.mark.parametrize(
    "store",
    [
        pytest.param(RAFT, id="raft", marks=pytest.mark.layout("raft")),
        pytest.param(ETCD, id="etcd", marks=pytest.mark.layout("etcd")),
    ],
)
def test_the_old_primary_does_not_win(cluster, store, last):
    old, *others = primary_and_replicas(cluster)
    with writing_directly(cluster) as await_writes:
        cluster.sh(old, f"docker kill {store.containers}")
        cluster.everywhere(store.save, others)
        await_promotion(cluster, others)
        await_writes()
        new, replica = sorted(others, key=lambda host: role(cluster, host) != "primary")
        timeline = cluster.rest(new)["timeline"]
        cluster.everywhere(f"docker kill {store.containers}; {store.roll_back}", others)

        late = {"old primary": old, "new primary": new, "replica": replica}[last]
        cluster.everywhere(f"docker start {store.containers}", [host for host in cluster.db if host != late])
        if late == old:
            await_promotion(cluster, others)
        else:
            await_log(cluster, old, f"has timeline {timeline}, and this node only {timeline - 1}")
            time.sleep(20)  # time for a promotion that must not happen
            assert role(cluster, old) == "replica"
        cluster.sh(late, f"docker start {store.containers}")
        cluster.await_streaming(120)
        assert cluster.leader() != old


@pytest.mark.layout("raft")
def test_a_majority_has_synced_a_write_before_raft_confirms_it(cluster, tmp_path):
    """Each sync is delayed, so that one that Raft did not wait for would end after the response."""
    primary = cluster.leader()
    with ExitStack() as stack:
        for host in cluster.db:
            targets = [f"-p{pid}" for pid in processes(cluster, host, ["patroni"])]
            tracer = stack.enter_context(
                subprocess.Popen(["strace", *TRACE_SYNCS, f"-ffo{tmp_path / host}", *targets])
            )
            stack.callback(tracer.terminate)
        cluster.until(lambda: all(any(tmp_path.glob(f"{host}.*")) for host in cluster.db), 10, "the traces")
        ask(cluster, primary, "PATCH", "/config", {"marker": "traced-write"})
        confirmed = time.time()
        time.sleep(2)
    ask(cluster, primary, "PATCH", "/config", {"marker": None})

    def synced_at(host):
        """An append syncs the records and then the header; a compaction the file and then its directory."""
        threads = [each.read_text() for each in tmp_path.glob(f"{host}.*")]
        calls = next(each for each in threads if re.search(r"\.journal.*traced-write", each)).splitlines()
        first = next(number for number, line in enumerate(calls) if "traced-write" in line)
        records, header = [line for line in calls[first:] if "sync(" in line[:40]][:2]
        print(host, calls[first][:110], records, header, sep="\n  ")
        return float(header.split()[0]) + float(re.search(r"<([\d.]+)>$", header)[1])

    times = sorted(map(synced_at, cluster.db))
    print("synced at", times, "confirmed at", confirmed)
    assert times[1] < confirmed


@pytest.mark.layout("raft")
@pytest.mark.parametrize("seconds", [2, 100])
def test_slow_disks_on_all_hosts_cause_no_failover(cluster, seconds):
    def identity():
        status = cluster.rest(cluster.leader())
        return status["timeline"], status["postmaster_start_time"]

    before = identity()
    with writing(cluster, clients=2), slow_fsync(cluster, cluster.db, seconds):
        time.sleep(25)
    cluster.await_streaming(60)
    assert identity() == before
