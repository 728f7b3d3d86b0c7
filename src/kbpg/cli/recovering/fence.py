"""`kbpg failover fence`. The primary's host is locked and used only if its Patroni does not respond."""

from collections.abc import Iterable
from dataclasses import replace

from kbpg.cli.console import Console, Line, Style, require_confirmation
from kbpg.cli.session_setup import open_session_with_spinner, runtime_for_session
from kbpg.cli.single_copy import format_single_copy_warning
from kbpg.cluster.switchover import switchover
from kbpg.common.errors import KbpgError, UsageError
from kbpg.credentials.model import NODE_SECRETS, SERVICE_SECRETS
from kbpg.engine.needs import ANY_OUTAGE, READ_RESPONSIVE_HOSTS, Access, Effect, Needs
from kbpg.engine.options import Options
from kbpg.engine.transport.options import SHORT_DEADLINE
from kbpg.health.batch import query_hosts
from kbpg.inventory.load import load
from kbpg.operations import fence
from kbpg.services.serving import effective_context, effective_context_facts

FAILOVER_NEEDS = Needs(
    Access.OPERATE,
    runs_despite=ANY_OUTAGE,
    effects={Effect.RESTORES_PRIMARY},
    secrets=NODE_SECRETS,
    connect_deadline=SHORT_DEADLINE,
)
FENCE_AND_SWITCH_NEEDS = replace(FAILOVER_NEEDS, secrets=SERVICE_SECRETS)
"""With `--to`, a switchover may follow."""


def fence_primary(options: Options, to: str, *, accept_loss: bool) -> None:
    inventory = load(options.inventory_path)
    if to:
        inventory.require_db_host(to)
    needs = FENCE_AND_SWITCH_NEEDS if to else FAILOVER_NEEDS
    with Console.from_options(options) as console:
        plan = _plan(options, console, [host.name for host in inventory.db], accept_loss=accept_loss)
        if plan.leaves_one_node:
            console.log(format_single_copy_warning(inventory, plan.replicas[0]))
        _confirm(options, console, plan, to)
        others = [host.name for host in inventory.hosts if host.name != plan.primary]
        with open_session_with_spinner(options, console, "failover", needs, only=others) as session:
            fenced = fence.request_fencing(runtime_for_session(session, console), plan)
        if not fenced:
            _kill_over_ssh(options, console, plan.primary)
        options = options.continued_by("switchover", "--to", to)
        with open_session_with_spinner(options, console, "failover", needs, only=others) as session:
            runtime = runtime_for_session(session, console)
            leader = fence.await_successor(runtime, plan)
            if to and to != leader:  # only the election knows which replica has every commit
                runtime.report(f"{plan.primary} is fenced, and {leader} was promoted")
                leader = switchover(runtime, leaving=leader, to=to).leader
        lines = [
            Line(f"{plan.primary} was fenced; {leader} is now the primary and accepts writes", Style.GOOD),
            Line("check for remaining problems with kbpg diagnose", Style.HINT),
        ]
        console.report({"leader": leader, "fenced": plan.primary}, lines)


def _plan(options: Options, console: Console, names: list[str], *, accept_loss: bool) -> fence.FencePlan:
    with open_session_with_spinner(
        options, console, "failover", READ_RESPONSIVE_HOSTS, only=names
    ) as session:
        queries = dict.fromkeys(names, effective_context_facts(session.context))
        session.context = effective_context(
            session.context, query_hosts(session.hosts, queries, retry_all=False)
        )
        return fence.plan_fencing(runtime_for_session(session, console), names if accept_loss else ())


def _confirm(options: Options, console: Console, plan: fence.FencePlan, to: str) -> None:
    if to and to not in plan.replicas:
        raise UsageError(
            f"{to} is not a running replica", hint=f"omit --to, or name {' or '.join(plan.replicas)}"
        )
    console.log(format_possible_loss(plan.at_risk))
    require_confirmation(options, console, f"kill PostgreSQL on {plan.primary}? its open transactions fail")


def format_possible_loss(names: Iterable[str]) -> list[Line]:
    return [Line(f"possible data loss: commits that only {name} has", Style.WARNING) for name in names]


def _kill_over_ssh(options: Options, console: Console, primary: str) -> None:
    console.log_line(f"Patroni on {primary} did not fence it; killing its container", Style.WARNING)
    try:
        with open_session_with_spinner(
            options, console, "failover", FAILOVER_NEEDS, only=[primary]
        ) as session:
            if primary in session.unreachable:
                raise session.unreachable[primary]
            fence.kill_container(session.hosts[primary])
    except KbpgError as error:
        error.hint = f"power {primary} off, then run kbpg diagnose"
        raise
