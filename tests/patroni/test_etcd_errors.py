"""Only etcd's definite answer costs the primary its lock.

Patroni stops a primary at once if a renewal is `refused`. If etcd is `unreachable`, it first tries failsafe mode.
"""

import json
import subprocess
import sys
from dataclasses import asdict
from itertools import groupby
from pathlib import Path

import pytest
from tests.patroni.releases import RELEASES, Build
from tests.patroni.renewals import KEEPALIVE, LOGIN, MEMBER_LIST, RETRY_TIMEOUT, Case

from kbpg.inventory.consensus import ETCD_CLIENT
from kbpg.on_host.node.adapter import etcd_client

SERIES = [list(releases) for _, releases in groupby(RELEASES, key=lambda each: each.rpartition(".")[0])]
ENDS_OF_SERIES = sorted({releases[index] for releases in SERIES for index in (0, -1)})
GRPC_CODES = range(1, 17)
GRANT = "lease/grant"
TRANSACTION = "kv/txn"
LOCK_REQUESTS = [
    {"path": KEEPALIVE},
    {"path": LOGIN, "token_expired": True},
    {"path": KEEPALIVE, "token_expired": True, "lease_expired": True},
    {"path": GRANT, "lease_expired": True},
    {"path": TRANSACTION, "lease_expired": True},
    {"path": TRANSACTION, "operation": "acquire"},
]
ERRORS = [
    *({"code": code} for code in GRPC_CODES),
    {"code": 2, "message": "not a primary lessor"},
    {"code": 3, "message": "etcdserver: revision of auth store is old"},
    {"code": 3, "message": "etcdserver: authentication failed, invalid user ID or password"},
    {"status": 200},
    {"status": 200, "body": ""},
    {"status": 200, "body": "{}"},
    {"status": 200, "body": '{"result": {"hea'},
    {"status": 502, "body": "<html>Bad Gateway</html>"},
]
NO_SPACE = {"code": 8, "message": "etcdserver: mvcc: database space exceeded", "scope": "all"}
LAST_ROUND = 3
"""Seconds around the deadline within which Patroni gives up: it needs a second for each attempt, and sleeps."""


@pytest.fixture(scope="module", params=ENDS_OF_SERIES)
def build(request, tmp_path_factory):
    return Build(request.param, tmp_path_factory.mktemp("release"), *ETCD_CLIENT)


def run(build, cases, without=()):
    argv = [sys.executable, "-P", Path(__file__).with_name("renewals.py"), json.dumps(without)]
    environment = {**build.environment, "PYTHONPATH": f"{build.zip}:{build.packages}"}
    text = json.dumps([asdict(case) for case in cases])
    done = subprocess.run(argv, input=text, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return dict(zip(cases, json.loads(done.stdout), strict=True))


def outcomes(build, cases, without=()):
    return [result["outcome"] for result in run(build, cases, without).values()]


def every_error(requests, *scopes):
    return [
        Case(**request, **error, scope=scope) for request in requests for error in ERRORS for scope in scopes
    ]


def test_the_lock_is_kept_while_one_member_fails(build):
    for case, result in run(build, every_error(LOCK_REQUESTS, "once", "member")).items():
        assert result["errors"], case
        assert (result["outcome"], result["is_lock_confirmed"]) == ("succeeded", True), case
        assert result["grants"] == case.lease_expired, case
        assert result["seconds"] < RETRY_TIMEOUT, case


def test_etcd_is_unreachable_at_the_deadline_if_all_members_fail(build):
    for case, result in run(build, every_error(LOCK_REQUESTS, "all")).items():
        assert result["outcome"] == "unreachable", case
        assert abs(result["seconds"] - RETRY_TIMEOUT) < LAST_ROUND, (case, result)


def test_a_failed_member_list_does_not_affect_a_renewal(build):
    cases = every_error([{"path": MEMBER_LIST}], "once", "all")
    for case, result in run(build, cases).items():
        assert (result["outcome"], result["errors"] > 0) == ("succeeded", True), case


def test_the_keys_are_read_from_another_member(build):
    cases = every_error([{"path": "kv/range", "operation": "read"}], "member")
    assert set(outcomes(build, cases)) == {"succeeded"}


def test_a_definite_answer_is_not_retried(build):
    lease_not_found = {"code": 5, "message": "etcdserver: requested lease not found", "scope": "all"}
    cases = [
        Case(lease_expired=True, rival=True),
        Case(operation="acquire", rival=True),
        Case(KEEPALIVE, **lease_not_found),
        Case(TRANSACTION, lease_expired=True, **lease_not_found),
        Case(TRANSACTION, operation="write", **NO_SPACE),
    ]
    for case, result in run(build, cases).items():
        assert (result["outcome"], result["seconds"] < 1) == ("refused", True), case


def test_a_lock_that_another_node_has_taken_is_never_renewed(build):
    requests = [
        {"path": path, "lease_expired": True, "rival": True} for path in (KEEPALIVE, GRANT, TRANSACTION)
    ]
    assert set(outcomes(build, every_error(requests, "member"))) == {"refused"}


NEEDED_FOR = {
    "Etcd3Client._do_http_request": (Case(KEEPALIVE), "succeeded"),
    "Etcd3._do_refresh_lease": (Case(token_expired=True), "succeeded"),
    "Etcd3._run_and_handle_exceptions": (
        Case(MEMBER_LIST, scope="all", member_list_failed=True),
        "unreachable",
    ),
}


def test_each_hook_has_a_case():
    before_5 = {"Etcd3._do_refresh_lease"}
    assert NEEDED_FOR.keys() - before_5 == {hook.name for hook in etcd_client.load_hooks()}


def test_the_oldest_release_needs_each_hook(tmp_path):
    build = Build(RELEASES[0], tmp_path, *ETCD_CLIENT)
    for hook, (case, expected) in NEEDED_FOR.items():
        assert outcomes(build, [case]) == [expected]
        assert outcomes(build, [case], without=[hook]) != [expected]


def test_without_the_hooks_an_error_costs_the_lock_and_bypasses_failsafe_mode(build):
    cases = [Case(KEEPALIVE), Case(KEEPALIVE, scope="all"), Case(GRANT, lease_expired=True, **NO_SPACE)]
    assert outcomes(build, cases, without=list(NEEDED_FOR)) == ["refused"] * 3
    assert outcomes(build, cases) == ["succeeded", "unreachable", "unreachable"]
