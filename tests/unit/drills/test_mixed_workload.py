"""The mixed workload's verdicts, its measure of waits, and its slow pg_dump."""

import os

import pytest
from tests.fakes.small_cluster import context

from kbpg.drills.workload import Attempt, AttemptOutcome
from kbpg.drills.workloads.dump import ClientPrograms, dump_slowly
from kbpg.drills.workloads.impact import ClientError, ClientKind, Impact, Observation, longest_wait
from kbpg.drills.workloads.outcomes import Disconnected, WorkloadError
from kbpg.drills.workloads.routes import proxy_routes
from kbpg.engine.transport.controller import LocalHost
from kbpg.services.connection_strings import UriKind

ERRORS = [
    ClientError(ClientKind.WORKER, "a", True, "cut"),
    ClientError(ClientKind.REQUEST, "b", False, "login"),
    ClientError(ClientKind.REPORT, "a", True, "cut"),
    ClientError(ClientKind.DUMP, "a", False, "login"),
]


@pytest.mark.parametrize(
    ("impact", "reconnecting", "unannounced"),
    [
        (Impact.NONE, [], "worker request report dump"),
        (Impact.NONE, ["a"], "request report dump"),
        (Impact.PASSWORD, [], "worker request report"),
        (Impact.SESSIONS, [], "worker request"),
        (Impact.SESSIONS, ["b"], "worker"),
        (Impact.RECONNECT, [], ""),
        (Impact.OUTAGE, [], ""),
    ],
)
def test_only_announced_errors_are_accepted(impact, reconnecting, unannounced):
    errors = Observation(ERRORS, 0, 0).unannounced_errors(impact, reconnecting)
    assert [text.split()[0] for text in errors] == unannounced.split()


def test_a_failed_login_is_not_a_cut():
    assert Observation(ERRORS, 0, 0).cuts == {"worker": 1, "report": 1}


def test_a_wait_includes_reconnects_but_no_sleep():
    first = Attempt(1, 1, 2, 0, 13, AttemptOutcome.ACKNOWLEDGED, held=12)
    later = [
        Attempt(1, 3, 2, 14, 24, AttemptOutcome.REFUSED, held=10),
        Attempt(1, 0, 0, 24, 26, AttemptOutcome.NO_CONNECTION),
        Attempt(1, 5, 2, 27, 32, AttemptOutcome.ACKNOWLEDGED, held=4),
    ]
    assert longest_wait([first], since=0, pause=1) == 1
    assert longest_wait([first, *later], since=0, pause=1) == 4


@pytest.fixture
def run_dump(tmp_path, monkeypatch):
    def run(script):
        program = tmp_path / "pg_dump"
        program.write_text(f"#!/bin/sh\n{script}\n")
        program.chmod(0o755)
        dump_slowly(proxy_routes(context())[UriKind.DIRECT], ClientPrograms(LocalHost()), ["t"], 0)

    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    return run


@pytest.mark.external
def test_the_dump_gets_its_password_from_the_environment(run_dump, tmp_path):
    run_dump(
        f'echo "$*" > {tmp_path}/words; echo "$PGPASSWORD" > {tmp_path}/password; echo database dump complete'
    )
    password = context().credentials.app_password.reveal()
    words = (tmp_path / "words").read_text()
    assert (tmp_path / "password").read_text() == f"{password}\n"
    assert password not in words
    assert words.endswith("--table=public.t\n")


@pytest.mark.external
@pytest.mark.parametrize(
    ("message", "error"),
    [
        ("server closed the connection unexpectedly", Disconnected),
        (
            "connection to server at a, port 5432 failed: FATAL: password authentication failed",
            ConnectionError,
        ),
        ("permission denied", WorkloadError),
    ],
)
def test_an_incomplete_dump_is_an_error(run_dump, message, error):
    with pytest.raises(error, match=message) as raised:
        run_dump(f"echo COPY; echo '{message}' >&2; exit 1")
    assert raised.type is error
