"""Configure and call the collector (`kbpg.on_host.history`) on a db host."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache

from kbpg.common.errors import HostError
from kbpg.credentials.certificate_store import CA_FILE
from kbpg.engine.context import Context
from kbpg.engine.facts import NotKnown
from kbpg.engine.transport.host import Output, Writer
from kbpg.engine.transport.trust import TLS_DIRECTORY
from kbpg.inventory.hosts import DbHost
from kbpg.inventory.query_history import QueryHistory
from kbpg.inventory.types import METRICS_ROLE
from kbpg.on_host import history as agent
from kbpg.on_host.codec import from_json
from kbpg.on_host.history.settings import AGENT_FILE, CONFIG_DIR, STATUS_PATH, RecorderStatus, Settings
from kbpg.on_host.protocol import UNKNOWN_COMMAND, Reply, Request
from kbpg.services.agent_client import AgentClient
from kbpg.services.agent_zip import build_agent_zip
from kbpg.services.docker import ContainerProbe
from kbpg.services.layout import QUERY_HISTORY

PROGRAM = ("python3", f"{CONFIG_DIR}/{AGENT_FILE}")
_MAIN = "from kbpg.on_host.history.commands import main\nraise SystemExit(main())\n"


@cache
def collector_zip() -> bytes:
    return build_agent_zip(agent, main=_MAIN)


def collector_settings(context: Context, section: QueryHistory, host: DbHost) -> Settings:
    """Each collector also records the next db host, so that a node's history outlives its host."""
    hosts = context.inventory.db
    following = hosts[(hosts.index(host) + 1) % len(hosts)]
    return Settings(
        nodes={node.name: node.address for node in (host, following)},
        site_addresses=[node.address for node in hosts],
        connection={
            "port": str(context.inventory.ports.postgresql),
            "user": METRICS_ROLE,
            "dbname": "postgres",
            # Servers accept both modes during a change
            "sslmode": "disable" if context.inventory.tls.mode == "off" else "verify-full",
            "sslrootcert": f"{CONFIG_DIR}/{TLS_DIRECTORY}/{CA_FILE}",
        },
        keep=section.keep,
        max_size=section.max_size,
    )


@dataclass(frozen=True)
class CollectorStatusFact(ContainerProbe[Mapping[str, RecorderStatus]]):
    """The status of each node that the host records. It is empty if the collector has stopped updating it."""

    live = True
    container = QUERY_HISTORY
    script = f"timeout 10 docker exec {QUERY_HISTORY} find {STATUS_PATH} -mmin -1 -exec cat {{}} +"
    shortcut = f'find "$root{STATUS_PATH}" -mmin -1 -exec cat {{}} +'

    def parse(self, output: Output) -> Mapping[str, RecorderStatus]:
        if not output.ok:
            raise NotKnown("the collector is not running")
        try:
            return from_json(dict[str, RecorderStatus], json.loads(output.stdout or "{}"))
        except ValueError as error:
            raise NotKnown("could not read the collector's status") from error


class CollectorClient(AgentClient):
    def __init__(self, host: Writer) -> None:
        super().__init__("history collector", host, ["docker", "exec", "-i", QUERY_HISTORY, *PROGRAM])

    def handle_missing_reply(self, request: Request[Reply], output: Output) -> Reply:
        problem = "is from another version of kbpg" if UNKNOWN_COMMAND in output.stderr else "did not respond"
        detail = output.stderr.strip().splitlines()[-1:]
        raise HostError(self.host.name, f"the {self.name} {problem}", detail=detail, hint="kbpg step 09")
