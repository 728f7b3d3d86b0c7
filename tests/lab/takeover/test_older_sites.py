"""A disaster strikes two sites that have had no `apply-all` since kbpg was updated."""

import pytest
from tests.lab.backups import PROXY, until
from tests.lab.harness import DB
from tests.lab.releases import FORMAT_4, extract_release, running_with, use_base_image_with_ca_bundle
from tests.lab.site_loss import commits_only_in_the_archive
from tests.lab.sites import describe_first_site, describe_second_site, open_sites

pytestmark = [pytest.mark.layout("raft"), pytest.mark.postgresql_16]


def apply_with(release, site):
    with running_with(release, site, "--yes", "apply-all") as process:
        assert process.wait(600) == 0


def test_a_standby_of_format_4_replays_the_archive_before_its_promotion(bare, tmp_path):
    use_base_image_with_ca_bundle(bare)
    extract_release(FORMAT_4, tmp_path)
    bare.edit(failover="fast")
    describe_first_site(bare, DB[:1], DB[2])
    apply_with(tmp_path, bare)
    until(lambda: bare.json("backup", "list")["backups"], 120, "the first backup")
    describe_second_site(bare, DB[1:2], PROXY)
    source, standby = open_sites(bare.directory)
    for site in (source, standby):
        apply_with(tmp_path, site)

    with commits_only_in_the_archive(source, standby):
        assert standby.query("select count(*) from archived", 5433) == 0
    promoted = standby.kbpg("--yes", "site", "promote", "--force", "--accept-loss", timeout=300)

    assert promoted.code == 0, promoted.output
    assert "the backup agent is from another version of kbpg" in promoted.output
    assert standby.one(standby.leader(), 5432, "select count(*) from archived") == 3
