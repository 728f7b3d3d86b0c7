"""Two monitored sites of one node each. Clients use the first site's virtual IP address throughout."""

from tests.lab import site_loss
from tests.lab.backups import PROXY, until
from tests.lab.harness import DB, VIRTUAL
from tests.lab.incidents import await_alert, firing_alerts
from tests.lab.layouts import power
from tests.lab.load import no_client_errors
from tests.lab.sites import assert_replicates, describe_second_site, install_first_site, open_sites


def test_the_address_serves_clients_while_its_site_is_the_standby_or_fenced(bare):
    bare.use_virtual_ip()
    bare.edit(monitoring={"server": PROXY})
    install_first_site(bare, DB[:1])
    describe_second_site(bare, DB[1:2], DB[2])
    first, second = open_sites(bare.directory)
    for site in (first, second):
        site.apply()

    with no_client_errors(first, [VIRTUAL]) as load:
        for site in (second, first):
            first.json("site", "switchover", "--to", site.name)
            load.keep_writing_for(5)

    site_loss.lose_the_source(first, second)
    for host in first.hosts:
        power("start", host)
    ready = "curl -sf http://127.0.0.1:9090/-/ready"
    until(lambda: first.sh(PROXY, ready, check=False), 90, "Prometheus")
    await_alert(first, "SiteFenced")
    with no_client_errors(first, [VIRTUAL]):
        first.json("site", "rejoin")
    assert_replicates(second, first)
    until(lambda: "SiteFenced" not in firing_alerts(first), 90, "the alert to end")
