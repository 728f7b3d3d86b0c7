"""Two small sites on etcd. Sites of three nodes are in tests/lab/soak."""

import psycopg
import pytest
from tests.lab import site_loss
from tests.lab.advice import assert_both_sites_are_read
from tests.lab.backups import PROXY, REPOSITORY_HOST
from tests.lab.harness import DB
from tests.lab.load import no_client_errors
from tests.lab.sites import describe_second_site, install_first_site, open_sites
from tests.lab.soak_seeds import soak_command

from kbpg.capabilities.sites.rejoin import SiteRejoinPhase

pytestmark = pytest.mark.layout("etcd")


@pytest.fixture
def sites(bare):
    """One node each. The second also has a replica-only host."""
    bare.edit(roles=[bare.settings["roles"][0] | {"access": {"databases": ["keybuzz"]}}])
    install_first_site(bare, DB[:1], REPOSITORY_HOST)
    describe_second_site(bare, DB[1:], PROXY)
    first, second = open_sites(bare.directory)
    voter, replica = second.settings["db"]
    second.edit(db=[voter, replica | {"replica_only": True}])
    for site in (first, second):
        site.apply()
    return first, second


def test_switchovers_lose_nothing_and_a_promotion_only_what_it_announces(sites):
    first, second = sites
    assert_both_sites_are_read(first, second)
    result = first.json(*soak_command(first, {"site-switchover", "site-promotion"}, 2))
    assert [each["outcome"] for each in (*result["events"], *result["restores"])] == ["ok"] * 3

    with second.powered_off(DB[2]), no_client_errors(first, first.proxies + second.proxies, 2):
        assert first.json("site", "switchover", "--to", "second")["leader"] == DB[1]
    with pytest.raises(psycopg.OperationalError, match="pg_hba"):
        first.connect(first.proxy, 5432, dbname="postgres")
    second.await_streaming(90)

    site_loss.lose_the_source(second, first)
    site_loss.return_and_rejoin(second, first, [SiteRejoinPhase.MOVE_DATA])
    site_loss.read_and_discard_the_kept_data(second)
    site_loss.promote_with_commits_only_in_the_archive(first, second)
