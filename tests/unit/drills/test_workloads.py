"""The parts of `kbpg drill workloads`: routes, outcomes, pace, role changes and the client programs."""

import os
from dataclasses import replace
from unittest.mock import Mock

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict
from tests.fakes.small_cluster import CREDENTIALS, context

from kbpg.drills.workloads import dump
from kbpg.drills.workloads.catalogue import Job, select_jobs
from kbpg.drills.workloads.outcomes import Disconnected, Outcome, RecoveryConflict, WorkloadError, classify
from kbpg.drills.workloads.role_changes import describe_change
from kbpg.drills.workloads.routes import control_routes, proxy_routes
from kbpg.drills.workloads.runner import Repeater
from kbpg.engine.transport.controller import LocalHost
from kbpg.engine.transport.host import Output
from kbpg.inventory.client_timeouts import KEEPALIVE_OPTIONS
from kbpg.services.connection_strings import UriKind
from kbpg.services.patroni import NodeStatus

PRIMARY = NodeStatus("running", "primary", 3, "4.1.5", "7", False, False, False, (), started="noon")
REPLICA = replace(PRIMARY, role="replica")


def settings(routes):
    return {kind: conninfo_to_dict(route.conninfo.reveal()) for kind, route in routes.items()}


def test_routes_have_the_default_options_of_kbpg_uri():
    routes = settings(proxy_routes(context()))
    assert {kind: (each["port"], each["dbname"]) for kind, each in routes.items()} == {
        "pooled": ("6432,6432", "kbpg_drill"),
        "direct": ("5432,5432", "kbpg_drill"),
        "read-only": ("5433,5433", "kbpg_drill"),
        "read-only-pooled": ("6432,6432", f"{context().inventory.cluster.database}_ro"),
    }
    for each in routes.values():
        assert "tcp_user_timeout" not in each
        assert each["keepalives_idle"] == str(KEEPALIVE_OPTIONS["keepalives_idle"])


def test_the_control_changes_only_the_destination():
    cluster = context("ports: {postgresql: 5434}\n")
    proxied = settings(proxy_routes(cluster))
    primary = {"host": "192.0.2.1", "port": "5434"}
    replica = {"host": "192.0.2.2", "port": "5434"}
    assert settings(control_routes(cluster, "db-1")) == {
        "pooled": proxied["pooled"] | primary,
        "direct": proxied["direct"] | primary,
        "read-only": proxied["read-only"] | replica,
        "read-only-pooled": proxied["read-only-pooled"]
        | replica
        | {"dbname": cluster.inventory.cluster.database},
    }


class Terminated(psycopg.errors.AdminShutdown):
    diag = Mock(severity_nonlocalized="FATAL")


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (psycopg.OperationalError("SSL SYSCALL error: EOF detected"), Outcome.DISCONNECTION),
        (psycopg.errors.ProtocolViolation("server conn crashed?"), Outcome.DISCONNECTION),
        (Terminated(), Outcome.DISCONNECTION),
        (Disconnected(), Outcome.DISCONNECTION),
        (RecoveryConflict(), Outcome.RECOVERY_CONFLICT),
        (psycopg.errors.SerializationFailure(), Outcome.ERROR),
        (psycopg.errors.QueryCanceled(), Outcome.ERROR),
        (ConnectionError("could not connect"), Outcome.ERROR),
    ],
)
def test_errors_are_classified(error, outcome):
    assert classify(error) is outcome


def repeat(seconds, duration, errors):
    """Repeat a job with an interval of 100 s on a simulated clock; return its start times and its tally."""
    now = [0.0]
    starts = []

    def run(route):
        starts.append(now[0])
        now[0] += duration
        if errors:
            raise errors.pop(0)

    def wait(delay):
        now[0] += delay

    repeater = Repeater(Job("report", UriKind.READ_ONLY, run, 100), None, lambda: now[0], Mock())
    repeater._stopped.wait = wait
    repeater.repeat(seconds)
    return starts, repeater.tally


@pytest.mark.parametrize(
    ("seconds", "duration", "starts"), [(0, 1, [0]), (300, 1, [0, 100, 200]), (300, 160, [0, 160])]
)
def test_runs_are_paced_even_if_they_fail(seconds, duration, starts):
    assert repeat(seconds, duration, [WorkloadError()])[0] == starts


def test_only_a_recovery_conflict_is_no_problem():
    errors = [RecoveryConflict("conflict"), Disconnected("EOF"), Disconnected("EOF"), WorkloadError("wrong")]
    _, tally = repeat(500, 45, errors)
    assert (tally.completed, tally.recovery_conflicts, tally.disconnections, tally.errors) == (1, 1, 2, 1)
    assert (tally.longest, tally.messages[1].first) == (45, 145)
    assert tally.problems == [
        "report (read-only): disconnection (2 of 5 runs): EOF",
        "report (read-only): error (1 of 5 runs): wrong",
    ]


@pytest.mark.parametrize(
    ("before", "after", "change"),
    [
        (PRIMARY, PRIMARY, None),
        (REPLICA, replace(REPLICA, timeline=0), None),
        (REPLICA, PRIMARY, "was promoted"),
        (PRIMARY, REPLICA, "is no longer the primary"),
        (PRIMARY, replace(PRIMARY, timeline=4), "changed from timeline 3 to 4"),
        (REPLICA, replace(REPLICA, started="midnight"), "restarted PostgreSQL"),
    ],
)
def test_role_changes(before, after, change):
    assert describe_change(before, after) == change


def controller_with(on_path, in_image):
    def run(argv, **more):
        return Output(0, f"pg_dump (PostgreSQL) {in_image if argv[0] == 'docker' else on_path}.4\n")

    return Mock(run=run)


def test_the_client_programs_have_the_servers_major_version():
    assert dump.find_client_programs(controller_with(16, 16), 16, None).prefix == ()
    assert dump.find_client_programs(controller_with(17, 16), 16, None).prefix[0] == "docker"
    selection = select_jobs(context(), controller_with(12, 12))
    assert list(selection.skipped) == ["dump-restore"]
    assert "dump-restore" not in {job.name for job in selection.jobs}


@pytest.mark.external
@pytest.mark.parametrize(
    ("message", "outcome"),
    [("server closed the connection unexpectedly", Outcome.DISCONNECTION), ("disk full", Outcome.ERROR)],
)
def test_the_client_programs_get_the_password_only_in_the_environment(
    tmp_path, monkeypatch, message, outcome
):
    scripts = {
        "pg_dump": f'echo "$@" > {tmp_path}/arguments; printf %s "$PGPASSWORD" > {tmp_path}/password',
        "pg_restore": f"echo {message} >&2; exit 1",
    }
    for name, script in scripts.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")

    with pytest.raises(WorkloadError, match=message) as raised:
        dump._run_programs(
            proxy_routes(context())[UriKind.DIRECT],
            dump.ClientPrograms(LocalHost()),
            dump._DUMP_AND_RESTORE,
            "scratch",
        )

    assert classify(raised.value) is outcome
    password = CREDENTIALS.app_password.reveal()
    assert (tmp_path / "password").read_text() == password
    assert password not in (tmp_path / "arguments").read_text()
