"""The cluster that the KeyBuzz scripts left is prepared with templates/adoption/prepare.sh, and then adopted."""

import re
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
import yaml
from tests.lab import by_hand
from tests.lab.commands import assert_no_secrets, credentials_file, passwords, run
from tests.lab.harness import DB, ENVIRONMENT
from tests.lab.load import writing

pytestmark = pytest.mark.postgresql_16

ROOT = Path(__file__).parents[3]
SCRIPT = ROOT / "templates/adoption/prepare.sh"
DATA = "/opt/keybuzz/postgres/data"
MOUNT = f"mkdir -p /srv/volume {DATA} && mount --bind /srv/volume {DATA}"
SSH = """\
#!/bin/sh
host=${1#root@}; shift
exec docker exec -i "kbpg-$host" sh -c "$*"
"""
"""The lab's host names do not resolve on this machine."""
FAILING_MV = """\
cat >/usr/local/bin/mv <<'END'
#!/bin/sh
rm "$0"; /bin/mv -t pgdata.new PG_VERSION global pg_wal; exit 1
END
chmod +x /usr/local/bin/mv
"""
"""Moves only a part of the data, once."""
REMOVE_LABEL = (
    "docker create --name old --label kbpg.inputs= patroni-pg16-raft:latest"
    " && docker commit old patroni-pg16-raft:latest && docker rm old"
)


def test_keybuzz_cluster_is_prepared_and_adopted_without_losing_a_row(bare, tmp_path):
    lab = bare
    build_keybuzz_cluster(lab, tmp_path)
    started = lab.started()
    assert "docs/adopting.md#prepare-the-cluster" in run(lab, "apply-all", "--adopt", code=1).output
    assert lab.started() == started
    assert credentials_file(lab).read_text() == by_hand.FOUR

    with writing(lab) as load:
        interrupt_the_move(lab, tmp_path)
        restart_without_the_volume(lab, tmp_path)
        prepared = prepare(tmp_path)
        lab.await_streaming(120, synchronous=False)
        load.keep_writing_for(0)
        print("preparation:", load.seen())
        load.reset()

        started = lab.started()
        prepare(tmp_path)
        assert lab.started() == started

        assert "cannot be adopted" not in run(lab, "plan", "--adopt", code=3).output
        adopted = lab.kbpg("apply-all", "--adopt", timeout=1200)
        assert adopted.code == 0, adopted.output

    raft_password = passwords(lab)["RAFT_PASS"]
    assert raft_password in lab.sh(DB[0], "cat /opt/keybuzz/kbpg/before-adoption/patroni/patroni.yml")
    assert_no_secrets(lab, {"script": prepared, "adoption": adopted.output})
    lab.assert_healthy()


def build_keybuzz_cluster(lab, directory):
    """It has an unpatched Patroni 3.3.6, in an image with the same name as kbpg's, and its data on a volume."""
    lab_settings = lab.settings
    lab.edit(consensus="raft")
    lab.set("versions", patroni="3.3.6")
    lab.set("build", patch_patroni=False)
    archive = directory / "images.tar"
    run(lab, "images", "save", str(archive))
    run(lab, "images", "load", str(archive))
    archive.unlink()
    lab.wipe()
    lab.everywhere(f"{REMOVE_LABEL} && {MOUNT}", DB)
    use_repository_inventory(lab, lab_settings)
    by_hand.build(lab, by_hand.keybuzz_yml)
    by_hand.sql(lab, "create extension vector", "keybuzz")


def use_repository_inventory(lab, lab_settings):
    """`prepare` is the lab's too, because its hosts share this machine's kernel and clock."""
    settings = yaml.safe_load((ROOT / "inventory.yaml").read_text())
    settings |= {section: lab_settings[section] for section in ("ssh", "build", "prepare")}
    del settings["build"]["patch_patroni"]
    settings["versions"]["pgvector"] = lab.pgvector  # older, if this machine has no image of the inventory's
    for host in (*settings["db"], *settings["proxies"]):
        host["address"] = lab.addresses[host["name"]]
    text = yaml.safe_dump(settings, sort_keys=False)
    assert not re.search(r"\b10\.0\.0\.", text), "an address outside the lab must not be dialled"
    lab.inventory.write_text(text)


def prepare(directory, *, fails=False):
    """Run the script, and return its output."""
    (directory / "ssh").write_text(SSH)
    (directory / "ssh").chmod(0o755)
    ran = subprocess.run(
        ["bash", SCRIPT, *(f"root@{host}" for host in DB)],
        cwd=directory,
        env=ENVIRONMENT | {"PATH": f"{directory}:{ENVIRONMENT['PATH']}"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=300,
        check=False,
    )
    assert (ran.returncode != 0) == fails, ran.stdout
    return ran.stdout


def interrupt_the_move(lab, directory):
    lab.sh(DB[1], FAILING_MV)
    output = prepare(directory, fails=True)
    assert {"base", "pgdata.new"} <= set(lab.sh(DB[1], f"ls {DATA}").split()), output


def restart_without_the_volume(lab, directory):
    """Neither Patroni nor the script may put anything into the empty directory."""

    def is_paused():
        with suppress(OSError):
            return lab.rest(DB[1]).get("pause")
        return False

    lab.sh(DB[1], f"umount {DATA} && chown 999:999 {DATA} && docker start patroni")
    lab.until(is_paused, 60, "Patroni has started, and is still paused")
    assert "is its volume mounted?" in prepare(directory, fails=True)
    assert lab.sh(DB[1], f"ls -A {DATA}") == ""
    lab.sh(DB[1], MOUNT)
