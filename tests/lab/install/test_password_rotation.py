"""A password rotation that is killed at an irreversible point is resumed, and locks nobody out."""

import psycopg
import pytest
from tests.lab.commands import assert_no_secrets, container_logs, credentials_file, passwords, run
from tests.lab.every_node import writing_directly
from tests.lab.faults import psql
from tests.lab.harness import PROXIES
from tests.lab.load import writing

pytestmark = pytest.mark.keeps_cluster

ROTATE = ("credentials", "rotate")
LOGINS = {
    "POSTGRES_APP_PASS": "user=kb_app dbname=keybuzz",
    "POSTGRES_SUPERPASS": "user=kb_admin dbname=postgres",
    "PGBOUNCER_AUTH_PASS": "user=pgbouncer_auth dbname=pgbouncer",
}


def test_killed_rotation_of_role_passwords_is_resumed(cluster):
    old = passwords(cluster)
    names = ("app", "superuser", "replication", "rewind", "pgbouncer", "rest")
    with writing(cluster) as load:
        cluster.interrupt("password-rotation.pgbouncer-role", *ROTATE, *names)
        load.keep_writing_for(0)  # the guard resumes the paused clients
        assert load.seen().errors == ()
        assert "resume-rotation" in run(cluster, "apply-all", code=2).err
        cluster.interrupt("password-rotation.userlist", "credentials", "resume-rotation")
        assert passwords(cluster) == old
        new = resume(cluster)
    assert [name for name in old if old[name] == new[name]] == ["RAFT_PASS"]

    for proxy in PROXIES:
        for name, login in LOGINS.items():
            target = f"host={cluster.addresses[proxy]} port=6432 {login}"
            psycopg.connect(target, password=new[name]).close()
            with pytest.raises(psycopg.OperationalError, match="authentication failed"):
                psycopg.connect(target, password=old[name])
    psql(cluster, cluster.leader(), "select pg_terminate_backend(pid, 5000) from pg_stat_replication")
    cluster.await_streaming(30)


@pytest.mark.layout("raft")
def test_killed_rotation_of_the_raft_password_never_allows_two_primaries(cluster):
    old = passwords(cluster)
    with writing_directly(cluster):
        cluster.interrupt("raft-password.await-primary", *ROTATE, "raft")
        new = resume(cluster)
    assert [name for name in old if old[name] != new[name]] == ["RAFT_PASS"]
    assert cluster.one(PROXIES[0], 6432, "select pg_current_xact_id()")
    run(cluster, "consensus", "status")


def resume(lab):
    """Finish the rotation, and return the passwords."""
    output = run(lab, "credentials", "resume-rotation", "-v").output
    assert_no_secrets(lab, {"output": output, "logs": container_logs(lab)})
    assert not credentials_file(lab).with_suffix(".env.new").exists()
    run(lab, "plan")
    return passwords(lab)
