"""The consensus store loses its data while one replica is behind. kbpg's remedies must lose no row."""

from __future__ import annotations

import json
import re
import shlex
import subprocess

import pytest
from tests.lab.conftest import DB, PROXIES
from tests.lab.every_node import direct_access, writing_directly
from tests.lab.layouts import empty_hosts, power, raise_etcd_term

pytestmark = [pytest.mark.lab, pytest.mark.faults]

DELETE_KEYS = "printf 'keybuzz\\nYes I am aware\\n' | docker exec -i patroni patronictl remove keybuzz"


@pytest.fixture(scope="module", params=["raft", "etcd"])
def cluster(lab, request):
    with empty_hosts(lab, consensus=request.param, roles=direct_access(lab)) as found:
        found.set("cluster", failsafe_mode=True)
        found.apply(timeout=900)
        yield found


def roles(cluster):
    """Return the primary, a replica, and the replica that will be behind, which kbpg starts first."""
    cluster.await_streaming(60)
    primary = cluster.leader()
    behind, replica = (name for name in DB if name != primary)
    return primary, replica, behind


def lose_data(cluster, hosts):
    erase = {
        "raft": "rm -rf /opt/keybuzz/postgres/raft/*",
        "etcd": "docker rm -f etcd; rm -rf /opt/keybuzz/postgres/etcd/data",
    }
    cluster.everywhere(erase[cluster.settings["consensus"]], hosts)


def run_as_printed(cluster, command):
    print(f"$ {command}")
    words = shlex.split(command)[1:]
    ran = cluster.kbpg("--yes", *(words[2:] if words[0] == "-i" else words))
    assert ran.code == 0, ran.output


def follow_remedies(cluster):
    """Run the first remedy that changes something, until `diagnose` finds nothing. Return the findings' ids."""
    followed = []

    def is_healthy():
        found = json.loads(cluster.kbpg("diagnose", "--json").out)
        problems = [each for each in found["findings"] if each["severity"] != "notice"]
        print(*(f"{each['host']}: {each['id']}" for each in problems), sep=", ")
        for each in problems:
            if re.fullmatch(r"kbpg (-i \S+ )?(apply-all|step 02|diagnose --repair)[\w -]*", each["remedy"]):
                run_as_printed(cluster, each["remedy"])
            elif re.fullmatch(r"ssh .*'docker start patroni'", each["remedy"]):
                subprocess.run(shlex.split(each["remedy"]), check=True)
            else:
                continue
            followed.append(each["id"])
            break
        return found["healthy"]

    cluster.until(is_healthy, 150, "the remedies lead to a healthy cluster")
    return followed


@pytest.mark.parametrize("state", ["running", "stopped"])
@pytest.mark.parametrize("count", [1, 2, 3], ids=["one", "two", "all"])
def test_lost_data(cluster, count, state):
    """With two, the remaining data is that of the replica that is behind."""
    primary, replica, behind = hosts = roles(cluster)
    lost = (replica,) if count == 1 else hosts[:count]
    with writing_directly(cluster) as await_writes:
        cluster.sh(behind, "docker stop patroni")
        await_writes()
        if state == "stopped":
            cluster.sh(primary, "docker kill patroni")
        lose_data(cluster, lost)
        if cluster.settings["consensus"] == "raft":  # a running member has its log in memory
            cluster.sh(replica, "docker kill patroni; docker start patroni")
        cluster.sh(behind, "docker start patroni")
        followed = follow_remedies(cluster)
    if count == 3 or (count, state) == (2, "stopped"):
        assert (followed[0], cluster.leader()) == ("consensus-lost", primary)
    if cluster.settings["consensus"] == "raft" and (count, state) == (2, "running"):
        cluster.sh(primary, "docker restart patroni")


def test_apply_all_keeps_the_primary_in_failsafe_mode(cluster):
    if cluster.settings["consensus"] == "raft":
        pytest.skip("Raft cannot lose its log while Patroni runs")
    primary, _, behind = roles(cluster)
    raise_etcd_term(cluster)
    with writing_directly(cluster) as await_writes:
        cluster.sh(behind, "docker stop patroni")
        cluster.until(lambda: behind not in cluster.rest(primary, "/failsafe"), 30, "the replica has left")
        lose_data(cluster, DB)
        cluster.until(lambda: cluster.rest(primary).get("failsafe_mode_is_active"), 30, "failsafe mode")
        await_writes()
        cluster.apply()
    assert cluster.leader() == primary


def test_deleted_keys_do_not_let_an_outdated_replica_take_over(cluster):
    primary, replica, behind = roles(cluster)
    with writing_directly(cluster) as await_writes:
        block = "iptables -{} OUTPUT -p tcp --dport 5432 ! -o lo -j REJECT --reject-with tcp-reset"
        cluster.everywhere(block.format("I"), (behind, replica))
        await_writes()
        cluster.sh(primary, "docker stop patroni")
        cluster.everywhere(block.format("D"), (behind, replica))
        cluster.sh(behind, DELETE_KEYS)
        log = "docker logs --tail 50 patroni 2>&1"
        cluster.until(lambda: "consensus store is empty" in cluster.sh(behind, log), 30, "the guard refuses")
        assert follow_remedies(cluster)[0] == "consensus-lost"
    assert cluster.leader() == primary


def test_an_unreachable_or_unlisted_node_may_be_ahead(cluster):
    primary, replica, behind = roles(cluster)
    with writing_directly(cluster) as await_writes:
        cluster.sh(behind, "docker stop patroni")
        await_writes()
        cluster.everywhere("docker kill patroni", (primary, replica))
        lose_data(cluster, DB)
        cluster.list_hosts([behind], PROXIES)
        ran = cluster.kbpg("apply-all", "--yes")
        cluster.list_hosts(DB, PROXIES)
        assert (ran.code, "the inventory lacks the db host" in ran.err) == (1, True), ran.output
        cut = "iptables -{} INPUT -p tcp --dport 22 -j REJECT --reject-with tcp-reset"
        cluster.sh(primary, cut.format("I"))
        cluster.everywhere("docker start patroni", (behind, replica))
        ran = cluster.kbpg("apply-all", "--limit", f"{behind},{replica}")
        assert (ran.code, f"{primary} may have commits" in ran.err) == (1, True), ran.output
        run_as_printed(cluster, re.search(r"kbpg (-i \S+ )?consensus rebuild --without \S+", ran.err)[0])
        await_writes()
        cluster.sh(primary, cut.format("D"))
        cluster.apply()
    assert cluster.leader() == replica


def test_a_removed_host_that_returns_does_not_join(cluster):
    primary, _, removed = roles(cluster)
    power("kill", removed)
    cluster.list_hosts([primary], PROXIES)
    cluster.json("apply-all")
    power("start", removed)
    refusal = "not joining" if cluster.settings["consensus"] == "raft" else "waiting on etcd"
    log = "docker logs --since 10s patroni 2>&1"
    cluster.until(lambda: refusal in cluster.sh(removed, log, check=False), 60, "it is kept out")
    assert [each["name"] for each in cluster.rest(primary, "/cluster")["members"]] == [primary]
    assert cluster.json("consensus", "status")["healthy"]
    cluster.list_hosts(DB, PROXIES)
    cluster.json("apply-all")
    cluster.assert_healthy()
