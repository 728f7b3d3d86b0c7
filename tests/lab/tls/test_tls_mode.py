"""TLS is turned off and on again while clients write."""

from tests.lab.commands import run
from tests.lab.harness import PROXIES
from tests.lab.load import no_client_errors


def test_tls_is_turned_off_and_on_without_client_errors(cluster):
    primary = cluster.leader()
    with no_client_errors(cluster), cluster.connect(PROXIES[0], 5432) as direct:
        for mode in ("off", "require"):
            cluster.edit(tls=mode)
            assert "affects the whole cluster" in run(cluster, "step", "04", "--yes", code=1).err
            cluster.apply()
            cluster.assert_healthy()
            assert direct.execute("select 1").fetchone() == (1,)
    assert cluster.leader() == primary
