"""Password rotation under load: no errors and no lockout, even if kbpg is killed.

Only the Raft password needs a rolling restart of the db hosts, including the primary; `-k raft` selects those tests.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from pathlib import Path

import psycopg
import pytest
from tests.lab.conftest import DB, PROXIES, Lab, killed_on_exit
from tests.lab.faults import psql
from tests.lab.load import Load

pytestmark = [pytest.mark.lab, pytest.mark.faults]

NAMES = {
    "app": "POSTGRES_APP_PASS",
    "superuser": "POSTGRES_SUPERPASS",
    "replication": "POSTGRES_REPLICATION_PASS",
    "rewind": "POSTGRES_REWIND_PASS",
    "pgbouncer": "PGBOUNCER_AUTH_PASS",
    "rest": "PATRONI_REST_PASS",
    "raft": "RAFT_PASS",
}
USERS = {"app": "kb_app", "superuser": "kb_admin", "pgbouncer": "pgbouncer_auth"}
"""The roles that can log in from outside the db hosts."""
MOMENTS = (0.3, 1.0, 1.5, 2.0, 2.5, 3.0, 3.5, 4.0, 5.0, 6.0, 8.0, 10.0)
"""Seconds after which kbpg is killed: before, during and after each phase of rotating all passwords but Raft's."""
RAFT_MOMENTS = (1.0, 3.0, 6.0, 9.0, 12.0, 13.0, 14.0, 15.0, 16.0, 17.0, 18.0, 20.0, 24.0, 28.0, 35.0)
"""The same for Raft's password: during the restart of a replica, the primary (with clients paused), and the other
replica.
"""
TOGETHER = tuple(word for word in NAMES if word != "raft")


def path(lab: Lab) -> Path:
    return lab.directory / "credentials" / "postgres.env"


def passwords(lab: Lab) -> dict[str, str]:
    """Return the generated passwords, which need no unquoting."""
    pairs = (line.split("=", 1) for line in path(lab).read_text().splitlines() if "PASS=" in line)
    return {name: value.strip("'") for name, value in pairs}


def lets_in(lab: Lab, host: str, user: str, password: str, port: int = 6432) -> bool:
    try:
        psycopg.connect(
            host=lab.addresses[host],
            port=port,
            user=user,
            password=password,
            dbname="pgbouncer"
            if user == "pgbouncer_auth"
            else "postgres"
            if user == "kb_admin"
            else "keybuzz",
            connect_timeout=5,
        ).close()
    except psycopg.OperationalError as error:
        if "authentication failed" not in str(error):
            raise
        return False
    return True


def assert_rotated(lab: Lab, before: dict[str, str], words: tuple[str, ...]) -> None:
    """Assert that the passwords for `words` are new and work, the old ones are rejected, and nothing is pending."""
    after = passwords(lab)
    assert {name for name in after if after[name] != before[name]} == {NAMES[word] for word in words}
    assert not path(lab).with_name("postgres.env.new").exists()
    for word in (word for word in words if word in USERS):
        for proxy in PROXIES:
            assert lets_in(lab, proxy, USERS[word], after[NAMES[word]]), (word, proxy)
            assert not lets_in(lab, proxy, USERS[word], before[NAMES[word]]), (word, proxy)
    plan = lab.kbpg("plan")
    assert plan.code == 0, plan.output


def reconnect_replicas(lab: Lab) -> None:
    """Terminate the replicas' connections, so that they reconnect with the password that Patroni wrote."""
    psql(lab, lab.leader(), "select pg_terminate_backend(pid) from pg_stat_replication")
    lab.await_streaming(20)


def resume(lab: Lab) -> None:
    """Resume a rotation as kbpg advises, once the killed run's remote command has exited."""

    def done() -> bool:
        ran = lab.kbpg("credentials", "rotate", "--resume")
        still_running = "is still running, although that kbpg process has exited"
        assert ran.code == 0 or still_running in ran.err, ran.output
        return ran.code == 0

    lab.until(done, 90, "the end of a command of the killed kbpg")


@pytest.mark.parametrize("word", NAMES)
def test_each_password_is_rotated_under_load_without_errors(converged: Lab, load: Load, word: str) -> None:
    before = passwords(converged)
    load.reset()
    ran = converged.kbpg("credentials", "rotate", word)
    assert ran.code == 0, ran.output
    assert not [each for each in passwords(converged).values() if each in ran.output]
    load.keep_writing_for(3)
    seen = load.seen()
    print(f"{word}: {seen}, {ran.seconds:.1f} s")
    assert seen.errors == (), seen
    assert_rotated(converged, before, (word,))
    reconnect_replicas(converged)


def test_raft_password_rotation_pauses_clients_once_and_loses_nothing(converged: Lab, load: Load) -> None:
    """`kbpg credentials rotate` itself reports how long clients waited and how long failover was suspended."""
    before, timeline = passwords(converged), converged.rest(converged.leader())["timeline"]
    load.keep_writing_for(3)
    load.reset()
    ran = converged.kbpg("credentials", "rotate", "raft")
    assert ran.code == 0, ran.output
    load.keep_writing_for(3)
    seen = load.seen()
    print(f"raft: {seen}, {ran.seconds:.1f} s")
    print("\n".join(line for line in ran.output.splitlines() if "waited" in line or "failover" in line))
    assert seen.errors == (), seen
    assert load.stop().lost == 0
    assert "clients waited" in ran.out
    assert "automatic failover was off for" in ran.out
    assert "automatic failover is unavailable for a minute or two" in ran.err
    assert_rotated(converged, before, ("raft",))
    assert {converged.rest(host)["state"] for host in DB} <= {"running", "streaming"}
    assert converged.rest(converged.leader())["timeline"] <= timeline + 1
    assert converged.kbpg("raft", "status").code == 0
    converged.await_streaming(30)


def test_new_logins_succeed_while_the_pgbouncer_password_is_rotated(converged: Lab) -> None:
    """The clients connect for each query, so PgBouncer runs its auth_query each time."""
    with killed_on_exit(converged.start("credentials", "rotate", "pgbouncer")) as process:
        logins = 0
        while process.poll() is None:
            for proxy in PROXIES:
                assert converged.one(proxy, 6432, "select 1") == 1
                logins += 1
        out, err = process.communicate()
    assert process.returncode == 0, out + err
    assert logins > 20


def test_existing_sessions_get_new_server_connections_after_a_rotation(converged: Lab) -> None:
    """PgBouncer opens them with the SCRAM keys of the latest login, and kbpg's verification counts as one."""
    with converged.connect("haproxy-01", 6432) as session:
        assert converged.kbpg("credentials", "rotate", "app").code == 0
        psql(
            converged,
            converged.leader(),
            "select pg_terminate_backend(pid) from pg_stat_activity where usename='kb_app'",
        )
        converged.until(lambda: _answers(session), 10, "an answer on a new server connection")


def _answers(session: psycopg.Connection) -> bool:
    try:
        return session.execute("select 1").fetchone() == (1,)
    except psycopg.OperationalError:
        assert not session.closed
        return False


@pytest.mark.parametrize(
    ("words", "moment"),
    [*((TOGETHER, moment) for moment in MOMENTS), *((("raft",), moment) for moment in RAFT_MOMENTS)],
    ids=lambda value: str(value) if isinstance(value, float) else ("raft" if len(value) == 1 else "others"),
)
def test_rotation_killed_at_any_point_can_be_resumed(
    converged: Lab, words: tuple[str, ...], moment: float
) -> None:
    before, old = passwords(converged), path(converged).read_bytes()
    with killed_on_exit(converged.start("credentials", "rotate", *words)) as process:
        time.sleep(moment)  # the timing is the test's parameter
        ended = process.poll() is not None
        if not ended:
            os.kill(process.pid, signal.SIGKILL)
    new = path(converged).with_name("postgres.env.new")
    if new.exists():
        assert path(converged).read_bytes() == old
        refused = converged.kbpg("apply-all")
        assert refused.code == 2
        assert "kbpg credentials rotate --resume" in refused.err
        looked = converged.kbpg("status")
        assert looked.code == 0 or words == ("raft",), (
            looked.output
        )  # members with different passwords: Raft is split
        assert "a password rotation was interrupted" in looked.err
        resume(converged)
    rotated = path(converged).read_bytes() != old
    assert rotated or not ended
    assert_rotated(converged, before, words if rotated else ())
    reconnect_replicas(converged)
    assert converged.one("haproxy-01", 6432, "select 1") == 1
    assert converged.kbpg("diagnose").code in (0, 3)


def test_apply_all_restores_the_old_passwords_after_an_abandoned_rotation(converged: Lab) -> None:
    """Without the new credentials file, apply-all restores the old passwords, including the REST API's."""
    before = passwords(converged)
    with killed_on_exit(converged.start("credentials", "rotate", *TOGETHER)) as process:
        new = path(converged).with_name("postgres.env.new")
        converged.until(new.exists, 30, "the new file")
        time.sleep(1.5)  # some are already in effect
        assert process.poll() is None
        os.kill(process.pid, signal.SIGKILL)
    new.unlink()
    converged.apply()
    assert_rotated(converged, before, ())
    for user, name in (("kb_app", "POSTGRES_APP_PASS"), ("pgbouncer_auth", "PGBOUNCER_AUTH_PASS")):
        assert lets_in(converged, "haproxy-01", user, before[name])
    reconnect_replicas(converged)


def test_no_password_is_in_a_process_or_a_log(converged: Lab) -> None:
    ran = converged.kbpg("credentials", "rotate", "all", "-v")
    assert ran.code == 0, ran.output
    journal = "".join(p.read_text() for p in (converged.directory / ".kbpg" / "journal").glob("*.jsonl"))
    logs = "".join(converged.everywhere("for c in $(docker ps -q); do docker logs $c 2>&1; done").values())
    for name, password in passwords(converged).items():
        for where, text in (("output", ran.output), ("journal", journal), ("log", logs)):
            assert password not in text, f"{name} seen in {where}"
    shown = subprocess.run(
        ["ls", "-A", str(path(converged).parent)], capture_output=True, text=True, check=True
    )
    assert shown.stdout.split() == ["pki", "postgres.env"]
    assert {converged.rest(host)["state"] for host in DB} == {"running"}
