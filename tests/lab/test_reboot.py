"""`kbpg reboot` under load."""

import json

from tests.lab.backups import MARKS
from tests.lab.conftest import DB, HOSTS, PROXIES

pytestmark = MARKS


def test_a_rolling_reboot_loses_no_row_and_disconnects_only_a_rebooting_proxys_clients(converged, load):
    lab, primary = converged, converged.leader()
    lab.everywhere("touch /run/since-boot")

    ran = lab.kbpg("reboot", "--yes", "--json", *(f"--host={name}" for name in DB), timeout=600)
    assert ran.code == 0, ran.output
    assert json.loads(ran.out)["rebooted"][-1] == primary
    print(f"\ndb hosts: {ran.seconds:.0f} s, {load.seen()}")
    assert not load.seen().errors

    for proxy in PROXIES:
        load.reset()
        ran = lab.kbpg("reboot", "--yes", "--host", proxy, timeout=600)
        assert ran.code == 0, ran.output
        load.keep_writing_for(1)
        print(f"{proxy}: {ran.seconds:.0f} s, {load.seen()}")
        assert {error.split()[0] for error in load.seen().errors} == {proxy}

    assert load.stop().lost == 0
    assert lab.everywhere("ls /run/since-boot 2>/dev/null || true") == dict.fromkeys(HOSTS, "")


def test_nothing_is_rebooted_while_another_node_is_down(converged):
    lab = converged
    down, other = sorted(set(DB) - {lab.leader()})
    lab.sh(other, "touch /run/since-boot")
    lab.sh(down, "docker stop patroni")
    try:
        ran = lab.kbpg("reboot", "--yes", "--host", other)
    finally:
        lab.sh(down, "docker start patroni")
    assert ran.code == 1, ran.output
    assert f"{down} is not streaming" in ran.output
    lab.sh(other, "test -e /run/since-boot -a ! -e /run/kbpg-rebooting")
