"""Three hosts that each have both roles."""

import pytest
from tests.lab.commands import run
from tests.lab.harness import DB, PROXIES
from tests.lab.layouts import power
from tests.lab.load import writing


@pytest.mark.layout("combined")
def test_combined_host_fails_at_the_default_timers_and_is_replaced(cluster):
    """The primary, a member of etcd and a proxy are lost at once. The firewall must admit the new host."""
    cluster.set("prepare", firewall="managed")
    run(cluster, "apply-all", "--yes")
    lost, new = cluster.leader(), PROXIES[0]
    others = [host for host in DB if host != lost]
    assert cluster.rest(lost, "/config")["ttl"] == 20
    with writing(cluster, others) as load:
        power("kill", lost)
        cluster.connect(others[0], 6432).close()  # logging in needs no primary
        load.keep_writing_for(1, deadline=90)

        load.reset()
        cluster.list_hosts([*others, new], others)
        run(cluster, "apply-all", "--yes")
    assert load.seen().errors == ()
    cluster.await_streaming(30)
    slots = cluster.one(others[0], 5432, "select array(select slot_name::text from pg_replication_slots)")
    assert lost.replace("-", "_") not in slots
    status = cluster.json("consensus", "status")
    assert (status["healthy"], status["ghosts"]) == (True, {})
    run(cluster, "plan")
