"""Recovery of a lost credentials file."""

import pytest
from tests.lab.commands import credentials_file, passwords, run_with_input
from tests.lab.harness import DB


@pytest.mark.keeps_cluster
def test_lost_credentials_are_recovered_and_never_regenerated(cluster):
    path, before = credentials_file(cluster), passwords(cluster)
    path.unlink()
    assert "credentials recover" in cluster.kbpg("apply-all", "--yes").output
    recover = ("credentials", "recover", "--ask-app-password")
    assert "wrong password for kb_app" in run_with_input(cluster, "another-password\n", *recover).stderr
    assert not path.exists()

    done = run_with_input(cluster, before["POSTGRES_APP_PASS"] + "\n", *recover, "-v")
    assert done.returncode == 0, done.stderr
    assert passwords(cluster) == before
    assert path.stat().st_mode & 0o777 == 0o600
    assert f"{DB[0]} $ " in done.stderr
    assert not any(each in done.stdout + done.stderr for each in before.values())
