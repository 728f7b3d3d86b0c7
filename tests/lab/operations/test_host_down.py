"""Changes while a db host is down (docs/emergencies.md)."""

import ssl

from tests.lab.commands import run
from tests.lab.harness import DB, HOSTS, REST, STATISTICS
from tests.lab.layouts import power
from tests.lab.load import no_client_errors


def test_while_a_node_is_down_certificates_are_renewed_but_no_other_node_is_restarted(cluster):
    primary = cluster.leader()
    down, standby = (host for host in DB if host != primary)
    others = [host for host in HOSTS if host != down]
    limit = ("--host", ",".join(others))

    def start_times():
        return [cluster.rest(host)["postmaster_start_time"] for host in (primary, standby)]

    def certificates():
        addresses = [(cluster.addresses[host], REST if host in DB else STATISTICS) for host in others]
        return {ssl.get_server_certificate(each, ca_certs=str(cluster.ca), timeout=10) for each in addresses}

    started, old_certificates = start_times(), certificates()
    with no_client_errors(cluster):
        cluster.sh(down, "docker stop patroni")
        assert f"{down} is not streaming" in run(cluster, "reboot", "--yes", "--host", standby, code=1).output

        power("kill", down)
        assert " ".join(limit) in run(cluster, "apply-all", code=1).err
        run(cluster, "credentials", "renew-tls", *limit)
        assert not old_certificates & certificates()

        cluster.set("postgresql", parameters={"max_files_per_process": 1500})
        assert "cannot restart this node safely" in run(cluster, "apply-all", *limit, code=1).output
    assert start_times() == started
