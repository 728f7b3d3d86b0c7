"""What `kbpg diagnose` logs before its report, while checks are still running."""

from collections.abc import Collection

from kbpg.cli.console import Console, Style
from kbpg.cluster.assessment import rules
from kbpg.cluster.assessment.verdict import ClusterVerdict
from kbpg.engine.context import Context
from kbpg.engine.model import CLUSTER
from kbpg.engine.preparation import Preparation
from kbpg.engine.transport.connect import Logins
from kbpg.health.finding import Finding
from kbpg.health.first_result import FirstResult, read_first_result
from kbpg.services.hooks import ServiceHooks

_VERDICT_STYLES = {ClusterVerdict.HEALTHY: Style.QUIET, ClusterVerdict.DOWN: Style.BAD}


class EarlyReport(Preparation):
    """Fixes are left to the report, because they depend on the cause. `limit` has the hosts of `--host`."""

    def __init__(self, console: Console, limit: Collection[str], *, is_enabled: bool) -> None:
        self._console = console
        self._limit = limit
        self.is_enabled = is_enabled
        self.has_logged_result = False

    def preload(self, context: Context) -> None:
        context.capabilities.hooks(ServiceHooks)

    def while_logins_are_slow(self, context: Context, logins: Logins, *, has_passwords: bool) -> None:
        if not self.is_enabled:
            return
        self._log_awaited_hosts(logins.pending, "the SSH login to")
        if has_passwords and logins.connected:
            first = read_first_result(context, logins.connected, logins.failed, logins.pending)
            if first:
                self.log_result(first, already_named=logins.pending)

    def log_result(self, first: FirstResult, already_named: Collection[str] = ()) -> None:
        if not self.is_enabled:
            return
        self.has_logged_result = True
        self._log_awaited_hosts(
            [name for name in first.awaited_hosts if name not in already_named], "responses from"
        )
        if first.verdict is ClusterVerdict.UNKNOWN and first.awaited_hosts:
            self._console.log_line("so far: unknown: no working primary has responded yet", Style.WARNING)
            return
        style = _VERDICT_STYLES.get(first.verdict, Style.WARNING)
        self._console.log_line(f"so far: {first.verdict}: {first.health.summary}", style)
        for problem in first.health.listed_problems:
            if problem.kind is not rules.HOST_SLOW and self._is_selected(problem.host):
                self._console.log_line(f"  {problem}", Style.WARNING)

    def log_finding(self, finding: Finding) -> None:
        if self._is_selected(finding.host):
            text = f"{finding.severity}: {finding.host}: {finding.title}: {finding.seen}"
            self._console.log_line(text, Style.BAD)

    def _log_awaited_hosts(self, names: Collection[str], what: str) -> None:
        if names:
            self._console.log_line(f"waiting for {what} {', '.join(names)}", Style.WARNING)

    def _is_selected(self, host: str) -> bool:
        return not self._limit or host in (*self._limit, CLUSTER)
