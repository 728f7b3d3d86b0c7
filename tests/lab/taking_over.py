"""Take over a cluster that an earlier release installed, while clients write."""

import re

from tests.lab.backups import until
from tests.lab.harness import DB
from tests.lab.load import writing
from tests.lab.releases import extract_release, running_with
from tests.lab.watching import watching


def install_and_await_backup(cluster, commit, source, timeout):
    extract_release(commit, source)
    with running_with(source, cluster, "apply-all") as process:
        assert process.wait(timeout) == 0
    until(lambda: cluster.json("backup", "list")["backups"], 120, "the first backup")


def take_over(cluster):
    """Clients lose no row, and have errors only if `plan` announces a new container on their proxy."""
    changes = cluster.json("plan", code=3)["changes"]
    assert {each["impact"] for each in changes} & {"switchover", "downtime"} == {"switchover"}
    replaced = {
        each["place"] for each in changes if each["resource"] in ("container:pgbouncer", "container:haproxy")
    }
    with (
        writing(cluster) as load,
        watching({host: [cluster.addresses[host]] for host in DB}) as watch,
    ):
        ran = cluster.kbpg("apply-all", timeout=900)
        assert ran.code == 0, ran.output
    assert {client.proxy for client in load.clients if client.errors} <= replaced
    watch.assert_one_at_a_time()
    assert {each.host for each in watch.absences} == set(DB)
    assert not any(cluster.everywhere("find /opt/keybuzz/patroni -name '*.py'", DB).values())
    cluster.assert_healthy()
    return load.seen()


def assert_only_pgbouncers_restart_was_noticed(seen):
    restart = re.compile("server shutting down|Connection refused|server closed the connection")
    assert [error for error in seen.errors if not restart.search(error)] == []
