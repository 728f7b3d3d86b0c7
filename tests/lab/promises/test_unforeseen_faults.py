"""Whatever is broken, kbpg reports it, or the cluster keeps its promises. KBPG_TEST_SEED selects other faults."""

import os
import random
import subprocess

import pytest
from tests.lab.breakages import choose_breakages
from tests.lab.load import no_client_errors
from tests.lab.snapshots import wait_until_ready
from tests.lab.stalls import await_no_findings

pytestmark = pytest.mark.layout("backup")


def faults(cluster):
    return {each["seen"]: name for name, each in cluster.findings().items() if each["severity"] != "notice"}


def faults_caused_by(cluster, breakage):
    cluster.checkpoint(*cluster.replicas())  # one that begins while a file is damaged would stop the server
    breakage.apply()
    if breakage.is_in_repository:
        cluster.kbpg("backup", "list")  # in place of waiting for the agent's next check
    found = faults(cluster)
    breakage.undo()
    if breakage.is_in_repository:
        cluster.kbpg("backup", "list")
    return found


def restart_host(cluster, host):
    subprocess.run(["docker", "restart", "--time=0", f"kbpg-{host}"], check=True, capture_output=True)
    wait_until_ready(cluster)


def test_a_fault_is_reported_or_harmless(cluster):
    seed = int(os.environ.get("KBPG_TEST_SEED", "1"))
    table = cluster.create_table(1)
    target = cluster.now()
    cluster.insert(table, 2)
    cluster.archive()
    breakages = choose_breakages(cluster, random.Random(seed))  # noqa: S311
    assert len(breakages) >= 40
    await_no_findings(cluster)

    unreported = []
    earlier = {}
    for breakage in breakages:
        found = faults_caused_by(cluster, breakage)
        if found and found.keys() <= earlier.keys():  # it may be left over from another fault
            await_no_findings(cluster)
            found = faults_caused_by(cluster, breakage)
        print(f"seed {seed}: {breakage.name}: {found or 'healthy'}")
        earlier |= found
        if not found:
            unreported.append(breakage)
    await_no_findings(cluster)

    others = [*cluster.replicas(), *cluster.proxies]
    for breakage in unreported:
        breakage.apply()
    cluster.lose_primary()
    for host in others:
        restart_host(cluster, host)
    cluster.assert_rows_on_every_node(table, [1, 2])
    assert cluster.restored_rows(table, target) == [1]
    with no_client_errors(cluster):
        pass
