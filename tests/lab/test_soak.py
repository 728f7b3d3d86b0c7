"""`kbpg drill soak` on lab hosts."""

import signal
from itertools import count

import pytest
from tests.lab.conftest import DB, killed_on_exit
from tests.lab.soak import soak_one_round

from kbpg.drills.soak.events import EVENTS
from kbpg.drills.soak.schedule import schedule
from kbpg.lab.images import ensure_base_images

pytestmark = [pytest.mark.lab, pytest.mark.drills, pytest.mark.timeout(2400)]


@pytest.fixture(scope="module")
def empty(lab, request):
    """The inventory of a new cluster with backups; other tests leave tables behind."""
    lab.wipe()
    for major in (17, 18):
        ensure_base_images(print, major)
    inventory = request.getfixturevalue("backed")
    ran = lab.kbpg("config", "set", "wal_level=logical", "--yes", inventory=inventory)  # for the upgrade
    assert ran.code == 0, ran.output
    return inventory


def assert_clean(lab):
    assert lab.one("haproxy-01", 5432, "select count(*) from pg_database where datname = 'kbpg_drill'") == 0
    assert not (lab.directory / ".kbpg" / "drill.json").exists()
    assert "pgdata.before" not in str(lab.everywhere("ls /opt/keybuzz/postgres/data", DB))
    assert repository_runs(lab)


def repository_runs(lab):
    return lab.sh("haproxy-02", "docker inspect --format '{{.State.Running}}' pgbackrest").strip() == "true"


def test_a_cluster_with_user_data_is_refused(lab, empty):
    with lab.connect("haproxy-01", 5432) as connection:
        connection.execute("create table public.orders as select 1 as id")
        try:
            ran = lab.kbpg("drill", "soak", "--events", "1", "--yes", inventory=empty)
        finally:
            connection.execute("drop table public.orders")
    assert ran.code == 1, ran.output
    assert "database keybuzz: public.orders" in ran.err
    assert_clean(lab)


@pytest.mark.parametrize(("stop", "code"), [(signal.SIGINT, 130), (signal.SIGKILL, -signal.SIGKILL)])
def test_injected_outage_is_undone_when_kbpg_is_interrupted_or_killed(lab, empty, stop, code):
    start = ("repository-down", "wal-switch", "wal-switch", "wal-switch", "wal-switch")
    seed = next(
        n for n in count() if all(a == b.event.name for a, b in zip(start, schedule(n, EVENTS), strict=False))
    )
    with killed_on_exit(lab.start("drill", "soak", "--seed", str(seed), inventory=empty)) as process:
        assert any("repository-down" in line for line in process.stderr)
        assert not repository_runs(lab)
        process.send_signal(stop)
        assert process.wait(120) == code
    lab.until(lambda: repository_runs(lab), 60, "the repository server runs again")
    lab.await_streaming(180)
    lab.apply(empty)
    assert_clean(lab)


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_restores_match_the_ledger(lab, empty, seed):
    soak_one_round(lab, seed, empty)
    assert_clean(lab)
