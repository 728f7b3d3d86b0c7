"""Long runs of `kbpg drill soak`. They are not part of the release gate."""

import json

import pytest
from tests.lab.rsyslog import configure_shipping, received, start_rsyslog
from tests.lab.snapshots import BACKUP
from tests.lab.soak_seeds import available_events, soak_command

from kbpg.capabilities.migration.soak import UPGRADE_TARGETS
from kbpg.drills.lab.images import ensure_base_images
from kbpg.drills.lab.standin_postgresql import PORTABLE_PGVECTOR

pytestmark = pytest.mark.timeout(4200)

RUNS = [
    pytest.param(seed, marks=pytest.mark.layout(layout), id=f"{layout}-{seed}")
    for layout in ("default", "raft", "combined")
    for seed in (1, 2, 3)
]


def prepare_upgrades(lab):
    """An upgrade keeps the version of pgvector, so every major version needs an image with it."""
    for major in (16, 17, 18):
        ensure_base_images(print, major, PORTABLE_PGVECTOR)
    lab.set("versions", pgvector=PORTABLE_PGVECTOR)


@pytest.fixture
def installed(bare):
    """A new cluster with the settings that the optional events need."""
    if bare.major < max(UPGRADE_TARGETS):
        prepare_upgrades(bare)
    bare.edit(backup=BACKUP, query_history={})
    bare.set("postgresql", parameters={"wal_level": "logical"})
    if bare.db == bare.proxies:
        bare.set("ports", postgresql=5434)
    bare.apply()
    bare.until(lambda: bare.json("backup", "list")["backups"], 120, "the first backup")
    return bare


def assert_soak_passes(lab, seed, *limit):
    """Return the names of the events."""
    ran = lab.kbpg("drill", "soak", "--seed", str(seed), *limit, "--json", timeout=3600)
    print(ran.err)
    assert ran.code == 0, ran.output
    result = json.loads(ran.out)
    print(result["acknowledged"], "commits")
    assert [each["outcome"] for each in result["restores"]] == ["ok"] * 5
    assert result["acknowledged"] > 0
    assert "pgdata.before" not in str(lab.everywhere("ls /opt/keybuzz/postgres/data", lab.db))
    lab.assert_healthy()
    return {each["name"] for each in result["events"]}


@pytest.mark.postgresql_16
@pytest.mark.parametrize("seed", RUNS)
def test_restores_match_the_ledger(installed, seed):
    events = available_events(installed)
    names = assert_soak_passes(installed, seed, "--events", str(sum(event.count for event in events)))
    assert names == {event.name for event in events}


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(4, marks=pytest.mark.layout("etcd"), id="etcd"),
        pytest.param(9, marks=[pytest.mark.layout("raft"), pytest.mark.postgresql_16], id="raft"),
    ],
)
def test_thirty_minutes(installed, seed):
    """The default versions have no upgrade event, so the run on Raft starts from PostgreSQL 16."""
    names = assert_soak_passes(installed, seed, "--minutes", "30")
    assert ("upgrade" in names) == (installed.major < max(UPGRADE_TARGETS))


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(1, marks=pytest.mark.layout("etcd"), id="etcd-1"),
        pytest.param(2, marks=pytest.mark.layout("etcd"), id="etcd-2"),
        pytest.param(3, marks=[pytest.mark.layout("raft"), pytest.mark.postgresql_16], id="raft-3"),
    ],
)
def test_thirty_minutes_of_overlapping_faults(bare, seed):
    """Without backups, because a replica that is behind could fetch its WAL from the archive."""
    bare.apply()
    ran = bare.kbpg(
        "drill", "soak", "overlap", "--seed", str(seed), "--minutes", "30", "--json", timeout=3000
    )
    print(ran.err)
    assert ran.code == 0, ran.output
    result = json.loads(ran.out)
    print(len(result["events"]), "rounds,", result["acknowledged"], "commits,", result["lagging_promotions"])
    assert result["lagging_promotions"]["tried"] > 0
    bare.assert_healthy()


@pytest.mark.layout("backup")
@pytest.mark.postgresql_16
@pytest.mark.parametrize("name", ["stall", "upgrade", "access-rule", "workloads"])
def test_one_event(bare, name):
    prepare_upgrades(bare)
    bare.apply()
    bare.until(lambda: bare.json("backup", "list")["backups"], 120, "the first backup")
    result = bare.json(*soak_command(bare, {name}))
    print(result)
    assert result["events"][0]["name"] == name
    assert [each["outcome"] for each in (*result["events"], *result["restores"])] == ["ok", "ok"]


@pytest.mark.layout("backup")
@pytest.mark.postgresql_16
def test_history_and_log_shipping_outlast_maintenance_and_a_power_loss(bare, tmp_path):
    bare.edit(query_history={})
    bare.apply()
    start_rsyslog(bare, tmp_path)
    configure_shipping(bare, tmp_path)
    bare.apply()
    bare.until(lambda: bare.json("backup", "list")["backups"], 120, "the first backup")
    ran = bare.kbpg(*soak_command(bare, {"maintenance", "power-loss"}, 2), "--json", timeout=1200)
    print(ran.err)
    assert ran.code == 0, ran.output
    assert [each["outcome"] for each in json.loads(ran.out)["events"]] == ["ok", "ok"]
    assert received(bare, "database system was interrupted")
