"""Two checkouts of one git repository, with different keys, manage one cluster."""

from __future__ import annotations

import json
import shlex
import shutil
import subprocess

import psycopg
import pytest
from tests.lab.conftest import DB, ENVIRONMENT, KBPG, Lab

pytestmark = [pytest.mark.lab, pytest.mark.ordered, pytest.mark.timeout(900)]

STATE = "/opt/keybuzz/kbpg"


class Checkout:
    def __init__(self, directory):
        self.directory, self.key = directory, directory.with_suffix(".key")
        self.inventory, self.credentials = (
            directory / "inventory.yaml",
            directory / "credentials/postgres.env.age",
        )
        directory.mkdir()

    def run(self, *argv, code=0, key=None):
        done = subprocess.run(
            argv,
            cwd=self.directory,
            env={
                **ENVIRONMENT,
                "KBPG_INVENTORY": "inventory.yaml",
                "KBPG_AGE_IDENTITY": str(key or self.key),
            },
            input="",
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr if code else done.stdout.strip()

    def kbpg(self, command, code=0, key=None):
        return self.run(*KBPG, *shlex.split(command), code=code, key=key)

    def git(self, command):
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
        return self.run("git", *identity, *shlex.split(command))

    def commit(self):
        self.git("add inventory.yaml credentials")
        self.git("commit -m change")

    def edit(self, **sections):
        Lab(self.directory, self.inventory).edit(**sections)

    def log_in(self):
        psycopg.connect(self.kbpg("uri --show-password")).close()


@pytest.fixture(scope="module")
def team(lab, tmp_path_factory):
    """A protected cluster with one db host and no backups, which the first member has installed."""
    directory = tmp_path_factory.mktemp("team")
    alice, bob = Checkout(directory / "alice"), Checkout(directory / "bob")
    alice.run("ssh-keygen", "-t", "ed25519", "-N", "", "-C", "alice", "-f", alice.key)
    bob.run("age-keygen", "-o", bob.key)
    shutil.copy(lab.inventory, alice.inventory)
    ssh = lab.settings["ssh"]
    alice.edit(
        cluster={**lab.settings["cluster"], "protect": True},
        ssh=ssh | {name: str(lab.directory / ssh[name]) for name in ("key", "known_hosts")},
        db=lab.settings["db"][:1],
    )
    lab.wipe()
    alice.git("init")
    alice.kbpg(f"credentials encrypt {alice.key}.pub {bob.run('age-keygen', '-y', bob.key)}")
    alice.kbpg("apply-all")
    alice.commit()
    bob.git(f"clone {alice.directory} .")
    yield alice, bob
    lab.wipe()


def state(lab):
    return lab.started(), lab.everywhere(f"cat {STATE}/applied.json")


def test_added_hosts_and_backups_are_not_undone(lab, team):
    alice, bob = team
    alice.edit(db=lab.settings["db"], backup={"repositories": [{"type": "host"}], "restore_test_every": 0})
    alice.kbpg("apply-all")
    alice.commit()
    before = state(lab)
    assert "would revert" in bob.kbpg("plan", 3)
    for flags in ("", "--yes"):
        assert "git pull" in bob.kbpg(f"apply-all {flags}", 1)
    refusal = bob.kbpg("apply-all --allow-revert", 1)
    assert f"remove db host {DB[1]}" in refusal
    assert "stop the backups" in refusal
    assert state(lab) == before
    bob.kbpg("inventory pull")
    assert bob.inventory.read_text() == alice.inventory.read_text()
    bob.git("checkout inventory.yaml")
    bob.git("pull --ff-only")
    bob.kbpg("plan")


def test_rotation_is_not_undone(lab, team):
    alice, bob = team
    alice.kbpg("credentials rotate app superuser")
    alice.commit()
    before = state(lab)
    for command in ("apply-all", "diagnose --repair", "switchover", "plan"):
        refusal = bob.kbpg(f"{command} --yes", 1)
        assert "POSTGRES_APP_PASS was replaced" in refusal
        assert "git pull" in refusal
    alice.log_in()
    with pytest.raises(psycopg.OperationalError, match="authentication failed"):
        bob.log_in()
    bob.git("pull --ff-only")
    bob.log_in()
    assert set(json.loads(bob.kbpg("apply-all --json"))["counts"]) == {"ok"}
    assert state(lab) == before


def test_age_decrypts_the_files(team):
    for each in team:
        assert "POSTGRES_APP_PASS=" in each.run("age", "-d", "-i", each.key, each.credentials)
        assert "PRIVATE KEY" in each.run("age", "-d", "-i", each.key, "credentials/pki/ca.key.age")
        each.run("grep", "-rE", "POSTGRES_APP_PASS=|PRIVATE KEY", ".", code=1)


def test_wrong_key_and_damaged_file_change_nothing(lab, team, tmp_path):
    bob, before = team[1], state(lab)
    bob.run("age-keygen", "-o", tmp_path / "other")
    assert "cannot be decrypted" in bob.kbpg("apply-all --yes", 2, tmp_path / "other")
    bob.credentials.write_bytes(bob.credentials.read_bytes()[:-100])
    assert "damaged" in bob.kbpg("apply-all --yes", 2)
    bob.git(f"checkout {bob.credentials}")
    assert (state(lab), bob.git("status --porcelain --ignored credentials")) == (before, "")


def test_host_with_a_full_disk_gets_the_record_later(lab, team):
    alice, bob = team
    fill = f"cd {STATE} && mount -t tmpfs -o size=8m full {STATE} && cp -a . {STATE} && ! cat /dev/zero >{STATE}/full"
    lab.sh(DB[0], fill)
    try:
        bob.kbpg("config set work_mem=9MB")
        bob.commit()
        assert "work_mem: 9MB → unset" in alice.kbpg("apply-all --yes", 1)
        alice.kbpg("switchover")
        assert len(set(state(lab)[1].values())) == 2
    finally:
        lab.sh(DB[0], f"umount {STATE}")
    alice.git(f"pull --ff-only {bob.directory}")
    alice.git("revert --no-edit HEAD")
    alice.kbpg("apply-all")
    assert len(set(state(lab)[1].values())) == 1


def test_removed_hosts_get_the_record(lab, team):
    alice, before = team[0], lab.sh(DB[1], f"cat {STATE}/applied.json")
    alice.edit(db=lab.settings["db"][:1])
    assert "is protected" in alice.kbpg("apply-all", 1)
    alice.kbpg("apply-all --yes")
    assert lab.sh(DB[1], f"cat {STATE}/applied.json") != before


def test_disaster_recovery_accepts_superseded_passwords(lab, team):
    alice = team[0]
    alice.kbpg("backup")
    alice.kbpg("credentials rotate app")
    alice.git("checkout credentials")
    lab.everywhere("docker ps -aq | xargs -r docker rm -f; rm -rf /opt/keybuzz", DB)
    alice.kbpg("restore --from-nothing")
    alice.log_in()
    alice.kbpg("plan")
