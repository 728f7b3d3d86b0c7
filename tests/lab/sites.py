"""Two sites with a proxy each. The lab's second proxy host is their SFTP repository."""

import json
import shutil
import subprocess
from contextlib import suppress

from tests.lab.backups import PROXY, REPOSITORY_HOST, BackupCluster, until
from tests.lab.harness import DB, Lab, host_addresses

from kbpg.drills.lab.lab import STANDBY_INVENTORY
from kbpg.drills.lab.standby import HOSTS, write_inventories
from kbpg.inventory.load import load

STANDBY_HOSTS = (*HOSTS["db"], *HOSTS["proxies"])


class SiteLab(BackupCluster):
    @property
    def name(self):
        return self.settings["site"]["name"]

    @property
    def proxy(self):
        return self.proxies[0]

    @property
    def hosts(self):
        return (*self.db, *self.proxies)

    def roles(self):
        found = {}
        for host in self.db:
            with suppress(OSError):
                found[host] = self.rest(host)["role"]
        return found

    def leader(self):
        leaders = [host for host, role in self.roles().items() if role in ("primary", "standby_leader")]
        assert len(leaders) == 1, leaders
        return leaders[0]

    def await_streaming(self, deadline, *, synchronous=False):
        super().await_streaming(deadline, synchronous=synchronous)

    def status(self):
        return json.loads(self.kbpg("status", "--json").out)

    def query(self, text, port=5432):
        return self.one(self.proxy, port, text)


def open_sites(directory):
    host_addresses.cache_clear()
    sites = [SiteLab(Lab(directory, directory / name)) for name in ("inventory.yaml", STANDBY_INVENTORY)]
    sites[0].allow_connections()
    return sites


def source_and_standby(sites):
    return sorted(sites, key=lambda site: "primary" not in site.roles().values())


def describe_first_site(first, db, proxy):
    first.sh(REPOSITORY_HOST, "mkdir /srv/repository")
    fingerprint = first.sh(REPOSITORY_HOST, "ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub").split()[1]
    repository = {"type": "sftp", "address": first.addresses[REPOSITORY_HOST], "path": "/srv/repository"}
    repository |= {"user": "root", "key": "id_ed25519", "fingerprint": fingerprint}
    first.list_hosts(db, [proxy])
    first.edit(backup={"repositories": [repository], "restore_test_every": 0})
    first.set("haproxy", check_interval=1000, check_fast_interval=500)
    sizes = {
        "min_wal_size": "32MB",
        "max_wal_size": "64MB",
        "wal_keep_size": "96MB",
        "max_slot_wal_keep_size": "160MB",
    }
    first.set("postgresql", parameters=sizes)


def install_first_site(first, db=DB, proxy=PROXY):
    describe_first_site(first, db, proxy)
    first.apply()
    until(lambda: first.json("backup", "list")["backups"], 120, "the first backup")


def start_second_site(first):
    """On four more hosts."""
    ran = first.kbpg("lab", "up", "--standby", "--dir", str(first.directory))
    assert ran.code == 0, ran.output


def describe_second_site(first, db, proxy):
    """On hosts that the first site does not use."""
    path = first.directory / STANDBY_INVENTORY
    shutil.rmtree(path.parent, ignore_errors=True)
    write_inventories(load(first.inventory), {"db": db, "proxies": [proxy]}, first.addresses)


def remove_second_site():
    containers = [f"kbpg-{host}" for host in STANDBY_HOSTS]
    subprocess.run(["docker", "rm", "-fv", *containers], capture_output=True, check=False)
    host_addresses.cache_clear()


def assert_replicates(source, standby):
    table = source.create_table(1)
    for host in standby.db:
        standby.await_rows_on(host, table, [1])
    until(lambda: standby.rest(standby.leader()).get("replication_state") == "streaming", 60, "streaming")
