"""The parameters follow the size of the data disks."""

import pytest
from tests.fakes.small_cluster import DATABASES, context
from tests.unit.health.test_backup_health import read
from tests.unit.resources.test_resource_patroni import CONTEXT, GB, hardware, knowing

from kbpg.engine.facts import NotKnown
from kbpg.engine.model import CLUSTER
from kbpg.services.machine import DiskSizeFact
from kbpg.services.temp_files import InitialTempFileLimitFact
from kbpg.steps.resources.patroni import desired_configuration

DATA = "/opt/keybuzz/postgres/data"


def parameters(disks, initial="8GB", cluster=CONTEXT):
    found = hardware(*[8 * GB] * len(disks))
    for name, size in zip(DATABASES, disks, strict=False):
        found[name][DiskSizeFact("/opt/keybuzz").key] = 20 * GB
        found[name][DiskSizeFact(DATA).key] = size * GB
        found[name][InitialTempFileLimitFact(f"{DATA}/pgdata").key] = initial
    present = {"synchronous_mode_strict": True, "postgresql": {"parameters": {"temp_file_limit": "5GB"}}}
    return desired_configuration(cluster, knowing(found, CLUSTER), present)["postgresql"]["parameters"]


@pytest.mark.parametrize(
    ("disks", "slots", "temporary"),
    [
        ((80, 80, 80), "20GB", None),
        ((320, 320, 80), "20GB", None),
        ((320, 320, 320), "80GB", "32GB"),
        ((80, 40, 80), "10GB", "4GB"),
    ],
)
def test_limits_follow_the_smallest_data_disk(disks, slots, temporary):
    found = parameters(disks)
    assert (found["max_slot_wal_keep_size"], found.get("temp_file_limit")) == (slots, temporary)


def test_a_cluster_without_a_temp_file_limit_gets_none():
    assert "temp_file_limit" not in parameters((320,) * 3, initial=None)


def test_the_inventory_overrides_the_limit():
    own = context("postgresql: {parameters: {temp_file_limit: 1GB}}\n")
    assert parameters((320,) * 3, cluster=own)["temp_file_limit"] == "1GB"


def test_the_limit_stays_while_an_excluded_host_is_down():
    limited = CONTEXT.limited_to(DATABASES[:2])
    assert parameters((320, 320), cluster=limited)["temp_file_limit"] == "5GB"


@pytest.mark.external
@pytest.mark.parametrize(
    ("line", "limit"),
    [
        ("temp_file_limit = 8GB\t# limits", "8GB"),
        ("temp_file_limit = -1", None),
        ("#temp_file_limit = 1GB", None),
    ],
)
def test_reading_the_initial_limit(tmp_path, line, limit):
    (tmp_path / "postgresql.base.conf").write_text(f"port = 1\n{line}\n")
    assert read(InitialTempFileLimitFact(str(tmp_path))) == limit


@pytest.mark.external
def test_a_link_to_a_missing_volume_has_no_size(tmp_path):
    (tmp_path / "postgres").symlink_to(tmp_path / "volume/postgres")
    with pytest.raises(NotKnown):
        read(DiskSizeFact(f"{tmp_path}/postgres/data"))
