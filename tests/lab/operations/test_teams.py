"""Two checkouts of one git repository, with different keys, manage a cluster that grows and shrinks."""

import json
import shlex
import shutil
import subprocess

from tests.lab.commands import assert_row_on, write_row
from tests.lab.harness import DB, ENVIRONMENT, KBPG, PROXIES, Lab
from tests.lab.load import no_client_errors
from tests.lab.snapshots import BACKUP

RECORD = "/opt/keybuzz/kbpg/applied.json"


class Checkout(Lab):
    """One member's clone and age key. Their temporary files go into the clone, so that a search finds them."""

    credentials = None

    def __init__(self, lab, clone):
        super().__init__(lab.directory, clone / "inventory.yaml")
        self.clone, self.key = clone, clone.with_suffix(".key")
        clone.mkdir()

    def execute(self, *argv, code=0):
        environment = ENVIRONMENT | {
            "KBPG_INVENTORY": "inventory.yaml",
            "KBPG_AGE_IDENTITY": str(self.key),
            "TMPDIR": str(self.clone),
        }
        done = subprocess.run(argv, cwd=self.clone, env=environment, input="", capture_output=True, text=True)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr if code else done.stdout.strip()

    def run(self, command, code=0):
        return self.execute(*KBPG, *shlex.split(command), code=code)

    def git(self, command):
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
        return self.execute("git", *identity, *shlex.split(command))

    def commit(self):
        self.git("add inventory.yaml credentials")
        self.git("commit -m change")

    def read_credentials(self):
        self.credentials = json.loads(self.run("credentials show --show-passwords --json"))["credentials"]


def test_outdated_checkout_undoes_nothing_and_secrets_stay_encrypted(bare, tmp_path):
    alice, bob = Checkout(bare, tmp_path / "alice"), Checkout(bare, tmp_path / "bob")
    install_one_node(bare, alice, bob)
    add_two_nodes(alice)
    check_that_the_old_inventory_is_refused(bob)
    remove_the_primary_and_a_replica(alice)
    bob.git("pull --ff-only")

    alice.run("backup")
    alice.run("credentials rotate app")
    alice.read_credentials()
    assert "POSTGRES_APP_PASS was replaced" in bob.run("apply-all --yes", 1)
    assert alice.one(PROXIES[0], 6432, "table kept") == 42

    recover_from_a_disaster_with_superseded_passwords(bob)
    secrets = [b"PRIVATE KEY"] + [
        value.encode()
        for each in (alice, bob)
        for name, value in each.credentials.items()
        if name.endswith("PASS")
    ]
    files = [path for each in (alice, bob) for path in each.clone.rglob("*") if path.is_file()]
    assert not [path for path in files if any(secret in path.read_bytes() for secret in secrets)]


def install_one_node(lab, alice, bob):
    alice.execute("ssh-keygen", "-t", "ed25519", "-N", "", "-C", "alice", "-f", alice.key)
    bob.execute("age-keygen", "-o", bob.key)
    shutil.copy(lab.inventory, alice.inventory)
    alice.set(
        "ssh", **{name: str(lab.directory / lab.settings["ssh"][name]) for name in ("key", "known_hosts")}
    )
    alice.list_hosts(DB[:1], PROXIES[:1])
    alice.edit(backup=BACKUP)
    alice.git("init")
    alice.run(f"credentials encrypt {alice.key}.pub {bob.execute('age-keygen', '-y', bob.key)}")
    alice.run("apply-all")
    alice.commit()
    alice.read_credentials()
    write_row(alice)
    bob.git(f"clone {alice.clone} .")


def add_two_nodes(alice):
    alice.list_hosts(DB, PROXIES[:1])
    with no_client_errors(alice):
        alice.run("apply-all")
    assert_row_on(alice, *DB)
    alice.commit()


def check_that_the_old_inventory_is_refused(bob):
    before = bob.started(), bob.sh(DB[0], f"cat {RECORD}")
    assert "git pull" in bob.run("apply-all --yes", 1)
    assert f"remove db host {DB[1]}" in bob.run("apply-all --allow-revert", 1)
    assert (bob.started(), bob.sh(DB[0], f"cat {RECORD}")) == before


def remove_the_primary_and_a_replica(alice):
    primary = json.loads(alice.run("status --json"))["leader"]
    staying, replica = (host for host in DB if host != primary)
    record = alice.sh(primary, f"cat {RECORD}")
    alice.list_hosts([staying], PROXIES[:1])
    with no_client_errors(alice):
        alice.run("apply-all --yes")
    alice.commit()
    for host in (primary, replica):
        assert alice.containers(host) == set()
        alice.sh(host, "test -e /opt/keybuzz/postgres/data/pgdata/PG_VERSION")
        assert alice.sh(host, f"cat {RECORD}") != record
    assert alice.one(PROXIES[0], 5432, "select count(*) from pg_replication_slots") == 0


def recover_from_a_disaster_with_superseded_passwords(bob):
    bob.everywhere("docker ps -aq | xargs -r docker rm -f; rm -rf /opt/keybuzz", DB)
    bob.run("restore --from-nothing")
    bob.read_credentials()
    assert bob.one(PROXIES[0], 6432, "table kept") == 42
    bob.run("plan")
