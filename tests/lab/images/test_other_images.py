"""Other images: one with another C library, and the oldest Patroni, installed from a file."""

import shlex

import pytest
from tests.lab.backups import BackupCluster
from tests.lab.harness import DB

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.session import read_context
from kbpg.engine.options import Options
from kbpg.steps.images import patroni_image

LOCALE = "en_US.UTF-8"

PATCH_LIBC = r"""
import os, re
(path,) = {line.split()[-1] for line in open("/proc/self/maps") if "/libc.so" in line}
version = os.confstr("CS_GNU_LIBC_VERSION").split()[1].encode()
content = re.sub(rb"(?<=[\0 ])" + re.escape(version) + rb"\0", b"2.99\0", open(path, "rb").read())
open(path + ".new", "wb").write(content)
os.chmod(path + ".new", 0o755)
os.rename(path + ".new", path)
"""


def select_an_image_with_glibc_2_99(cluster):
    """kbpg finds it on the hosts as the previous image, and builds nothing."""
    cluster.set_images(pgvector="kbpg-lab-pgvector:never-built")
    image = patroni_image(read_context(Options(chosen=cluster.inventory, capabilities=CAPABILITIES))[0])
    cluster.everywhere(
        f"""set -e
        docker run --name patch --network none --user 0 {image.name} python -c {shlex.quote(PATCH_LIBC)}
        docker commit -c 'USER 999:999' -c 'LABEL kbpg.inputs={image.inputs}' patch {image.previous_tag}
        docker rm patch""",
        DB,
    )


@pytest.mark.layout("backup")
def test_changed_collations_stop_the_rollout(cluster):
    cluster = BackupCluster(cluster)
    cluster.sql(f"create database sorted template template0 locale '{LOCALE}'")
    for name in ("used", "unused"):
        cluster.sql(f"create collation public.{name} (locale = '{LOCALE}')")
    cluster.sql("create table public.names (name text collate public.used primary key)")
    select_an_image_with_glibc_2_99(cluster)
    started = cluster.started()

    refusal = cluster.fails("apply-all")

    assert "collation public.used in database keybuzz" in refusal
    assert "the default collation of database sorted" in refusal
    assert "→ 2.99" in refusal
    assert "unused" not in refusal
    assert cluster.started() == started
    cluster.sql("update pg_database set datcollversion = '2.0' where datname = 'sorted'")
    assert "database sorted" in cluster.findings()["collation-version"]["seen"]


@pytest.mark.layout("raft")
@pytest.mark.postgresql_16
def test_the_oldest_patroni_installs_offline_and_fails_over_without_patches(bare, tmp_path):
    """PostgreSQL 18 requires a newer Patroni."""
    bare = BackupCluster(bare)
    file = str(tmp_path / "images.tar")
    bare.set("versions", patroni="3.3.6")
    bare.set("build", patch_patroni=False)
    bare.edit(failover="fast")
    bare.json("images", "save", file)
    bare.json("images", "load", file)

    output = bare.apply().output

    assert "building" not in output
    assert "sending" not in output
    bare.await_streaming(60)
    assert "raft-unpatched" in bare.findings()
    table, primary = bare.create_table(1), bare.leader()
    assert bare.rest(primary)["patroni"]["version"] == "3.3.6"
    with bare.powered_off(primary):
        bare.await_primary(other_than=primary)
        assert bare.rows(table) == [1]
