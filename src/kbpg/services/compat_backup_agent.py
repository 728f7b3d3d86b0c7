"""Understand the backup agents of kbpg 0.2 to 0.5, which stay on their hosts until `apply-all` replaces them."""

import re

from kbpg.common.errors import HostError
from kbpg.engine.transport.host import Output
from kbpg.on_host.codec import FormatError
from kbpg.on_host.protocol import UNKNOWN_COMMAND, Failure, Reply, Request
from kbpg.services.agent_client import AgentClient, AgentFailed

LAUNCHER_ENTRY_POINT = "kbpg/backup/agent/commands.py"
"""The module in agent.zip that the launchers of kbpg 0.3 to 0.5 import. The two files are replaced separately,
so the current launcher imports it too."""
NO_LARGE_OBJECTS_WARNING = (
    "warning: the hosts' backup agent is outdated, and restored no large objects; "
    "if the rows refer to any, run kbpg apply-all and restore again"
)
"""For a table or schema that an agent up to kbpg 0.5 has restored."""
NO_TRANSACTION_WARNING = (
    "warning: the hosts' backup agent is outdated, and wrote no transaction that puts a dropped table back; "
    "to get one, run kbpg apply-all and restore again"
)


class AnyReleaseAgentClient(AgentClient):
    """Asks for `apply-all` if the agent lacks a command, or its reply lacks a field."""

    def handle_missing_reply(self, request: Request[Reply], output: Output) -> Reply:
        """Up to kbpg 0.4, an agent prints nothing for None, and reports a failure only on standard error.

        With any agent, that is also where Docker reports a stopped container.
        """
        if output.ok:
            return self.parse_reply(type(request), None)
        lines = (output.stderr.strip() or output.stdout.strip()).splitlines()
        message = lines[-1] if lines else "the backup agent was killed"
        if UNKNOWN_COMMAND in message:
            raise self._other_version_error()
        raise self.failure_error(Failure(message))

    def failure_error(self, failure: Failure) -> AgentFailed:
        """Up to kbpg 0.3, an agent reports an `OSError` as Python prints it."""
        file_error = r"\[Errno \d+\] ([^:]+): '([^']*)'( -> '[^']*')?"
        message = re.sub(file_error, r'could not access "\2": \1', failure.message)
        message = re.sub(r"\[Errno -?\d+\] ", "", message)
        return super().failure_error(Failure(message, failure.detail, failure.hint))

    def invalid_reply_error(self, error: FormatError) -> HostError:
        return self._other_version_error(str(error))

    def _other_version_error(self, *detail: str) -> HostError:
        message = "the backup agent is from another version of kbpg"
        return HostError(self.host.name, message, detail=detail, hint="kbpg apply-all")
