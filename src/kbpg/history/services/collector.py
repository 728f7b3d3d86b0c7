"""Call the collector (`kbpg.history.agent`) on a db host."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kbpg.agent.protocol import UNKNOWN_COMMAND, Reply, Request
from kbpg.errors import HostError
from kbpg.services.agent_client import AgentClient
from kbpg.services.layout import QUERY_HISTORY

if TYPE_CHECKING:
    from kbpg.hosts.host import Output, Writer

PROGRAM = ("python3", "/etc/kbpg/agent.zip")


class CollectorClient(AgentClient):
    def __init__(self, host: Writer) -> None:
        super().__init__("history collector", host, ["docker", "exec", "-i", QUERY_HISTORY, *PROGRAM])

    def handle_missing_reply(self, request: Request[Reply], output: Output) -> Reply:
        problem = "is from another version of kbpg" if UNKNOWN_COMMAND in output.stderr else "did not respond"
        detail = output.stderr.strip().splitlines()[-1:]
        raise HostError(self.host.name, f"the {self.name} {problem}", detail=detail, hint="kbpg step 09")
