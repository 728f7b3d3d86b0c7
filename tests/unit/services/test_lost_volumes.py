"""A volume that was replaced or never mounted. The queries and the printed commands run in a real shell."""

import os
import shlex
import shutil
import subprocess

import pytest
from tests.fakes.health_scenario import Scenario
from tests.fakes.small_cluster import context, hosts, looking

from kbpg.capabilities.backup.operations import restore_copy
from kbpg.common.errors import Refused
from kbpg.common.local import load_host_script
from kbpg.engine.facts import NotKnown
from kbpg.engine.transport.host import Output
from kbpg.services.data_directory import DataState, data_directory_fact
from kbpg.services.layout import host_paths
from kbpg.services.missing_data import (
    MissingData,
    data_in_use_fact,
    data_volumes_fact,
    link_target_fact,
    require_volumes_mounted,
)
from kbpg.services.volumes import (
    DataInUseFact,
    MissingLinkTargetFact,
    MissingVolumesFact,
    change_mount_point_command,
    create_link_target_command,
)
from kbpg.steps.resources.wal_position import read_hosts_without_data
from kbpg.steps.s01_prepare import host_requirements

CONTEXT = context()
PATHS = host_paths(CONTEXT)
DATA, VOLUMES = data_directory_fact(CONTEXT.inventory).key, data_volumes_fact(CONTEXT).key
TARGET = "/mnt/data/kbpg-data-1"
CAUSE = f"{PATHS.data_mount} is a link to {TARGET}, which is missing"
REPLACED = {DATA: DataState(PATHS.pgdata, present=False), link_target_fact(CONTEXT).key: TARGET}
UNMOUNTED = {VOLUMES: {f"{PATHS.pgdata}/pg_wal": "/mnt/data"}}


def runtime(first):
    """Return a cluster whose db-1 has these facts."""
    usual = {DATA: DataState(PATHS.pgdata, True, "16", "7"), VOLUMES: {}}
    return looking(hosts(), CONTEXT, lambda name: usual | (first if name == "db-1" else {}))


@pytest.fixture
def shell(tmp_path):
    """Return a function that runs a script. Its keyword arguments are stubs for programs."""

    def run(script, **stubs):
        (tmp_path / "bin").mkdir(exist_ok=True)
        for name, body in stubs.items():
            (tmp_path / "bin" / name).write_text(f"#!/bin/sh\n{body}\n")
            (tmp_path / "bin" / name).chmod(0o755)
        environment = {**os.environ, "PATH": f"{tmp_path}/bin:{os.environ['PATH']}"}
        ran = subprocess.run(
            ["sh", "-c", script], env=environment, capture_output=True, text=True, check=False
        )
        return Output(ran.returncode, ran.stdout, ran.stderr)

    return run


# --- An empty volume has replaced the one with the link's target ---


@pytest.mark.external
def test_only_a_dangling_link_of_a_stopped_node_has_lost_its_target(tmp_path, shell):
    link, target = tmp_path / "my data", tmp_path / "volume/kbpg-data-1"
    fact = MissingLinkTargetFact(str(link))

    def missing(docker="exit 1"):
        return fact.parse(shell(fact.script, docker=docker))

    assert missing() is None
    link.symlink_to(target)
    assert missing() == str(target)
    assert missing(docker="exit 0") is None  # PostgreSQL is running on data that a volume hides
    with pytest.raises(NotKnown, match="Docker is not responding"):
        missing(docker="exit 124")
    target.mkdir(parents=True)
    assert missing() is None


@pytest.mark.external
def test_the_target_is_created_only_on_a_mounted_volume(tmp_path, shell):
    target = tmp_path / "my volume/kbpg-data-1"
    target.parent.mkdir()
    command = create_link_target_command(str(target))
    docker = (
        "if [ $1 = ps ]; then printf '%s\\n' etcd patroni kbpg-former-patroni-1 pgbackrest; else echo $*; fi"
    )

    assert not shell(command, docker=docker, chown="").ok
    assert not target.exists()

    output = shell(command, mountpoint=f'[ "$1" = "{target.parent}" ]')
    assert output.stdout == "restart patroni pgbackrest\n"
    assert target.is_dir()


def test_diagnose_names_the_missing_target():
    scenario = Scenario()
    scenario.report("db-2", link_target_fact(scenario.context), TARGET)
    (finding,) = scenario.diagnose().findings_with_ids("volume-unmounted")
    assert (finding.host, finding.seen) == ("db-2", CAUSE)
    assert finding.remedy.split("`")[1] == create_link_target_command(TARGET)


def test_a_missing_target_is_missing_data_that_no_command_mounts():
    assert read_hosts_without_data(runtime(REPLACED)) == {"db-1": MissingData(CAUSE)}


def test_the_target_of_an_unmounted_volume_is_not_lost():
    assert read_hosts_without_data(runtime(REPLACED | UNMOUNTED))["db-1"].mount_command


def test_a_restore_is_refused_before_docker_meets_the_dangling_link():
    with pytest.raises(Refused, match="cannot restore") as refusal:
        restore_copy._await_primary(runtime(REPLACED), required=False)
    cause, command = refusal.value.detail
    assert CAUSE in cause
    assert shlex.split(command)[-1] == create_link_target_command(TARGET)


@pytest.mark.external
def test_destroy_passes_over_a_dangling_link(tmp_path, shell):
    (tmp_path / "data").symlink_to(tmp_path / "lost")
    removal = [
        "sh",
        "-c",
        load_host_script("remove-linked-data.sh"),
        "remove",
        f"{tmp_path}/data",
        str(tmp_path),
    ]
    assert shell(shlex.join(removal)).ok


def test_an_unmounted_volume_is_to_be_mounted_first():
    with pytest.raises(Refused, match="db-1 may have commits") as refusal:
        require_volumes_mounted(runtime(REPLACED | UNMOUNTED), ["db-1"], "rejoin", "commits")
    assert "install" not in str(refusal.value.detail)


# --- The node is running on the directory beneath a volume ---


@pytest.mark.external
def test_data_is_in_use_while_a_started_postgresql_runs_in_that_very_directory(tmp_path, shell):
    pgdata = tmp_path / "my data"
    (pgdata / "pg_wal").mkdir(parents=True)
    (tmp_path / "postgres").symlink_to(shutil.which("sh"))
    fact = DataInUseFact(str(pgdata))

    def is_in_use(status):
        (pgdata / "postmaster.pid").write_text(f"7\n{status}\n")
        return fact.parse(shell(fact.script))

    assert not is_in_use("ready   ")  # the file of a crashed server
    with subprocess.Popen([tmp_path / "postgres"], cwd=pgdata, stdin=subprocess.PIPE):
        assert is_in_use("ready   ")
        assert is_in_use("standby ")
        assert not is_in_use("starting")
        pgdata.rename(tmp_path / "unmounted")
        shutil.copytree(tmp_path / "unmounted", pgdata)
        assert not is_in_use("ready   ")


def test_the_volume_of_a_running_node_may_be_newer_but_is_not_to_be_mounted():
    running = runtime(UNMOUNTED | {data_in_use_fact(CONTEXT).key: True})
    assert read_hosts_without_data(running)["db-1"].mount_command is None
    with pytest.raises(Refused, match="db-1 may have commits"):
        require_volumes_mounted(running, ["db-1"], "rejoin", "commits")


@pytest.mark.parametrize("is_running", [True, False])
def test_diagnose_mounts_no_volume_over_a_running_node(is_running):
    scenario = Scenario()
    paths = host_requirements(scenario.context, scenario.context.inventory.host("db-2")).paths
    scenario.report("db-2", MissingVolumesFact(paths), dict.fromkeys(paths, "/opt"))
    scenario.report("db-2", data_in_use_fact(scenario.context), is_running)
    (finding,) = scenario.diagnose().findings_with_ids("volume-unmounted")
    assert ("mount /opt " in finding.remedy) is not is_running
    assert ("`kbpg move-data --to /mnt/kbpg-opt --host db-2`" in finding.remedy) is is_running


@pytest.mark.external
@pytest.mark.parametrize(
    ("point", "listed"),
    [("/srv/pg-1", "/srv/pg-1"), ("/srv/pg-1", "/srv/pg-1/"), ("/srv/a.b #'$(c)", r"/srv/a.b\040#'$(c)")],
)
def test_only_the_volumes_own_mount_point_is_changed(tmp_path, shell, point, listed):
    others = f"/dev/sdc {listed}2 ext4 defaults\n{listed} /elsewhere none bind\n"
    fstab, new_point = tmp_path / "fstab", tmp_path / "new"
    fstab.write_text(f"UUID=1\t{listed}\text4 nofail 0 2\n{others}")
    command = change_mount_point_command(point, str(new_point)).replace("/etc/fstab", str(fstab))
    assert shell(command, mount='[ -d "$1" ] && echo "$1"').stdout == f"{new_point}\n"
    assert fstab.read_text() == f"UUID=1\t{new_point} ext4 nofail 0 2\n{others}"
