"""A lab host on cgroup v2, which the virtual machine has. It needs no other lab host."""

import json
import shlex
import shutil
import subprocess

import pytest
import yaml
from tests.lab.harness import Lab
from tests.vm.guest import GUEST_PGVECTOR, GUEST_PGVECTOR_IMAGE, guest_without_lab, kbpg

from kbpg.drills.lab import lab
from kbpg.drills.lab.docker import (
    NETWORK,
    assign_host_addresses,
    choose_subnet,
    run_arguments,
    subnets_in_use,
)
from kbpg.drills.lab.images import detect_build_settings
from kbpg.drills.lab.profiles import STABLE, ensure_host_image
from kbpg.services.cpu_shares import BACKGROUND_CPU_SHARES, DATABASE_CPU_SHARES

pytestmark = [pytest.mark.docker, pytest.mark.vm, pytest.mark.ordered, pytest.mark.timeout(3600)]

INSTALL_DOCKER = """
apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends docker.io docker-cli
"""
IMPORT_CAT = "tar -ch /usr/bin/cat $(ldd /usr/bin/cat | grep -o '/[^ ]*') | docker import - cat"
"""The smallest image that can read its own limits."""
LIMITS = "/sys/fs/cgroup/memory.max /sys/fs/cgroup/cpu.weight"
MEMORY = 64 * 2**20
DEFAULT_WEIGHT = 100


class NestedHost:
    """A lab host in the guest's Docker."""

    def __init__(self, guest):
        self.guest = guest
        self.subnet = choose_subnet(None, subnets_in_use())
        self.host = assign_host_addresses(self.subnet)[0]
        self.key = ""

    def load_image(self):
        ensure_host_image(STABLE, print)
        load = shlex.join([*self.guest.ssh, f"root@{self.guest.address}", "docker load"])
        compress = "zstd -q" if shutil.which("zstd") else "gzip -1"
        script = f"docker save {STABLE.image} | {compress} | {load}"
        subprocess.run(["bash", "-o", "pipefail", "-c", script], check=True, timeout=1200)

    def start(self):
        """Several loops of `docker exec` poll from before the entrypoint starts, so that they race with it."""
        directory = self.guest.directory
        run = run_arguments(
            self.host, STABLE.image, "vm", "/", lab.ensure_ssh_key(directory), ["--privileged"]
        )
        self.guest.sh(f"docker network create --internal --subnet {self.subnet} {NETWORK}")
        poll = f"until {self._command(lab.READY_CHECK_SCRIPT)} 2> /dev/null; do sleep 0.2; done"
        script = f"for each in 1 2; do {poll} & done; docker {shlex.join(run)} > /dev/null && wait"
        # A `docker exec` that loses the race prints its error on the standard output
        self.key = self.guest.sh(script, timeout=600).splitlines()[-1]

    def sh(self, script):
        return self.guest.sh(self._command(script))

    def _command(self, script):
        return shlex.join(["docker", "exec", self.host.container, "sh", "-c", script])


@pytest.fixture(scope="module")
def nested(tmp_path_factory):
    with guest_without_lab(tmp_path_factory.mktemp("lab-host")) as guest:
        guest.sh(INSTALL_DOCKER, timeout=900)
        host = NestedHost(guest)
        host.load_image()
        host.start()
        yield host


def test_containers_get_memory_limits_and_cpu_shares(nested):
    assert nested.sh("docker info --format '{{.CgroupVersion}}'") == "2"
    assert "cgroup" not in nested.guest.sh(f"docker logs {nested.host.container} 2>&1")
    nested.sh(IMPORT_CAT)

    def weight_of(shares):
        options = f"--network=host --memory={MEMORY} --memory-swap={MEMORY} --cpu-shares={shares}"
        memory, weight = map(int, nested.sh(f"docker run --rm {options} cat cat {LIMITS}").split())
        assert memory == MEMORY
        return weight

    # The conversion of shares to a weight depends on runc's version
    assert weight_of(BACKGROUND_CPU_SHARES) < DEFAULT_WEIGHT < weight_of(DATABASE_CPU_SHARES)


def write_inventory(nested):
    """The demo's, on one host behind the guest. Monitoring is left out, because its images take long to load."""
    guest, host = nested.guest, nested.host
    build = detect_build_settings(guest.directory, GUEST_PGVECTOR_IMAGE, print)
    settings = yaml.safe_load(lab.render_inventory([host], build, pgvector=GUEST_PGVECTOR))
    del settings["monitoring"]
    settings["proxies"] = [dict(settings["db"][0])]
    settings["ports"] = {"postgresql": 5434}
    settings["failover"] = "tolerant"
    settings["ssh"] |= {"jump": f"root@{guest.address}", "connect_timeout": 60}
    known_hosts = guest.known_hosts.read_text() + lab.render_known_hosts({host.address: nested.key})
    (guest.directory / lab.KNOWN_HOSTS).write_text(known_hosts)
    (guest.directory / lab.INVENTORY).write_text(yaml.safe_dump(settings))


def test_a_single_host_cluster_runs_with_its_limits(nested):
    write_inventory(nested)
    kbpg(nested.guest, "apply-all")
    Lab.until(lambda: kbpg(nested.guest, "backup", "list")["backups"], 600, "the first backup", interval=20)
    assert kbpg(nested.guest, "status")["status"] == "healthy"

    containers = json.loads(nested.sh("docker inspect $(docker ps -q)"))
    assert any(each["HostConfig"]["Memory"] for each in containers)
    for each in containers:
        memory, weight = nested.sh(
            f"cd /sys/fs/cgroup/docker/{each['Id']}; cat memory.max cpu.weight"
        ).split()
        assert memory == str(each["HostConfig"]["Memory"] or "max"), each["Name"]
        is_database = each["HostConfig"]["CpuShares"] == DATABASE_CPU_SHARES
        assert (int(weight) > DEFAULT_WEIGHT) == is_database, each["Name"]
