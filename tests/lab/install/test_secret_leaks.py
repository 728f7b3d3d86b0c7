"""With the default settings, passwords reach neither git, the containers' logs nor pg_stat_statements."""

import shutil
import subprocess

from tests.lab.commands import container_logs, run
from tests.lab.faults import psql
from tests.lab.harness import ENVIRONMENT, KBPG

PASSWORD = "typed_into_psql"
STATEMENTS = {
    f"create role leaky password '{PASSWORD}'": 0,
    f"alter role leaky password\n'{PASSWORD}'": 0,
    f"create role leaky login password '{PASSWORD}'": 1,
    f"alter role leaky password {PASSWORD}": 1,
    f"create user mapping for leaky server missing options (password '{PASSWORD}')": 1,
    f"alter subscription missing connection 'password={PASSWORD}'": 1,
}
"""With the exit code of `kbpg psql`."""


def test_git_adds_no_secret(cluster, tmp_path):
    """The copy has no `.gitignore`, like a directory of an earlier version."""
    copy = tmp_path / "copy"
    shutil.copytree(cluster.directory, copy, ignore=shutil.ignore_patterns(".gitignore", "wheels"))
    step = [*KBPG, "-i", str(copy / cluster.inventory.name), "step", "00"]
    subprocess.run(step, env=ENVIRONMENT, check=True, timeout=300)

    subprocess.run(["git", "init", "--quiet"], cwd=copy, check=True)
    added = subprocess.check_output(["git", "add", "--dry-run", "."], cwd=copy, text=True)
    assert (copy / "credentials/pki/ca.key").exists()
    assert "add 'inventory.yaml'" in added
    assert "add 'credentials/" not in added
    assert "add '.kbpg/" not in added


def test_a_typed_password_is_not_recorded_but_the_ddl_of_tables_is(cluster):
    for statement, code in STATEMENTS.items():
        run(cluster, "psql", "-c", statement, "--", "-At", code=code)
    run(cluster, "psql", "-c", "create table mistake ()", "-c", "drop table mistake", "-c", "drop role leaky")

    assert "drop table mistake" in run(cluster, "logs", "postgresql", "--since", "5m").out
    logs = container_logs(cluster)
    recorded = psql(cluster, cluster.leader(), "select query from pg_stat_statements")
    assert recorded
    assert [line for line in (logs + recorded).splitlines() if PASSWORD in line] == []
    assert "create role leaky password '***'" in logs
