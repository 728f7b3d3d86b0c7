"""Read the status of HAProxy's servers from its CSV statistics and its admin socket."""

import csv
import io
import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from kbpg.engine.facts import NotKnown, RestFact, ShellFact
from kbpg.engine.transport.host import Output
from kbpg.engine.transport.trust import OLD_SUFFIX
from kbpg.services.layout import HAPROXY, Layout

_RISING = re.compile(r"DOWN [1-9]\d*/\d+")
_DRAINING = re.compile(r"DRAIN \d+/\d+")
SHOW_SERVERS_STATE = (
    f"docker exec {HAPROXY} sh -c "
    """'echo "show servers state primary" | socat -t 2 - /run/haproxy/admin.sock'"""
)
"""Prints the state of the servers in the backend `primary` (management.txt, "show servers state")."""
CHECK_BACKENDS = ("patroni", "pooler", "network")
"""These only serve health checks, and route no client."""
SERVER_LINE = re.compile(r"^( *server )'?([^\s']+)'? ([^\s:]+)(:\d+.*)$", re.MULTILINE)
"""A `server` line of haproxy.cfg: its prefix, the server's name, its address, and the rest."""
ROUTING_MAP = "serving.map"
"""During an upgrade: a file next to the configuration, with the major version that health checks accept."""
_NOT_CHECKED = {"0", "1", "2"}
"""HCHK_STATUS_UNKNOWN, _INI and _START."""
_IN_PROGRESS = "* "
"""Precedes the result of the last health check while the next one is running."""


def routing_map_entry(major: int) -> str:
    return f"major {major}"


@dataclass(frozen=True)
class Server:
    """A row of HAProxy's statistics: a backend server, its status and the result of its last health check.

    `status` is one of these (srv_hlt_st in HAProxy's stats-proxy.c, 3.0; n counts checks): `UP`, `UP n/m` about to go
    down, `no check`; `DOWN`, `DOWN n/m` about to come up, `DOWN (agent)`; `NOLB`, `NOLB n/m`, `DRAIN`, `DRAIN n/m`,
    `DRAIN (agent)`, which get no new clients; `MAINT`, `MAINT (via proxy/server)`, `MAINT (resolution)`.
    """

    proxy: str
    name: str
    status: str
    check: str

    @property
    def is_up(self) -> bool:
        """Return whether HAProxy sends it clients."""
        return self.status.startswith(("UP", "no check"))

    @property
    def has_responded(self) -> bool:
        """Return whether Patroni answered the last health check, even if it failed."""
        return self.check.startswith(("L7OK", "L7STS", "L7RSP"))

    @property
    def reports_primary_role(self) -> bool:
        """Return whether it runs as a primary, with or without the leader lock. Only the status shows the lock."""
        return self.proxy == "primary" and (self.is_up or self.check.startswith("L7STS"))

    @property
    def is_coming_up(self) -> bool:
        """Return whether it is down but passed its latest health checks, and so is about to come up.

        A failed check resets the count, and the status to `DOWN` (set_server_check_status in check.c).
        """
        return bool(_RISING.fullmatch(self.status))

    @property
    def is_manually_disabled(self) -> bool:
        """Return whether it was taken out of service through HAProxy's socket; health checks do not undo that."""
        return self.status in ("MAINT", "DRAIN") or bool(_DRAINING.fullmatch(self.status))


@dataclass(frozen=True)
class HaproxyFact(RestFact[tuple[Server, ...]]):
    """HAProxy's servers, from the CSV of its statistics (docs: management.txt, section 9.1)."""

    port: int
    path: str = "/;csv"
    live = True

    def parse(self, status: int, body: Any) -> tuple[Server, ...]:
        text = body if isinstance(body, str) else ""
        if status != 200 or not text.startswith("# "):
            raise NotKnown(f"HAProxy's statistics page returned HTTP {status}")
        rows = csv.DictReader(io.StringIO(text.removeprefix("# ")))
        return tuple(
            Server(
                row["pxname"],
                row["svname"],
                row["status"],
                _format_check_result(row.get("check_status") or "", row.get("last_chk") or ""),
            )
            for row in rows
            if row["svname"] not in ("FRONTEND", "BACKEND") and row["pxname"] not in CHECK_BACKENDS
        )


@dataclass(frozen=True)
class DirectUsageFact(RestFact[Mapping[str, int]]):
    """The `limit` on direct connections, and those to the `primary` and the `replicas`; empty if not counted."""

    port: int
    path: str = "/direct"
    live = True

    def parse(self, status: int, body: Any) -> Mapping[str, int]:
        return body if isinstance(body, dict) else {}


@dataclass(frozen=True)
class ConfiguredServersFact(ShellFact[Mapping[str, str]]):
    """The server names in haproxy.cfg below `base`, by address."""

    base: str

    @property
    def script(self) -> str:
        return f"cat {shlex.quote(Layout(self.base).haproxy_dir)}/haproxy.cfg"

    def parse(self, output: Output) -> Mapping[str, str]:
        return {
            address: name.removesuffix(OLD_SUFFIX)
            for _, name, address, _ in SERVER_LINE.findall(output.stdout)
        }


@dataclass(frozen=True)
class CheckedFact(ShellFact[bool]):
    """Whether HAProxy has checked every server in the backend `primary`. Until then connections for writes wait.

    From "show servers state" (management.txt); the values of srv_check_status are defined in check-t.h.
    """

    key = "haproxy:checked"
    live = True
    script = SHOW_SERVERS_STATE

    def parse(self, output: Output) -> bool:
        return not {*parse_server_state_column(output, "srv_check_status")} & _NOT_CHECKED


def parse_server_state_column(output: Output, column: str) -> list[str]:
    """Return one column of the output of `SHOW_SERVERS_STATE`. Raises `NotKnown`.

    The output is a version, a line of column names after `#`, and one line per server.
    """
    lines = [line.split() for line in output.stdout.splitlines()]
    names = next((words[1:] for words in lines if words[:1] == ["#"]), [])
    if not output.ok or column not in names:
        raise NotKnown("could not read HAProxy's server states")
    at = names.index(column)
    found = [words[at] for words in lines if len(words) > at and words[0] != "#"]
    if not found:
        raise NotKnown("HAProxy has no servers")
    return found


def _format_check_result(status: str, description: str) -> str:
    """Return the result of the last health check, such as `L7OK`, and the server's response."""
    return " ".join(word for word in (status.removeprefix(_IN_PROGRESS), description) if word)
