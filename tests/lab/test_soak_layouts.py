"""`kbpg drill soak` on etcd, and on three hosts that are both db hosts and proxies."""

import pytest
from tests.lab.conftest import DB
from tests.lab.layouts import empty_hosts
from tests.lab.soak import soak_one_round

from kbpg.lab.images import ensure_base_images

pytestmark = [pytest.mark.lab, pytest.mark.drills, pytest.mark.timeout(3000)]

LAYOUTS = {"etcd": {"consensus": "etcd"}, "combined": {"ports": {"postgresql": 5434}}}


@pytest.fixture(scope="module", params=LAYOUTS)
def cluster(lab, request):
    for major in (17, 18):
        ensure_base_images(print, major)
    backup = {"repositories": [{"type": "host"}], "restore_test_every": 0}
    with empty_hosts(lab, backup=backup, **LAYOUTS[request.param]) as found:
        if request.param == "combined":
            found.list_hosts(DB, DB)
        found.set("cluster", failsafe_mode=True)
        found.set("postgresql", parameters={"wal_level": "logical"})
        found.apply(timeout=900)
        found.await_streaming(60)
        found.until(lambda: found.json("backup", "list")["backups"], 120, "the first backup")
        yield found


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_restores_match_the_ledger(cluster, seed):
    soak_one_round(cluster, seed, cluster.inventory)
    cluster.assert_healthy()
