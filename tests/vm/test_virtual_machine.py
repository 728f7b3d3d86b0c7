"""One real virtual machine joins the container hosts, first as a replica and then as a proxy.

It has Rust coreutils, ufw, a data volume that is mounted late, and an address that appears after Docker has started.
"""

import re
from contextlib import suppress

import psycopg
import pytest
from pytest_socket import socket_allow_hosts
from tests.lab.conftest import lab  # noqa: F401 (a fixture)
from tests.lab.harness import DB, PROXIES
from tests.vm.guest import BASE, Guest, MixedLab

from kbpg.drills.lab.lab import running_addresses

pytestmark = [pytest.mark.lab, pytest.mark.vm, pytest.mark.timeout(3600)]

SLOW = 1800
SETUP = f"""set -e
links=/usr/lib/cargo/bin/coreutils
ln -s $(for name in $(ls $links); do [ ! -e /usr/bin/$name ] || echo $links/$name; done) /usr/local/bin/
ufw allow 22/tcp; ufw allow from ${{SSH_CLIENT%% *}}; ufw --force enable
mkdir {BASE}
echo '/dev/vdb {BASE} ext4 nofail,x-systemd.after=slow-volume.service 0 0' >> /etc/fstab
"""
LATE_BOOT = """set -e
cd /etc/systemd
address=$(sed -n 's/^Address=//p' network/eth0.network)
sed -i 's|^Address=.*|Address=192.0.2.1/32|' network/eth0.network
unit() {
    printf '[Unit]\\nDefaultDependencies=no\\nAfter=%s\\n[Service]\\nType=oneshot\\nExecStart=sh -c "%s"\\n' "$1" "$2"
    printf '[Install]\\nWantedBy=multi-user.target\\n'
}
unit '' 'sleep 30' > system/slow-volume.service
unit 'docker.service network.target' "sleep 15; ip addr add $address dev eth0" > system/late-address.service
systemctl enable slow-volume late-address; sync
"""


@pytest.fixture(scope="module")
def guest(lab):  # noqa: F811
    machine = Guest(lab.directory)
    try:
        machine.create()
        machine.sh(SETUP)
        machine.sh(LATE_BOOT)
        yield machine
    finally:
        machine.remove()
        lab.wipe()


@pytest.fixture(autouse=True)
def allow_guest(lab, guest):  # noqa: F811
    """The guest was not running yet when the lab's addresses were listed."""
    socket_allow_hosts(running_addresses(lab.directory), allow_unix_socket=True)


def ok(mixed, *words):
    ran = mixed.kbpg(*words, timeout=SLOW)
    assert ran.code == 0, ran.output
    print(f"kbpg {words[0]}: {ran.seconds:.0f} s")


def open_firewall(mixed):
    """Run the rules that `plan` prints."""
    ran = mixed.kbpg("plan", "--json")
    assert ran.code == 1, ran.output
    assert "ufw is active" in ran.out
    rules = set(re.findall(r"ufw allow proto tcp from [\d.]+ to any port [\d,]+", ran.out))
    mixed.guest.sh(" && ".join(rules))


def responds(mixed, port, query, expected):
    def answered():
        with suppress(psycopg.OperationalError):
            return mixed.one(mixed.name, port, query) == expected

    mixed.until(answered, 300, f"{query} on port {port} of the guest")


def assert_boot_order(guest):
    """The volume came before Docker, the address after it, and nothing was written under the mount point."""
    units = ("slow-volume", "opt-keybuzz.mount", "docker", "late-address")
    show = "systemctl show --value -p"
    times = guest.sh(
        f"{show} InactiveEnterTimestampMonotonic {units[0]}; {show} ActiveEnterTimestampMonotonic {units[1]}; "
        f"{show} InactiveExitTimestampMonotonic {units[2]} {units[3]}"
    ).split()
    assert 0 < int(times[0]) < int(times[1]) < int(times[2]) < int(times[3]), times
    assert guest.sh(f"unshare -m sh -c 'umount -l {BASE} && ls -A {BASE}'") == ""


def insert(mixed, row):
    with mixed.connect(PROXIES[0], 6432) as connection:
        connection.execute("create table if not exists vm_rows (n int)")
        connection.execute("insert into vm_rows values (%s)", (row,))


def assert_rows(mixed, port, rows):
    responds(mixed, port, "select array_agg(n order by n) from vm_rows", rows)


def test_as_a_replica(lab, guest):  # noqa: F811
    lab.wipe()
    mixed = MixedLab(lab, guest, DB[2])
    assert guest.sh("command -v docker; findmnt -no FSTYPE /sys/fs/cgroup") == "cgroup2"
    assert guest.sh("readlink -f $(command -v install)") == "/usr/bin/coreutils"
    refused = mixed.kbpg("apply-all")
    assert refused.code == 1, refused.output
    assert f"{BASE} is in /etc/fstab but not mounted" in refused.output
    guest.sh(f"mount {BASE}")
    open_firewall(mixed)

    ok(mixed, "apply-all")
    assert guest.sh("docker inspect --format '{{.AppArmorProfile}}' patroni") == "docker-default"
    insert(mixed, 1)

    ok(mixed, "reboot", "--host", mixed.name, "--upgrade-packages", "--yes")
    assert guest.sh("dpkg-query -Wf '${Version}' upgrade-marker") == "2"
    assert "database system was shut down in recovery" in guest.sh("docker logs patroni 2>&1")
    assert_boot_order(guest)

    with guest.powered_off():
        insert(mixed, 2)
    mixed.await_streaming(300)
    assert_boot_order(guest)
    on_guest = "docker exec patroni psql -XAt -U kb_admin keybuzz -c 'table vm_rows'"
    mixed.until(lambda: guest.sh(on_guest).split() == ["1", "2"], 120, "both rows on the guest")
    ok(mixed, "plan")


def test_as_a_proxy_whose_docker_is_not_enabled(lab, guest):  # noqa: F811
    lab.wipe()
    guest.sh(
        f"docker ps -aq | xargs -r docker rm -f; rm -rf {BASE}/*; systemctl disable docker docker.socket"
    )
    mixed = MixedLab(lab, guest, PROXIES[1])
    open_firewall(mixed)

    ok(mixed, "apply-all")
    insert(mixed, 1)
    assert_rows(mixed, 6432, [1])

    ok(mixed, "reboot", "--host", mixed.name, "--yes")
    assert_boot_order(guest)
    assert_rows(mixed, 6432, [1])

    with guest.powered_off():
        insert(mixed, 2)
    for port in (6432, 5432, 5433):
        assert_rows(mixed, port, [1, 2])
    assert_boot_order(guest)
    ok(mixed, "plan")
