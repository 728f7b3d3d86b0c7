"""Replace the CA of two small sites on etcd: with both, and after the loss of the source."""

import json

import psycopg
import pytest
from tests.lab.backups import PROXY, until
from tests.lab.ca_replacement import FINISH, REPLACE, assert_only_new_files, assert_verifies, copy_pki
from tests.lab.commands import run
from tests.lab.harness import DB
from tests.lab.layouts import power
from tests.lab.load import no_client_errors
from tests.lab.sites import assert_replicates, describe_second_site, install_first_site, open_sites

pytestmark = pytest.mark.layout("etcd")


@pytest.fixture
def sites(bare):
    """The backup repository belongs to neither site."""
    install_first_site(bare, DB[:1], DB[2])
    describe_second_site(bare, DB[1:2], PROXY)
    found = open_sites(bare.directory)
    for site in found:
        site.apply()
    return found


def own_report(site):
    """The controller may be unable to verify the node."""
    host = site.db[0]
    return json.loads(site.sh(host, f"curl -s -m 3 {site.curl(host, 8008, '/site')}", check=False) or "{}")


def test_one_command_reaches_both_sites_and_a_lost_source_still_fences_itself(sites, tmp_path):
    first, second = sites
    old = copy_pki(first, tmp_path / "old")
    with no_client_errors(first, first.proxies + second.proxies, 2):
        run(second, *REPLACE)
        run(first, *FINISH)
    for site in sites:
        assert_only_new_files(site, old)
        assert_verifies(site, site.ca)
    assert_replicates(first, second)

    old = copy_pki(first, tmp_path / "before the loss")
    for host in first.hosts:
        power("kill", host)
    for name in ("ca", "kbpg", *first.hosts):
        (first.ca.parent / f"{name}.key").unlink()
    (first.ca.parent / "kbpg.crt").unlink()
    for host in first.hosts:
        (first.ca.parent / f"{host}.crt").unlink()
    assert "promote the standby" in second.fails(*REPLACE)
    run(second, "site", "promote", "--force", "--yes")
    with no_client_errors(second):
        run(second, *REPLACE)
        assert "pending at site first" in run(second, *FINISH, "--yes", code=1).err
    assert_verifies(second, second.ca)
    assert "ca-replacement-unfinished" in second.findings()

    for host in first.hosts:
        power("start", host)
    until(lambda: own_report(first).get("fenced"), 120, "the old source to fence itself")
    with pytest.raises(psycopg.OperationalError, match="refused"):
        first.connect(first.db[0], 5432)
    until(lambda: own_report(second)["peer_responding"], 30, "the new source to see the old one")
    assert "replace-ca finish" in first.fails("site", "rejoin")
    print(run(second, *FINISH).output)
    run(first, "site", "rejoin", "--yes")
    first.apply()
    assert_replicates(second, first)
    for site in sites:
        assert_only_new_files(site, old)
        assert_verifies(site, site.ca)
        run(site, "plan")
