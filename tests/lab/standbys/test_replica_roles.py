"""Replica-only hosts are never promoted, and a delayed one gives a dropped table back."""

from tests.lab import replicas
from tests.lab.commands import run
from tests.lab.faults import await_log
from tests.lab.harness import DB
from tests.lab.replicas import DELAYED, READER, query


def test_replicas_are_not_promoted_and_the_delayed_one_restores_a_table(bare):
    """etcd keeps its quorum while the voters' Patroni is down, so the leader lock is there for the taking."""
    lab = bare
    own = {"replica_only": True, "memory": "512MB", "parameters": {"work_mem": "33MB"}}
    replicas.install(lab, {DB[2]: {"reads": False}, READER: own, DELAYED: {"delay": "1h"}}, consensus="etcd")
    replicas.await_healthy(lab)
    assert "etcd" not in lab.containers(READER) | lab.containers(DELAYED)
    assert set(lab.json("status")["proxies"][0]["reads_from"]) == {DB[1], READER}
    assert query(lab, READER, "show shared_buffers; show work_mem").split() == ["128MB", "33MB"]
    assert query(lab, DB[1], "show shared_buffers") == "256MB"
    run(lab, "plan")

    time = replicas.create_and_drop_table(lab)
    lab.sh(READER, "docker stop --time 1 pgbackrest-server")
    replicas.assert_table_is_restored(lab, time)
    lab.sh(READER, "docker start pgbackrest-server")
    assert query(lab, DELAYED, "select pg_is_wal_replay_paused()") == "f"
    assert query(lab, DELAYED, "select count(*) from pg_database where datname = 'keybuzz'") == "0"

    lab.everywhere("docker kill patroni", DB)
    for host in (READER, DELAYED):
        await_log(lab, host, "I am not allowed to promote")
        assert "never becomes the primary" in run(lab, "failover", "--to", host, "--yes", code=1).err
        assert lab.rest(host)["cluster_unlocked"]
        assert query(lab, host, "select pg_is_in_recovery()") == "t"
    lab.everywhere("docker start patroni", DB)
    replicas.await_healthy(lab)
    assert lab.json("status")["members"][-1]["state"] == "replaying"
