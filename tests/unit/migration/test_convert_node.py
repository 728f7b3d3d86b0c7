"""convert-node.sh with the real agent. `docker` and PostgreSQL's programs are fakes."""

import os
import shlex
import subprocess
import sys

import pytest

from kbpg.capabilities.migration.operations.nodes import _CONVERT, STAGED
from kbpg.on_host.migration.messages import ConversionSettings, Convert

pytestmark = pytest.mark.external

AGENT = """
import sys
from kbpg.on_host.migration import commands, pg_upgrade

def promote_replica(self):
    return (pg_upgrade.DATA / "patroni.dynamic.json").read_text()

pg_upgrade.Conversion.promote_replica = promote_replica
pg_upgrade.Conversion.upgrade = lambda self: (pg_upgrade.DATA.parent / "upgraded").touch()
pg_upgrade.Conversion._copy_configuration = lambda self: None
sys.exit(commands.main())
"""
SLOW_STOP = 'sleep 0.5; printf paused >"$PGDATA/patroni.dynamic.json"; echo patroni'
AFTER_PG_UPGRADE = "timeout 30 sh -c 'until [ -e upgraded ]; do sleep 0.05; done' || exit"


def convert(directory, stop, *, replica):
    """Run the script with `stop` as the body of `docker stop`, and return its output."""
    for name, config in (("pgdata", "old"), ("pgdata.upgrading", "new")):
        (directory / name / "global").mkdir(parents=True)
        (directory / name / "patroni.dynamic.json").write_text(config)
    files = [directory / "patroni.yml", directory / "cluster.json"]
    for file in files:
        file.with_name(file.name + STAGED).touch()
    docker = directory / "docker"
    docker.write_text(f'#!/bin/sh\necho "$1" >>calls\n[ "$1" = stop ] || exit 0\n{stop}\n')
    docker.chmod(0o755)
    request = Convert(ConversionSettings(16, 18, "kb_admin", {}), replica)
    agent = shlex.join([sys.executable, "-c", AGENT, *request.argv()])
    return subprocess.run(
        ["sh", "-c", _CONVERT, "convert", directory / "pgdata", STAGED, *files, agent, "docker", "run"],
        cwd=directory,
        env={**os.environ, "PATH": f"{directory}:{os.environ['PATH']}", "PGDATA": f"{directory}/pgdata"},
        capture_output=True,
        text=True,
        check=True,
    ).stdout


def test_patronis_last_write_does_not_reach_the_primarys_new_directory(tmp_path):
    convert(tmp_path, f"{AFTER_PG_UPGRADE}; {SLOW_STOP}", replica=False)
    assert (tmp_path / "pgdata/patroni.dynamic.json").read_text() == "new"
    assert "run" in (tmp_path / "calls").read_text().split()


def test_replica_is_promoted_only_after_patroni_has_exited(tmp_path):
    assert "paused" in convert(tmp_path, SLOW_STOP, replica=True)
    assert (tmp_path / "pgdata/patroni.dynamic.json").read_text() == "new"


@pytest.mark.parametrize("replica", [False, True])
def test_old_directory_stays_if_patroni_cannot_be_stopped(tmp_path, replica):
    assert "could not stop Patroni" in convert(tmp_path, "exit 1", replica=replica)
    assert (tmp_path / "pgdata/patroni.dynamic.json").read_text() == "old"
    assert (tmp_path / "calls").read_text().split() == ["exec", "stop", "start"]
