"""Check that PostgreSQL would start with its parameters, and notice when it does not."""

import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from kbpg.common.errors import Refused
from kbpg.common.local import load_host_script
from kbpg.common.parallel import parallel_map
from kbpg.engine.facts import ShellFact
from kbpg.engine.model import Runtime, StartFailed
from kbpg.engine.transport.host import Output
from kbpg.on_host.log_parsing.formats import lines_without_client_text
from kbpg.services.docker_logs import logs_command
from kbpg.services.layout import PATRONI
from kbpg.services.patroni import NodeFact
from kbpg.services.startup_log import failed_starts, startup_error

FAILED_STATES = frozenset({"start failed", "restart failed", "crashed", "stopped"})
"""Patroni's states between two attempts to start PostgreSQL."""
START_ATTEMPTS = 3
"""Starts that must fail with the same message. Patroni itself resolves some failures on its next attempt."""
_CHECK_PARAMETERS = load_host_script("check-parameters.sh")


@dataclass(frozen=True)
class FailedStartsFact(ShellFact[Sequence[Sequence[str]]]):
    key = "failed starts"
    live = True
    script = f"{shlex.join(logs_command(PATRONI, '--tail', '1000'))} 2>&1; true"

    def parse(self, output: Output) -> Sequence[Sequence[str]]:
        return failed_starts(lines_without_client_text(output.stdout))


def _read_failed_starts(runtime: Runtime, host: str) -> Sequence[Sequence[str]]:
    return runtime.read(FailedStartsFact(), host) or ()


def read_startup_error(runtime: Runtime, host: str) -> Sequence[str]:
    """Return PostgreSQL's FATAL line and its explanation if the last start on `host` failed."""
    return next(reversed(_read_failed_starts(runtime, host)), ())


def start_failure(host: str, error: Sequence[str]) -> StartFailed:
    return StartFailed(
        f"PostgreSQL did not start on {host}", detail=error, hint=f"kbpg logs --host {host} patroni"
    )


def raise_if_start_keeps_failing(runtime: Runtime) -> None:
    """Raise `StartFailed` if waiting for this node is pointless. The caller refreshes its `NodeFact`."""
    status = runtime.facts.get_or_none(NodeFact(runtime.context.inventory.ports.patroni))
    if status and status.state in FAILED_STATES:
        starts = _read_failed_starts(runtime, runtime.place)
        if sum(each[0] == starts[-1][0] for each in starts) >= START_ATTEMPTS:
            raise start_failure(runtime.place, starts[-1])


def require_startable(runtime: Runtime, hosts: Sequence[str], changes: Mapping[str, object]) -> None:
    """Raise `Refused` if PostgreSQL rejects its configuration with these `changes`; None removes a parameter.

    A reload ignores an invalid value, which would then stop the next start, perhaps months later. Whether the kernel
    grants the memory shows only in a real start. Nodes whose container is not running are skipped.
    """
    text = "".join(f"{name} = '{_escape(value)}'\n" for name, value in changes.items() if value is not None)
    argv = ["docker", "exec", "-i", PATRONI, "sh", "-c", _CHECK_PARAMETERS, "check", *map(str.lower, changes)]

    def check(host: str) -> list[str]:
        output = runtime.hosts[host].run(argv, stdin=text.encode(), check=False)
        return [] if output.ok else startup_error(re.sub(r"/\w+/tmp\.\w+/", "", output.stdout).splitlines())

    hosts = [name for name in hosts if name in runtime.hosts and not runtime.hosts[name].connection_error()]
    for host, error in zip(hosts, parallel_map(check, hosts), strict=True):
        if error:
            outcome = (
                "these parameters, so they were not set"
                if changes
                else "its parameters, so it was not restarted"
            )
            raise Refused(
                f"PostgreSQL on {host} would not start with {outcome}",
                detail=error,
                hint="correct the value, then run kbpg apply-all",
            )


def _escape(value: object) -> str:
    return str(value).replace("\\", "\\\\").replace("'", "''").replace("\n", "\\n")
