"""Adoption of a cluster that kbpg did not create."""

import pytest
from tests.lab import by_hand
from tests.lab.commands import assert_no_secrets, credentials_file, passwords, run
from tests.lab.harness import DB, PROXIES, killed_on_exit
from tests.lab.load import writing
from tests.lab.watching import watching

pytestmark = pytest.mark.postgresql_16


@pytest.mark.layout("raft")
def test_killed_adoption_is_finished_without_losing_a_row(cluster):
    cluster.wipe()  # the images stay
    by_hand.build(cluster)
    started = cluster.started()
    assert "apply-all --adopt" in run(cluster, "apply-all", code=1).err
    assert cluster.started() == started
    assert credentials_file(cluster).read_text() == by_hand.FOUR
    refuse_a_collation_that_the_image_lacks(cluster)

    with writing(cluster), watching({host: [cluster.addresses[host]] for host in DB}) as watch:
        kill_after_the_first_node(cluster)
        assert "only partly adopted" in cluster.findings()["cluster-unmanaged"]["seen"]
        assert "--adopt to finish the adoption" in run(cluster, "apply-all", code=1).err
        ran = run(cluster, "apply-all", "--adopt")
    watch.assert_one_at_a_time()

    assert {by_hand.RAFT, by_hand.REPLICATION, by_hand.REWIND} <= set(passwords(cluster).values())
    assert_no_secrets(cluster, {"output": ran.output}, rest=by_hand.REST)
    cluster.everywhere("test -e /opt/keybuzz/kbpg/before-adoption/patroni.json", DB)
    assert_proxy_configuration_was_saved(cluster)
    run(cluster, "plan")


def refuse_a_collation_that_the_image_lacks(lab):
    lab.sh(lab.leader(), "docker exec -u 0 patroni cp -r /usr/lib/locale/C.utf8 /usr/lib/locale/xx_XX.utf8")
    by_hand.sql(lab, "create collation own (locale = 'xx_XX.utf8'); create table sorted (t text collate own)")
    started = lab.started()

    refusal = run(lab, "apply-all", "--adopt", code=1).output

    assert "xx_XX.utf8" in refusal
    assert lab.started() == started
    assert by_hand.sql(lab, "show synchronous_standby_names") == ""
    lab.everywhere("cd /opt/keybuzz && test ! -e patroni/tls && test ! -e haproxy/tls")
    by_hand.sql(lab, "drop table sorted; drop collation own")


def assert_proxy_configuration_was_saved(lab):
    saved = "/opt/keybuzz/kbpg/before-adoption"
    for host in PROXIES:
        modes = lab.sh(host, f"cd {saved} && stat -c %u:%a . haproxy.json pgbouncer.json")
        assert modes.split() == ["0:700", "0:600", "0:600"]
        assert lab.sh(host, f"cat {saved}/haproxy/haproxy.cfg").startswith(by_hand.HAPROXY)
        assert by_hand.APP in lab.sh(host, f"cat {saved}/pgbouncer/userlist.txt")


def kill_after_the_first_node(lab):
    replaced = "sleep 0.5; docker ps -q -f name=^patroni$ -f label=kbpg.spec"
    with killed_on_exit(lab.start("apply-all", "--adopt")):
        lab.until(lambda: any(lab.everywhere(replaced, DB).values()), 120, "the first node is replaced")
    lab.await_streaming(90, synchronous=False)
