"""A slow repository is waited for, and one that is down or frozen is reported."""

import pytest
from tests.fakes.agent_host import STANZA

from kbpg.on_host.backup import repository
from kbpg.on_host.backup.repository import LONG_IO_TIMEOUT, SHORT_IO_TIMEOUT, Repo, run_pgbackrest
from kbpg.on_host.protocol import AgentError

REPO = Repo(2, STANZA)
QUERIES = pytest.mark.parametrize(
    "query",
    [REPO.info, lambda: REPO.list_files("archive"), lambda: REPO.push_marker("heartbeat")],
    ids=["info", "listing", "marker"],
)


def fail_unless_patient(monkeypatch, message):
    """Return the list of the io-timeouts that were tried."""
    tried = []

    def run(argv, timeout):
        tried.extend(word for word in argv if word.startswith("--io-timeout"))
        if SHORT_IO_TIMEOUT in argv:
            raise AgentError(message)
        return b"{}"

    monkeypatch.setattr(repository, "run_pgbackrest", run)
    return tried


@QUERIES
@pytest.mark.parametrize("message", ["timeout after 2000ms waiting for read", "no response within 30 s"])
def test_a_slow_repository_gets_more_time_from_then_on(disk, monkeypatch, query, message):
    tried = fail_unless_patient(monkeypatch, message)
    query()
    query()
    assert tried == [SHORT_IO_TIMEOUT, LONG_IO_TIMEOUT, LONG_IO_TIMEOUT]


@QUERIES
@pytest.mark.parametrize("message", ["Connection refused", "timeout connecting to 's3.invalid:443'"])
def test_a_repository_that_is_down_gets_no_more_time(disk, monkeypatch, query, message):
    fail_unless_patient(monkeypatch, message)
    with pytest.raises(AgentError, match=message):
        query()


@pytest.mark.external
def test_a_command_outlives_its_timeout_while_it_receives_data():
    script = "for n in $(seq 15); do reply=$(sleep 0.2; echo $n); done; echo $reply"
    assert run_pgbackrest(["sh", "-c", script], timeout=2) == b"15\n"


@pytest.mark.external
def test_a_command_that_receives_nothing_is_killed():
    with pytest.raises(AgentError, match="no response within 1 s"):
        run_pgbackrest(["sleep", "3600"], timeout=1)
