"""A virtual machine on a Docker network, and a lab in which it replaces one host."""

import json
import subprocess
from contextlib import contextmanager
from ipaddress import IPv4Network
from pathlib import Path

from tests.lab.harness import ENVIRONMENT, KBPG, Lab

from kbpg.drills.lab.docker import (
    LABEL,
    NETWORK,
    PREFIX,
    ROLE_LABEL,
    build_image,
    choose_subnet,
    docker,
    inspect,
    lab_id,
    subnets_in_use,
)
from kbpg.drills.lab.images import ensure_base_images
from kbpg.drills.lab.lab import SSH_KEY_FILE, ensure_ssh_key
from kbpg.drills.lab.standin import DEBIAN, local_name
from kbpg.drills.lab.standin_postgresql import PORTABLE_PGVECTOR, pgvector_tag
from kbpg.inventory.majors import NEW_CLUSTER_MAJOR

IMAGE = "kbpg-lab-vm"
CONTAINER = f"{PREFIX}vm"
HOST_KEY = "/guest/etc/ssh/ssh_host_ed25519_key.pub"
BOOT_TIMEOUT = 600
BOOT_ID = "cat /proc/sys/kernel/random/boot_id"
BASE = "/opt/keybuzz"
GUEST_PGVECTOR = PORTABLE_PGVECTOR
"""The stand-in for the current version needs AVX-512, which QEMU does not emulate."""
GUEST_PGVECTOR_IMAGE = pgvector_tag(NEW_CLUSTER_MAJOR, GUEST_PGVECTOR)
OWN_NETWORK = "kbpg-single-host"


class Guest:
    """QEMU runs in a container, so `docker kill` is a power cut and `kbpg lab down` removes it."""

    def __init__(self, directory, network=NETWORK):
        """`directory` has the SSH key."""
        self.directory, self.network = directory, network
        subnet = IPv4Network(inspect("network", network)[0]["IPAM"]["Config"][0]["Subnet"])
        self.address = str(subnet[250])
        self.known_hosts = directory / "vm_known_hosts"

    def create(self):
        ensure_base_images(print, pgvector=GUEST_PGVECTOR)
        context = Path(__file__).parent / "image"
        build_image(
            context, context / "Dockerfile", IMAGE, args={"DEBIAN": local_name(DEBIAN)}, network="host"
        )
        labels = [f"--label={LABEL}={lab_id(self.directory)}", f"--label={ROLE_LABEL}=extra"]
        key = (self.directory / f"{SSH_KEY_FILE}.pub").read_text().strip()
        options = [
            "--name",
            CONTAINER,
            "--network",
            self.network,
            "--ip",
            self.address,
            "--cap-add=NET_ADMIN",
        ]
        docker(
            "run",
            "--detach",
            *options,
            "--device=/dev/net/tun",
            *labels,
            f"--env=AUTHORIZED_KEY={key}",
            IMAGE,
        )
        key = docker(
            "exec", CONTAINER, "sh", "-c", f"until [ -s {HOST_KEY} ]; do sleep 0.1; done; cat {HOST_KEY}"
        )
        self.known_hosts.write_text(f"{self.address} {key}\n")
        self.await_boot()

    def remove(self):
        docker("rm", "--force", CONTAINER)
        self.known_hosts.unlink(missing_ok=True)

    @property
    def fingerprint(self):
        return docker("exec", CONTAINER, "ssh-keygen", "-lf", HOST_KEY).split()[1]

    @property
    def ssh(self):
        options = [f"-oUserKnownHostsFile={self.known_hosts}", "-oBatchMode=yes", "-oConnectTimeout=20"]
        return ["ssh", "-F/dev/null", "-i", str(self.directory / SSH_KEY_FILE), *options]

    def sh(self, script, *, check=True, timeout=300):
        argv = [*self.ssh, f"root@{self.address}", script]
        done = subprocess.run(argv, input="", capture_output=True, text=True, timeout=timeout, check=False)
        assert not check or done.returncode == 0, f"{script}: {done.stdout}{done.stderr}"
        return done.stdout.strip()

    def await_boot(self):
        Lab.until(lambda: self.sh("echo up", check=False) == "up", BOOT_TIMEOUT, "SSH on the guest")

    def reboot(self):
        boot = self.sh(BOOT_ID)
        self.sh("systemctl reboot", check=False)
        Lab.until(
            lambda: self.sh(BOOT_ID, check=False) not in ("", boot), BOOT_TIMEOUT, "a reboot", interval=5
        )
        self.sh("systemctl is-system-running --wait", check=False)

    @contextmanager
    def powered_off(self):
        docker("kill", CONTAINER)
        try:
            yield
        finally:
            docker("start", CONTAINER)
        self.await_boot()


@contextmanager
def guest_without_lab(directory):
    """It has a network of its own, without a route out."""
    ensure_ssh_key(directory)
    docker(
        "network", "create", "--internal", f"--subnet={choose_subnet(None, subnets_in_use())}", OWN_NETWORK
    )
    guest = Guest(directory, OWN_NETWORK)
    try:
        guest.create()
        yield guest
    finally:
        guest.remove()
        docker("network", "rm", OWN_NETWORK)


def kbpg(guest, *words, fails=False):
    """Run a command in the guest's directory, and return its JSON output."""
    argv = [*KBPG, "--json", "--yes", *words]
    done = subprocess.run(
        argv, cwd=guest.directory, env=ENVIRONMENT, capture_output=True, text=True, timeout=1800, check=False
    )
    assert bool(done.returncode) == fails, done.stdout + done.stderr
    return json.loads(done.stdout)


class MixedLab(Lab):
    """The lab with the guest as host `name`."""

    def __init__(self, lab, guest, name):
        def change(settings):
            [host] = (each for each in (*settings["db"], *settings["proxies"]) if each["name"] == name)
            host |= {"address": guest.address, "ssh": {"fingerprint": guest.fingerprint}}
            # An emulated processor is slow, and the guest's clock starts at a whole second
            settings["failover"] = "tolerant"
            settings["ssh"]["connect_timeout"] = 60
            settings["prepare"] |= {"install_docker": True, "max_clock_skew": 3}
            settings["versions"]["pgvector"] = GUEST_PGVECTOR

        super().__init__(lab.directory, lab.edited(lab.directory / "vm.yaml", change))
        self.guest, self.name = guest, name

    def sh(self, host, script, **options):
        return self.guest.sh(script, **options) if host == self.name else super().sh(host, script, **options)
