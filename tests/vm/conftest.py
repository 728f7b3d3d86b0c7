import pytest
from pytest_socket import socket_allow_hosts
from tests.lab import snapshots
from tests.lab.conftest import lab  # noqa: F401 (a fixture)
from tests.lab.harness import DB
from tests.lab.stalls import DATA
from tests.vm.guest import BASE, Guest, MixedLab

from kbpg.drills.lab.lab import running_addresses

VOLUMES = f"""set -e
mkdir {BASE}; mount /dev/vdb {BASE}
mkdir -p {DATA}; mke2fs -q -t ext4 /data.img 7G; mount -o loop /data.img {DATA}
"""


@pytest.fixture
def mixed(lab):  # noqa: F811
    """A cluster whose primary is the virtual machine."""
    guest = Guest(snapshots.empty_hosts(lab.directory).directory)
    try:
        guest.create()
        guest.sh(VOLUMES)
        socket_allow_hosts(running_addresses(lab.directory), allow_unix_socket=True)
        cluster = MixedLab(lab, guest, DB[0])
        cluster.addresses[DB[0]] = guest.address
        cluster.set("timers", ttl=20, loop_wait=2, retry_timeout=5, stall_timeout=20, primary_start_timeout=0)
        cluster.apply(timeout=1800)
        yield cluster
    finally:
        guest.remove()
        lab.wipe()
