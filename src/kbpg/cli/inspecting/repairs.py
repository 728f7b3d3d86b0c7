"""`kbpg diagnose repair`: ask about each repair, and report its result."""

from collections.abc import Sequence
from functools import partial

from kbpg.cli.applying.all_sites import read_site_role
from kbpg.cli.console import Console, Line, Style
from kbpg.cli.output import StepPrinter, format_count
from kbpg.cli.session import Session
from kbpg.cli.session_setup import confirm_switchover, runtime_for_session
from kbpg.common.errors import Refused
from kbpg.common.local import format_kbpg_command
from kbpg.credentials.rotation import RESUME_COMMAND
from kbpg.engine.model import Runtime
from kbpg.engine.options import Options
from kbpg.health.diagnose import Diagnosis, diagnose_cluster
from kbpg.health.finding import Action, Finding, Repair
from kbpg.health.repair import RepairAttempt, RepairContext, RepairLoop, RepairVerdict, perform_repair
from kbpg.inventory.topology import SiteRole
from kbpg.services.consensus_record import find_record, record_facts
from kbpg.steps import all_steps

ACTIONS_WITHOUT_CONFIGURATION = frozenset(
    {
        Action.START_DOCKER,
        Action.START_CONTAINER,
        Action.REINITIALIZE,
        Action.RESTORE_BASE_CONF,
        Action.REWRITE_STATE_FILE,
        Action.SET_SLOT_ASIDE,
        Action.RESUME_PATRONI,
        Action.RESUME_REPLAY,
        Action.RESUME_POOLER,
        Action.RECONNECT_POOLER,
        Action.CREATE_SLOT,
        Action.RECLAIM_ETCD_SPACE,
    }
)
"""The repairs that are safe at a fenced site, and while the hosts have different passwords or consensus stores."""


_VERDICT_STYLES = {RepairVerdict.FIXED: Style.GOOD, RepairVerdict.DECLINED: Style.QUIET}
_VERDICT_LABELS = {RepairVerdict.FIXED: "fixed", RepairVerdict.DECLINED: "skipped"}
"""Text for the verdicts whose JSON value is not shown as it is."""


class ConsoleRepairPrompter:
    def __init__(self, console: Console, options: Options, *, terminal: bool) -> None:
        self._console = console
        self._options = options
        self._terminal = terminal

    def confirm_repair(self, finding: Finding, repair: Repair) -> bool:
        """Show the finding and its repair and ask. Without a terminal or --yes the answer is no."""
        self._console.stop_spinner()
        self._console.log(
            [
                Line(f"{finding.host}: {finding.title}: {finding.seen}", Style.TITLE),
                Line(f"  will {repair.will}"),
                Line(f"  risk: {repair.risk}", Style.PLAIN if repair.risk == "none" else Style.WARNING),
            ]
        )
        agreed = self._options.yes or (self._terminal and self._console.confirm("  proceed?"))
        if agreed:
            self._console.show_spinner(f"{finding.host}: {repair.will}")
        return agreed

    def report_attempt(self, attempt: RepairAttempt) -> None:
        self._console.stop_spinner()
        self._console.log(format_repair_attempt(attempt))


def format_repair_attempt(attempt: RepairAttempt) -> list[Line]:
    style = _VERDICT_STYLES.get(attempt.verdict, Style.BAD)
    verdict = _VERDICT_LABELS.get(attempt.verdict, attempt.verdict)
    detail = f": {attempt.summary}" if attempt.summary else ""
    lines = [Line(f"  {verdict}{detail} ({attempt.seconds:.0f} s)", style)]
    if attempt.verdict is RepairVerdict.DECLINED:
        return [Line(f"  {verdict}", style)]
    if attempt.error and attempt.verdict is not RepairVerdict.FIXED:
        lines += [Line(f"    {text}") for text in attempt.error.lines()]
    return lines


def create_repair_loop(
    session: Session, options: Options, console: Console, guide: ConsoleRepairPrompter
) -> RepairLoop:
    runtime = runtime_for_session(session, console)
    confirm = partial(confirm_switchover, options, console)
    bench = RepairContext(runtime, StepPrinter(console), all_steps(options.capabilities), confirm)

    def run_checks() -> Diagnosis:
        found = diagnose_cluster(session.context, session.hosts, session.unreachable)
        return found.filter_by_hosts(options.limit) if options.limit else found

    def perform(repair: Repair) -> str:
        require_safe_action(runtime, repair.action)
        return perform_repair(bench, repair)

    return RepairLoop(run_checks, perform, guide)


def require_safe_action(runtime: Runtime, action: Action) -> None:
    """Raise `Refused` if this repair must wait for another operation."""
    if action in ACTIONS_WITHOUT_CONFIGURATION:
        return
    context = runtime.context
    if context.credentials.previous:
        raise Refused("this repair must wait for the password rotation", hint=RESUME_COMMAND)
    records = runtime.refresh_facts(dict.fromkeys(context.db_names, record_facts(context)))
    if find_record(context, records).leaving:
        raise Refused("this repair must wait for the consensus migration", hint="kbpg apply-all")
    if context.inventory.site and read_site_role(runtime) is SiteRole.FENCED:
        command = format_kbpg_command(context.inventory.path, "site", "rejoin")
        raise Refused("this repair must wait until the site has rejoined", hint=command)


def format_repair_summary(attempts: Sequence[RepairAttempt], could_ask: bool) -> list[Line]:
    if not attempts:
        return [Line("nothing that kbpg can repair automatically", Style.QUIET)]
    counts = {verdict: sum(each.verdict is verdict for each in attempts) for verdict in RepairVerdict}
    text = ", ".join(
        f"{number} {_VERDICT_LABELS.get(verdict, verdict)}" for verdict, number in counts.items() if number
    )
    lines = [Line(f"{format_count(len(attempts), 'repair')}: {text}")]
    if not could_ask:
        lines.append(
            Line(
                "hint: cannot prompt without a terminal; use --yes to repair without confirmation", Style.HINT
            )
        )
    return lines
