"""Install each layout once, and restore it for every test. `python -m tests.lab.snapshots LAYOUT` restores one.

A snapshot has the files and container definitions of each host, and the controller's credentials and state. It is
valid only for the source that installed it.
"""

import functools
import json
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from shlex import quote

import psycopg
from tests.conftest import LAB
from tests.lab.harness import DB, HOSTS, PROXIES, Lab
from tests.plugins.results import fingerprint

from kbpg.drills.lab.docker import inspect
from kbpg.drills.lab.images import ensure_base_images
from kbpg.inventory.services import Versions

BACKUP = {"repositories": [{"type": "host"}], "restore_test_every": 0}
TABLESPACES = "/srv/tablespaces"
ON_KEYBUZZ = bool(os.environ.get("KBPG_LAB_KEYBUZZ"))
"""Whether every layout starts from the versions and the consensus store of the repository's inventory."""
ON_16 = "-16"
"""The suffix of a layout that has the versions of an inventory without these keys: PostgreSQL 16 and Python 3.12."""


def without_optional_services(settings):
    """A layout adds those that its tests need."""
    for section in ("backup", "monitoring", "query_history"):
        del settings[section]


def with_test_settings(lab):
    """Tests connect to every port from this machine, and some use the superuser's pool."""
    lab.set("prepare", firewall="off")
    lab.set("pgbouncer", superuser_access=True)
    # Defaults, spelled out for the earlier releases that some tests install
    lab.set("cluster", protect=True, failsafe_mode=True)
    lab.set("haproxy", balance="source")
    lab.set("build", patch_patroni="auto")


def with_default_versions(settings):
    defaults = Versions()
    pgvector = ensure_base_images(print, defaults.postgresql, python=defaults.python)
    settings["versions"] = {"pgvector": pgvector}


def with_default_access(settings):
    """The firewall, and no superuser in PgBouncer."""
    del settings["prepare"]["firewall"], settings["pgbouncer"]["superuser_access"]


def with_backups(lab):
    """Little WAL is kept, so that tests reach its limits quickly, and a logical slot needs no restart."""
    lab.edit(backup=BACKUP)
    sizes = {
        "min_wal_size": "32MB",
        "max_wal_size": "64MB",
        "wal_keep_size": "96MB",
        "max_slot_wal_keep_size": "160MB",
        "max_wal_senders": 20,
        "max_replication_slots": 20,
    }
    lab.set("postgresql", mounts=[TABLESPACES], parameters={"wal_level": "logical", **sizes})


def with_direct_access(lab):
    """Admit this machine to every db host, so that no proxy can hide a second primary."""
    lab.edit(roles=[{"name": "kb_app", "direct_from": [f"{lab.addresses[DB[0]].rpartition('.')[0]}.1"]}])


def with_etcd(lab):
    with_direct_access(lab)
    lab.edit(consensus="etcd")


def as_earlier_releases_wrote(settings):
    """Raft, with all patches and `instant`."""
    del settings["consensus"]
    settings["build"]["patch_patroni"] = True
    settings["cluster"]["failsafe_mode"] = False
    settings["failover"] = "instant"


def with_raft(lab):
    with_direct_access(lab)
    lab.edited(lab.inventory, as_earlier_releases_wrote)


def with_monitoring(lab):
    lab.edit(backup=BACKUP, monitoring={"server": PROXIES[0]}, query_history={})


def with_both_roles(lab, hosts):
    lab.list_hosts(hosts, hosts)
    lab.set("ports", postgresql=5434)


def combined(lab):
    with_both_roles(lab, DB)
    with_etcd(lab)


LAYOUTS = {
    "default": with_direct_access,
    "backup": with_backups,
    "monitored": with_monitoring,
    "etcd": with_etcd,
    "raft": with_raft,
    "combined": combined,
    "single": lambda lab: with_both_roles(lab, DB[:1]),
}
"""Each function edits the inventory that `kbpg lab up` wrote."""

LAB_FILES = ("inventory.yaml", "known_hosts")
CONTROLLER_STATE = ("credentials", ".kbpg")
BEFORE_REBOOT = """
rm -f /usr/local/bin/* /etc/systemd/system/kbpg-* /etc/docker/daemon.json /opt/keybuzz/kbpg/firewall.nft
sed -i 's/"unless-stopped"/"no"/' /var/lib/docker/containers/*/hostconfig.json || true
"""
"""Removes what would outlast a reboot, and keeps the containers from starting."""
CLEAN_WITHOUT_REBOOT = """
rm -rf /usr/local/bin/* /etc/systemd/system/kbpg-* /run/kbpg*
docker ps -aq | xargs -r timeout 20 docker rm -f >/dev/null || exit
{
  nft list tables | grep inet; iptables -S | grep -v '^-P'; ip -o -4 addr show eth0 | tail -n +2
  grep -E ' /(opt|mnt|srv)' /proc/mounts
  ps -eo sid=,comm= | grep -vE "^ *(1|$$) |containerd"
} | grep . || echo clean
"""
"""Prints what only a reboot removes."""
KEEP_IMAGES = """
for id in $(docker images -q --filter label=kbpg.inputs --filter reference='*:latest'); do
  docker tag $id lab-cache:$id
done
"""
"""kbpg removes outdated images, whose layers another test would have to build and load again."""
STOP_POSTGRESQL = """
pkill -STOP python; pkill -STOP patroni
pkill -INT -o -x postgres
while pgrep -x -r R,S,D postgres; do sleep 0.05; done
"""
"""A clean shutdown that Patroni does not react to."""


def on_every_host(function):
    with ThreadPoolExecutor(len(HOSTS)) as pool:
        return dict(zip(HOSTS, pool.map(function, HOSTS), strict=True))


def reboot(lab, host):
    """Clear packet filters, mounts, addresses and frozen processes."""
    container = f"kbpg-{host}"
    subprocess.run(["docker", "unpause", container], capture_output=True, check=False)
    subprocess.run(["docker", "start", container], capture_output=True, check=True)
    lab.sh(host, BEFORE_REBOOT)
    subprocess.run(["docker", "kill", container], capture_output=True, check=True)
    subprocess.run(["docker", "start", container], capture_output=True, check=True)
    lab.sh(host, "until test -s /run/sshd.pid; do sleep 0.1; done", timeout=180)


@functools.cache
def snapshot_directory(directory):
    """Named after a host's container, so that a new lab in the same directory starts without snapshots."""
    return directory / "snapshots" / inspect("container", f"kbpg-{HOSTS[0]}")[0]["Id"][:12]


def reset_controller(directory):
    original = snapshot_directory(directory)
    original.mkdir(parents=True, exist_ok=True)
    for name in LAB_FILES:
        if not (original / name).exists():
            shutil.copy(directory / name, original)
        shutil.copy(original / name, directory)
    for name in CONTROLLER_STATE:
        shutil.rmtree(directory / name, ignore_errors=True)


def reboot_unless_clean(lab, host):
    if lab.sh(host, CLEAN_WITHOUT_REBOOT, check=False) != "clean\n":
        reboot(lab, host)


def empty_hosts(directory, layout="default", reset=reboot):
    reset_controller(directory)
    lab = Lab(directory, directory / "inventory.yaml")
    on_every_host(lambda host: reset(lab, host))
    lab.wipe()
    subprocess.run(["sh", "-c", KEEP_IMAGES], check=True)
    lab.everywhere(f"rm -rf /srv/*; install -d -o 999 -g 999 -m 700 {TABLESPACES}")
    lab.edited(lab.inventory, without_optional_services)
    with_test_settings(lab)
    if ON_KEYBUZZ or layout.endswith(ON_16):
        lab.edited(lab.inventory, with_default_versions)
    if ON_KEYBUZZ:
        lab.edit(consensus="raft")
    LAYOUTS[layout.removesuffix(ON_16)](lab)
    return lab


def restore(directory, layout):
    lab = empty_hosts(directory, layout, reboot_unless_clean)
    snapshot = Snapshot(lab, layout)
    if not snapshot.is_usable():
        on_every_host(lambda host: reboot(lab, host))  # resets Docker's settings
        lab.apply()
        wait_until_ready(lab)
        if "backup" in lab.settings:
            lab.until(lambda: lab.json("backup", "list")["backups"], 120, "the first backup")
        snapshot.save()
    snapshot.start()
    return wait_until_ready(lab)


def wait_until_ready(lab):
    def routes(proxy):
        query = "select pg_is_in_recovery()"
        try:
            return not lab.one(proxy, 6432, query) and lab.one(proxy, 5433, query) == (len(lab.db) > 1)
        except psycopg.OperationalError:
            return False

    lab.await_streaming(90)
    lab.until(lambda: all(map(routes, lab.proxies)), 60, "the proxies route writes and reads")
    lab.until(
        lambda: json.loads(lab.kbpg("status", "--json").out)["status"] == "healthy",
        60,
        "the cluster is healthy",
    )
    return lab


class Snapshot:
    def __init__(self, lab, layout):
        self._lab = lab
        if ON_KEYBUZZ:
            layout += "-keybuzz"
        self._directory = snapshot_directory(lab.directory) / layout
        self._archive = f"/var/lib/docker/snapshot-{layout}.tar.zst"
        source = fingerprint(Path(__file__).parents[2], "src", "templates", "tests/lab/snapshots.py")
        self._containers = self._directory / f"containers-{source}.json"

    def _containers_of(self, host):
        return json.loads(self._containers.read_text())[host]

    def is_usable(self):
        def has_images(host):
            images = self._lab.sh(host, "docker images -aq --no-trunc")
            return all(each["Image"] in images for each in self._containers_of(host))

        return self._containers.exists() and all(on_every_host(has_images).values())

    def save(self):
        """Stop the cluster and move it into the snapshot."""
        lab = self._lab
        shutil.rmtree(self._directory, ignore_errors=True)
        containers = lab.everywhere("docker ps -q | xargs -r docker inspect")
        primary = lab.leader()
        lab.sh(primary, STOP_POSTGRESQL)
        for host in set(lab.db) - {primary}:
            lab.sh(host, STOP_POSTGRESQL)
        lab.everywhere(
            f"{KEEP_IMAGES} docker ps -aq | xargs -r docker rm -f; cd /;"
            f"tar --ignore-failed-read --numeric-owner --exclude=.reserve -caf {self._archive}"
            " opt/keybuzz etc/docker/daemon.json"
        )
        for name in CONTROLLER_STATE:
            shutil.copytree(lab.directory / name, self._directory / name)
        self._containers.write_text(
            json.dumps({h: json.loads(text or "[]") for h, text in containers.items()})
        )

    def start(self):
        for name in CONTROLLER_STATE:
            shutil.copytree(self._directory / name, self._lab.directory / name, dirs_exist_ok=True)
        on_every_host(self._start_host)

    def _start_host(self, host):
        script = ["set -e", f"tar -C / --numeric-owner -xf {self._archive}", "pkill -HUP -x dockerd"]
        for each in self._containers_of(host):
            name, definition = (
                each["Name"][1:],
                json.dumps({**each["Config"], "HostConfig": each["HostConfig"]}),
            )
            script += [
                f"api 'images/{each['Image']}/tag?repo={each['Config']['Image']}'",
                f"id=$(api 'containers/create?name={name}' --json {quote(definition)} | cut -c8-19)",
                f"sed -i s/{each['Id'][:12]}/$id/ /opt/keybuzz/kbpg/loaded/*",
                "api containers/$id/start",
            ]
        api = 'api() { p=$1; shift; curl -sSf -X POST --unix-socket /run/docker.sock "http://localhost/$p" "$@"; }'
        self._lab.sh(host, "\n".join([api, *script]))


if __name__ == "__main__":
    restore(LAB, sys.argv[1])
