"""The client and the dispatcher, connected to each other within one process."""

import io
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass
from unittest.mock import Mock, patch

import pytest

from kbpg.common.errors import CommandFailed, HostError
from kbpg.engine.transport.host import Output
from kbpg.on_host.codec import FormatError, from_json
from kbpg.on_host.protocol import (
    STATUS,
    AgentError,
    Request,
    await_signal,
    by_command,
    dispatch,
    report_progress,
)
from kbpg.services.agent_client import AgentClient, AgentFailed


@dataclass(frozen=True)
class Counted:
    rows: int
    warning: str | None = None


@dataclass(frozen=True)
class Count(Request[Counted]):
    command = "count"
    arguments = ("table", "exact")
    timeout = 1.0

    table: str
    exact: bool = False


class InProcessHost:
    name = "db-1"

    def __init__(self, function):
        self._handlers = by_command(Count.handled_by(function))

    def run(self, argv, stdin=b"", **_):
        with (
            patch.multiple("sys", argv=argv, stdin=io.BytesIO(stdin)),
            redirect_stdout(io.StringIO()) as stdout,
            redirect_stderr(io.StringIO()) as stderr,
        ):
            return Output(dispatch(self._handlers), stdout.getvalue(), stderr.getvalue())

    def stream(self, argv, **_):
        output = self.run(argv)
        for self.sent, character in enumerate(output.stdout):
            yield character.encode()
        if not output.ok:
            raise CommandFailed(self.name, "agent", output.status, output.stderr)

    def start_background(self, argv, marker, **_):
        answer, _, rest = self.run(argv, b"\n").stdout.partition(marker)[2].partition("\n")
        return Mock(answer=answer, release=lambda: rest)


def client_for(function):
    return AgentClient("test agent", InProcessHost(function), ["agent"])


def call_prepared(client, request):
    process = client.prepare(request, shown="count", timeout=1)
    return client.read_reply(request, Output(0, process.release()))


EVERY_WAY = pytest.mark.parametrize(
    "call",
    [AgentClient.call, lambda client, request: client.call_with_progress(request, print), call_prepared],
    ids=["plain", "progress", "prepared"],
)


@EVERY_WAY
def test_the_request_and_the_reply_keep_their_types(call):
    def count(request):
        assert request == Count("7", exact=True)
        assert call is not call_prepared or await_signal()
        return Counted(3)

    assert call(client_for(count), Count("7", exact=True)) == Counted(3)


@EVERY_WAY
@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (AgentError("they differ", ["a", "b"], "resync"), ("they differ", ("a", "b"), "resync")),
        (FileNotFoundError(2, "No such file", "/a"), ('could not access "/a": No such file', (), None)),
        (KeyError("a"), ("KeyError: 'a'", (), None)),
    ],
)
def test_a_failure_keeps_its_detail_and_hint(call, error, expected):
    with pytest.raises(AgentFailed) as caught:
        call(client_for(Mock(side_effect=error)), Count("t"))
    assert (caught.value.reason, caught.value.detail, caught.value.hint) == expected


def test_progress_is_reported_before_the_reply_is_complete():
    message = f"table é\n{STATUS}"
    reported = {}
    client = client_for(lambda _: report_progress(message) or Counted(7))
    reply = client.call_with_progress(Count("t"), lambda text: reported.setdefault(text, client.host.sent))
    assert reply == Counted(7)
    assert reported[message] < client.host.sent


@pytest.mark.parametrize("output", [Output(0, ""), Output(137, ""), Output(0, '{"rows": 1')])
def test_an_agent_without_a_reply_may_still_be_working(output):
    with pytest.raises(HostError, match="the test agent was interrupted") as caught:
        client_for(None).read_reply(Count("t"), output)
    assert not isinstance(caught.value, AgentFailed)


def test_other_output_and_unknown_fields_are_ignored():
    output = Output(0, 'a warning\n{"rows": 1, "newer": true}\nanother warning\n')
    assert client_for(None).read_reply(Count("t"), output) == Counted(1)


@pytest.mark.parametrize("value", [None, {}, ["hunter2"], {"rows": "hunter2"}])
def test_a_value_of_another_type_is_refused_without_repeating_it(value):
    with pytest.raises(FormatError) as caught:
        from_json(Counted, value)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("words", "status"), [([], 2), (["sum"], 2), (["count"], 1), (["count", "t", "--all"], 1)]
)
def test_a_wrong_command_line_runs_nothing(words, status):
    count = Mock()
    assert InProcessHost(count).run(["agent", *words]).status == status
    count.assert_not_called()
