"""Warn of an MTU problem while a command runs, because the same problem can stall its own SSH connections."""

import threading
import time
from contextlib import suppress

from kbpg.cli.console import Console, Line, Style
from kbpg.common.errors import KbpgError
from kbpg.common.parallel import call_later
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import CLUSTER
from kbpg.engine.transport.host import Reader
from kbpg.health.query_threads import QueryBatch
from kbpg.inventory.model import Inventory
from kbpg.services.path_mtu import MTU_ADVICE, PathMtuFact, find_mtu_problem

PROBE_TIMEOUT = 5.0
"""Seconds from a host's login until its probe's result is no longer waited for."""


class MtuWarning:
    """Probes from each host as soon as it is connected. Warns once: after `PROBE_TIMEOUT`, or on request."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._probes = QueryBatch()
        self._inventory: Inventory | None = None
        self._deadline = 0.0
        self._timers: list[threading.Timer] = []
        self._lock = threading.Lock()
        self._printed: list[str] = []

    def start_probe(self, context: Context, host: Reader) -> None:
        self._inventory = context.inventory
        self._deadline = time.monotonic() + PROBE_TIMEOUT
        fact = PathMtuFact.from_host(context.inventory, host.name)
        self._probes.start_queries({host.name: host}, {host.name: [fact]})
        self._timers.append(call_later(PROBE_TIMEOUT, self.report))

    def report(self) -> list[str]:
        """Wait for the probes, print the warning unless that has been done, and return its lines."""
        with self._lock, suppress(KbpgError):  # the command reports such errors itself
            if self._inventory and not self._printed:
                self._printed = self._warning_lines(self._inventory)
                self._console.log([Line(text, Style.WARNING) for text in self._printed])
        return self._printed

    def close(self) -> None:
        for timer in self._timers:
            timer.cancel()

    def _warning_lines(self, inventory: Inventory) -> list[str]:
        results = self._probes.collect_results(self._deadline, PROBE_TIMEOUT)
        problem = find_mtu_problem(inventory, Facts(results, CLUSTER))
        if problem is None:
            return []
        return [f"warning: {problem.summary}", f"hint: {problem.remedy(inventory)}", f"note: {MTU_ADVICE}"]
