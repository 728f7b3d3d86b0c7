"""The superuser's password, pg_rewind's privileges, and the check for a paused Patroni."""

import pytest
from tests.fakes.small_cluster import CREDENTIALS, context, knowing

from kbpg.credentials import scram
from kbpg.engine.compare import compare
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import CLUSTER, Placed
from kbpg.engine.transport.sql import NO_LOGGING_SETTINGS
from kbpg.services.patroni import NodeFact, NodeStatus
from kbpg.steps.resources.patroni import NotPaused
from kbpg.steps.resources.roles import REWIND_FUNCTIONS, RewindPrivileges, SuperuserAccess

CONTEXT = context("ports: {postgresql: 5440}\n")
NODE = NodeFact(8008)
LEADS = NodeStatus("running", "primary", 1, "4.1.5", "77", False, False, False, ())
REFUSAL = NotKnown('port 5432: password authentication failed for user "kb_admin"')


def seen(resource: SuperuserAccess | RewindPrivileges, answer: object) -> object:
    (fact,) = resource.facts
    return compare(Placed(CLUSTER, resource), knowing({"db-1": {NODE.key: LEADS, fact.key: answer}}, CLUSTER))


@pytest.mark.parametrize(
    ("answer", "lines"),
    [
        ({}, ()),
        (REFUSAL, ("password: refused → accepted",)),
        (NotKnown("port 5432: no answer"), ("not known yet: port 5432: no answer",)),
    ],
)
def test_refused_superuser_login_is_drift_and_no_response_is_unknown(
    answer: object, lines: tuple[str, ...]
) -> None:
    assert seen(SuperuserAccess(CONTEXT), answer).lines == lines  # type: ignore[attr-defined]


def test_verifier_is_passed_on_stdin_and_matches() -> None:
    ran: list[tuple[list[str], bytes]] = []

    class Host:
        def run(self, argv: list[str], *, stdin: bytes) -> None:
            ran.append((argv, stdin))

    class Runtime:
        context = CONTEXT
        facts = knowing({"db-1": {NODE.key: LEADS}}, CLUSTER)
        hosts = {"db-1": Host()}  # noqa: RUF012 (a stand-in for one call)

    SuperuserAccess(CONTEXT).fix(Runtime(), None)  # type: ignore[arg-type]
    ((argv, stdin),) = ran
    assert argv[argv.index("-p") + 1] == "5440"
    *before, writable, statement = stdin.decode().splitlines()
    assert writable == "SET default_transaction_read_only = 'off';"
    assert before == [f"SET {name} = '{value}';" for name, value in NO_LOGGING_SETTINGS.items()]
    assert statement.startswith('ALTER ROLE "kb_admin" WITH LOGIN PASSWORD ')
    assert statement.endswith(" VALID UNTIL 'infinity';")  # an expired role is rejected with the same message
    verifier = statement.rpartition("PASSWORD '")[2].partition("'")[0]
    assert scram.verifier_matches(verifier, CREDENTIALS.superuser_password)
    assert not [word for word in argv if "SCRAM" in word or CREDENTIALS.superuser_password.reveal() in word]


def test_missing_rewind_privilege_is_detected() -> None:
    everything = (tuple(True for _ in REWIND_FUNCTIONS),)
    assert seen(RewindPrivileges(CONTEXT, "rewind_user"), everything).change is None  # type: ignore[attr-defined]
    one_less = ((True, True, None, True),)
    found = seen(RewindPrivileges(CONTEXT, "rewind_user"), one_less)
    assert found.lines == ("pg_rewind functions granted: 3 → 4",)  # type: ignore[attr-defined]


def test_a_paused_patroni_stops_the_step_before_it_begins() -> None:
    paused = NodeStatus("running", "primary", 1, "4.1.5", "77", False, True, False, ())
    resource = Placed("db-1", NotPaused(CONTEXT))
    assert compare(resource, knowing({"db-1": {NODE.key: paused}}, "db-1")).change is not None
    assert compare(resource, knowing({"db-1": {NODE.key: LEADS}}, "db-1")).change is None
    assert compare(resource, knowing({}, "db-1")).change is None
