"""Call an agent on a host. `kbpg.on_host.protocol` describes what is exchanged."""

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from kbpg.common.errors import CommandFailed, HostError
from kbpg.engine.transport.host import BackgroundProcess, Output, Writer
from kbpg.on_host.codec import FormatError, from_json
from kbpg.on_host.protocol import PROGRESS, READY, STATUS, Failure, Reply, Request


class AgentFailed(HostError):
    """The agent reported an error; the connection to the host is intact."""


@dataclass(frozen=True)
class AgentClient:
    """The agent that `program` starts on `host`. Calls raise `AgentFailed`, or `HostError` without a valid reply."""

    name: str
    host: Writer
    program: Sequence[str]

    def command_line(self, request: Request[Reply]) -> list[str]:
        return [*self.program, *request.argv()]

    def call(self, request: Request[Reply]) -> Reply:
        argv = self.command_line(request)
        output = self.host.run(argv, stdin=request.stdin(), timeout=request.timeout, check=False)
        return self.read_reply(request, output)

    def call_with_progress(self, request: Request[Reply], report: Callable[[str], None]) -> Reply:
        """All fields of the request must be `arguments`."""
        printed = ""
        incomplete = ""
        try:
            for chunk in self.host.stream(self.command_line(request), timeout=request.timeout):
                *lines, incomplete = (incomplete + chunk.decode(errors="replace")).split("\n")
                for line in lines:
                    if line.startswith(PROGRESS):
                        report(json.loads(line.removeprefix(PROGRESS)))
                    else:
                        printed += f"{line}\n"
        except CommandFailed as error:
            return self.read_reply(request, Output(error.status, printed, error.output))
        return self.read_reply(request, Output(0, printed))

    def prepare(self, request: Request[Reply], *, shown: str, timeout: float) -> BackgroundProcess:
        """Start a call, and wait until it reaches `await_signal`. All fields of the request must be `arguments`."""
        process = self.host.start_background(
            self.command_line(request), shown=shown, marker=STATUS, timeout=timeout, guarded=True
        )
        if process.answer.strip() != READY:
            process.release()
            raise self.failure_error(_parse_failure(process.answer))
        return process

    def read_reply(self, request: Request[Reply], output: Output) -> Reply:
        """Return the reply in a call's output. A script that makes the call may add lines, and hide its status."""
        for line in reversed(output.stdout.splitlines()):
            if line.startswith(STATUS):
                raise self.failure_error(_parse_failure(line.removeprefix(STATUS)))
            try:
                value = json.loads(line)
            except ValueError:
                continue
            return self.parse_reply(type(request), value)
        return self.handle_missing_reply(request, output)

    def parse_reply(self, request_type: type[Request[Reply]], value: object) -> Reply:
        try:
            return request_type.parse_reply(value)
        except FormatError as error:
            raise self.invalid_reply_error(error) from error

    def handle_missing_reply(self, request: Request[Reply], output: Output) -> Reply:
        last_lines = (output.stdout + output.stderr).strip().splitlines()[-3:]
        raise HostError(self.host.name, f"the {self.name} was interrupted", detail=last_lines)

    def failure_error(self, failure: Failure) -> AgentFailed:
        return AgentFailed(self.host.name, failure.message, detail=failure.detail, hint=failure.hint)

    def invalid_reply_error(self, error: FormatError) -> HostError:
        return HostError(self.host.name, f"could not read the reply of the {self.name}: {error}")


def _parse_failure(text: str) -> Failure:
    try:
        return from_json(Failure, json.loads(text))
    except ValueError:  # the line was cut short
        return Failure(text)
