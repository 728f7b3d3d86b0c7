"""Repair the findings of `kbpg diagnose`, one at a time."""

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any, Protocol

lazy from psycopg.sql import SQL, Identifier, Literal

from kbpg.cluster import pooler_reconnect
from kbpg.cluster.consensus_members import remove_member
from kbpg.cluster.patroni_change import request_patroni_change
from kbpg.cluster.replicas import find_primary
from kbpg.cluster.session_rule import require_short_transactions
from kbpg.common.errors import KbpgError, NotConverged, Refused
from kbpg.common.wait import Poll
from kbpg.credentials.certificate_store import require_saved_to_disk
from kbpg.engine.compare import ProgressListener
from kbpg.engine.facts import NotKnown
from kbpg.engine.lock import to_user_error
from kbpg.engine.model import CLUSTER, CONTROLLER, Runtime, Status, Step
from kbpg.engine.run import Run
from kbpg.engine.transport import sql
from kbpg.health.check import HOST_FAULT
from kbpg.health.diagnose import Diagnosis
from kbpg.health.finding import Action, Finding, Repair, Severity, step_repair
from kbpg.operations.etcd_space import reclaim_space
from kbpg.operations.failover import require_may_resume
from kbpg.operations.file_repair import restore_base_conf, rewrite_state_file, set_slot_aside
from kbpg.operations.patroni_pause import resume
from kbpg.operations.raft import reset_raft_log
from kbpg.operations.reinit import await_streaming, reinitialize, restart_patroni, start_container
from kbpg.services import pgbouncer
from kbpg.services.consensus import consensus_store
from kbpg.services.docker import DB_CONTAINERS
from kbpg.services.layout import PATRONI
from kbpg.services.patroni import NodeFact
from kbpg.services.raft import require_no_unfinished_rebuild
from kbpg.services.templates import sql_identifier
from kbpg.steps.partial_run import access_check_steps

# --- Repair actions: each checks the current state first, and raises rather than guess ---


DOCKER_START_TIMEOUT = 60.0
"""Seconds for the Docker daemon to respond after it is started."""
SELF_RECOVERY_DEADLINE = 10.0
"""Seconds for a replica to recover by itself before its data is replaced: a few Patroni loops."""
RESUME_STREAMING_TIMEOUT = 30.0
"""Seconds for a replica with intact data to resume streaming after it starts; measured: 3 to 6 s."""


@dataclass(frozen=True)
class RepairContext:
    """What repair actions need: the cluster, the listener for engine progress, and all installation steps.

    `before_switchover` is called before a step that will switch over changes anything, and may raise to cancel it.
    """

    runtime: Runtime
    listener: ProgressListener | None
    steps: tuple[Step, ...]
    before_switchover: Callable[[Runtime], None] = lambda runtime: None


RepairHandler = Callable[[RepairContext, Repair], str]
"""Performs a repair and returns a description of what was done. Raises `KbpgError`."""


def perform_repair(bench: RepairContext, repair: Repair) -> str:
    """Perform a repair and return a description of what was done. Raises `KbpgError`; `Refused` if it is unsafe."""
    return REPAIR_HANDLERS[repair.action](bench, repair)


def _apply_step(bench: RepairContext, repair: Repair) -> str:
    number = int(repair.parameters["step"])
    step = next(each for each in bench.steps if each.number == number)
    after = [each for each in bench.steps if each.number < number]
    runtime = bench.runtime
    if number:
        require_saved_to_disk(runtime.context.pki, runtime.context.inventory.pki_path)
    context = runtime.context.limited_to(_hosts_for_step(runtime, repair))
    run = Run(
        context,
        runtime.hosts,
        runtime.controller,
        bench.listener,
        before_switchover=bench.before_switchover,
        before_interruption=require_short_transactions,
    )
    report = run.apply((step,), [*after, *access_check_steps([step], after)])
    if refusal := report.long_transactions:
        raise refusal
    failed = report.outcomes_with_status(Status.FAILED)
    if failed:
        error = failed[0].error
        text = error.message if error else "; ".join(failed[0].lines)
        raise NotConverged(f"{failed[0].title}: {text}", detail=error.detail if error else ())
    return f"step {step.label} on {repair.host}: {len(report.outcomes_with_status(Status.CHANGED))} changed"


def _install_host(bench: RepairContext, repair: Repair) -> str:
    numbers = ["01"]
    if repair.host in bench.runtime.context.db_names:
        numbers += ["02"]
    if repair.host in bench.runtime.context.proxy_names:
        numbers += ["03", "04"]
    return "; ".join(_apply_step(bench, replace(repair, parameters={"step": number})) for number in numbers)


def _hosts_for_step(runtime: Runtime, repair: Repair) -> frozenset[str]:
    """Return the hosts to limit a step to: the repair's, or all connected hosts. Empty means no limit."""
    if hosts := repair.parameters.get("hosts"):
        return frozenset(hosts.split(","))
    if repair.host not in (CLUSTER, CONTROLLER):
        return frozenset((repair.host,))
    everything = {each.name for each in runtime.context.inventory.hosts}
    return frozenset(runtime.hosts) if everything - set(runtime.hosts) else frozenset()


def _start_docker(bench: RepairContext, repair: Repair) -> str:
    """Refuse if the daemon is running but hung: only a restart would help, and that stops its containers."""
    name = repair.host
    host = bench.runtime.hosts[name]
    if not host.run(["sh", "-c", "command -v systemctl && [ -d /run/systemd/system ]"], check=False).ok:
        raise Refused(
            f"could not start Docker on {name}: the host does not use systemd",
            hint=f"start the Docker daemon on {name}; the containers start with it",
        )
    if host.run(["systemctl", "is-active", "--quiet", "docker"], check=False).ok:
        raise Refused(
            f"Docker on {name} is running but not responding",
            detail=("restarting Docker restarts its containers, which causes a failover on the primary",),
            hint=f"check journalctl -u docker first, then run on {name}: systemctl restart docker",
        )
    host.run(["systemctl", "start", "docker"])
    if Poll(DOCKER_START_TIMEOUT, 1).until(lambda: host.run(["docker", "version"], check=False).ok):
        return f"started Docker on {name}"
    raise NotConverged(f"timed out after {DOCKER_START_TIMEOUT:g} s waiting for Docker on {name} to start")


def _start_container(bench: RepairContext, repair: Repair) -> str:
    name = repair.parameters["container"]
    summary = start_container(bench.runtime, repair.host, name)
    if name == PATRONI:
        wait_until_streaming_or_primary(bench.runtime, repair.host)
    return summary


def wait_until_streaming_or_primary(runtime: Runtime, host: str) -> None:
    """Wait until the node is the primary or is streaming. A failure is only logged: the next diagnosis reports it."""
    try:
        if find_primary(runtime) != host:
            await_streaming(runtime, host, seconds=RESUME_STREAMING_TIMEOUT)
    except (KbpgError, NotKnown) as error:
        runtime.report(f"{host}: {error}")


def _fix_data_directory_ownership(bench: RepairContext, repair: Repair) -> str:
    """Run step 01 to set owner and mode, then start Patroni if it has exited."""
    runtime = bench.runtime
    host = repair.host
    require_no_unfinished_rebuild(runtime, host)
    summary = _apply_step(bench, step_repair("01", host, repair.will))
    found = runtime.refresh_facts({host: (DB_CONTAINERS,)}).get(DB_CONTAINERS, host).get(PATRONI)
    if found is not None and found["State"]["Status"] != "running":
        summary += f"; {start_container(runtime, host, PATRONI)}"
    wait_until_streaming_or_primary(runtime, host)
    return summary


def _reinitialize_replica(bench: RepairContext, repair: Repair) -> str:
    """Reinitialize a replica unless it recovers within `SELF_RECOVERY_DEADLINE`: the logged error may be stale."""
    runtime = bench.runtime
    host = repair.host
    try:
        await_streaming(runtime, host, seconds=SELF_RECOVERY_DEADLINE)
    except NotConverged:
        return reinitialize(runtime, host)
    return f"{host} resumed streaming by itself and was not reinitialized"


def _restore_base_conf(bench: RepairContext, repair: Repair) -> str:
    summary = restore_base_conf(bench.runtime, repair.host)
    wait_until_streaming_or_primary(bench.runtime, repair.host)
    return summary


def _rewrite_state_file(bench: RepairContext, repair: Repair) -> str:
    return rewrite_state_file(bench.runtime, repair.host, repair.parameters["file"])


def _set_slot_aside(bench: RepairContext, repair: Repair) -> str:
    summary = set_slot_aside(bench.runtime, repair.host, repair.parameters["slot"])
    wait_until_streaming_or_primary(bench.runtime, repair.host)
    return summary


def _restart_patroni(bench: RepairContext, repair: Repair) -> str:
    summary = [_apply_step(bench, repair)] if "step" in repair.parameters else []
    return "; ".join([*summary, restart_patroni(bench.runtime, repair.host)])


def _restart_postgresql(bench: RepairContext, repair: Repair) -> str:
    """Run step 02, which applies pending restarts one node at a time: the primary last, after a switchover."""
    return _apply_step(bench, step_repair("02", repair.host, repair.will))


def _reset_parameter(bench: RepairContext, repair: Repair) -> str:
    """Run ALTER SYSTEM RESET, and reload through Patroni so that it notices a pending restart."""
    runtime = bench.runtime
    name = repair.parameters["name"]
    host = runtime.hosts[repair.host]
    context = runtime.context
    sql.execute(host, context.superuser_login(), SQL("ALTER SYSTEM RESET {}").format(Identifier(name)))
    request_patroni_change(context, host, "POST", "/reload", {})
    summary = f"{name} on {repair.host} was reset"
    if "restart" not in repair.parameters or not _has_pending_restart(runtime, repair.host):
        return summary
    return f"{summary}; {_restart_postgresql(bench, repair)}"


def _has_pending_restart(runtime: Runtime, host: str) -> bool:
    """Return whether Patroni reports a pending restart within a few loops; it checks 1 s after a reload."""
    node = NodeFact(runtime.context.inventory.ports.patroni)
    seconds = runtime.context.inventory.timers.loop_wait + 5
    return runtime.wait_for(node, host, seconds, lambda found: found.pending_restart)


def _resume_patroni(bench: RepairContext, repair: Repair) -> str:
    require_may_resume(bench.runtime)
    resume(bench.runtime)
    return "turned off Patroni's maintenance mode"


def _resume_wal_replay(bench: RepairContext, repair: Repair) -> str:
    runtime = bench.runtime
    sql.execute(
        runtime.hosts[repair.host], runtime.context.superuser_login(), SQL("SELECT pg_wal_replay_resume()")
    )
    return f"resumed WAL replay on {repair.host}"


def _resume_pooler(bench: RepairContext, repair: Repair) -> str:
    sent = []
    with pgbouncer.console_for(bench.runtime.context, bench.runtime.hosts[repair.host], "RESUME") as console:
        for process in console.processes:
            for command in _resume_commands(process):
                process.execute(command)
                sent.append(command)
    return f"{', '.join(dict.fromkeys(sent)) or 'nothing left to resume'} on {repair.host}"


def _resume_commands(process: pgbouncer.ProcessConsole) -> list[str]:
    """Return a global RESUME, and RESUME or ENABLE for each paused or disabled database.

    A global RESUME does not affect databases paused by name, and PgBouncer rejects needless commands (admin.c).
    """
    commands = ["RESUME"] if process.is_paused() else []
    for row in process.show("DATABASES"):
        held = {key for key in ("paused", "disabled") if str(row.get(key, 0)) not in ("0", "", "None", "no")}
        name = sql_identifier(str(row["name"]))
        commands += [f"RESUME {name}"] if "paused" in held else []
        commands += [f"ENABLE {name}"] if "disabled" in held else []
    return commands


def _reconnect_pooler(bench: RepairContext, repair: Repair) -> str:
    pooler_reconnect.reconnect_servers(bench.runtime.context, bench.runtime.hosts[repair.host])
    return f"RECONNECT on {repair.host}"


def _create_replication_slot(bench: RepairContext, repair: Repair) -> str:
    runtime = bench.runtime
    leader = repair.parameters["leader"]
    slot = repair.parameters["slot"]
    now = find_primary(runtime)
    if now != leader:
        raise Refused(f"could not create the replication slot: the primary is now {now}, not {leader}")
    statement = SQL(
        "SELECT pg_create_physical_replication_slot({slot}, true) WHERE NOT EXISTS"
        " (SELECT FROM pg_replication_slots WHERE slot_name = {slot})"
    ).format(slot=Literal(slot))
    sql.execute(runtime.hosts[leader], runtime.context.superuser_login(), statement)
    await_streaming(runtime, repair.host)
    return f"created replication slot {slot} on {leader}"


def _remove_raft_member(bench: RepairContext, repair: Repair) -> str:
    member = repair.parameters["member"]
    remove_member(bench.runtime, member)
    return f"removed {member} from the {consensus_store(bench.runtime.context).title} cluster"


def _reset_raft_log(bench: RepairContext, repair: Repair) -> str:
    summary = reset_raft_log(bench.runtime, repair.host)
    wait_until_streaming_or_primary(bench.runtime, repair.host)
    return summary


def _reclaim_etcd_space(bench: RepairContext, repair: Repair) -> str:
    return reclaim_space(bench.runtime)


REPAIR_HANDLERS: Mapping[Action, RepairHandler] = {
    Action.START_DOCKER: _start_docker,
    Action.START_CONTAINER: _start_container,
    Action.APPLY_STEP: _apply_step,
    Action.BUILD_HOST: _install_host,
    Action.OWN_DATA: _fix_data_directory_ownership,
    Action.REINITIALIZE: _reinitialize_replica,
    Action.RESTORE_BASE_CONF: _restore_base_conf,
    Action.REWRITE_STATE_FILE: _rewrite_state_file,
    Action.SET_SLOT_ASIDE: _set_slot_aside,
    Action.RESTART_PATRONI: _restart_patroni,
    Action.RESTART_POSTGRESQL: _restart_postgresql,
    Action.RESET_PARAMETER: _reset_parameter,
    Action.RESUME_PATRONI: _resume_patroni,
    Action.RESUME_REPLAY: _resume_wal_replay,
    Action.RESUME_POOLER: _resume_pooler,
    Action.RECONNECT_POOLER: _reconnect_pooler,
    Action.CREATE_SLOT: _create_replication_slot,
    Action.REMOVE_RAFT_MEMBER: _remove_raft_member,
    Action.RENEW_RAFT_LOG: _reset_raft_log,
    Action.RECLAIM_ETCD_SPACE: _reclaim_etcd_space,
}


# --- The repair loop: one finding at a time, with a new diagnosis after each; no repair is tried twice ---


FINDING_CLEAR_TIMEOUT = 20.0
"""Seconds for a finding to clear after its repair: the nodes' views of the cluster lag by a few Patroni loops."""
STABLE_FINDINGS_SECONDS = 8.0
"""Seconds for which the remaining findings must stay unchanged: Raft members reconnect every second (ADR 0022; every
5 s with an older image), and Patroni polls every few seconds."""
DIAGNOSIS_INTERVAL = 1.0
"""Seconds between two diagnoses."""

RepairKey = tuple[str, str, tuple[tuple[str, str], ...]]


class RepairVerdict(StrEnum):
    FIXED = "mended"
    USELESS = "did not help"
    FAILED = "failed"
    REFUSED = "refused"
    DECLINED = "left alone"


@dataclass(frozen=True)
class RepairAttempt:
    """One attempted repair: its finding, outcome and duration. `summary` describes what was done."""

    finding: Finding
    verdict: RepairVerdict
    summary: str = ""
    error: KbpgError | None = None
    seconds: float = 0.0

    def to_json(self) -> dict[str, Any]:
        return {
            "finding": self.finding.id,
            "host": self.finding.host,
            "repair": self.finding.repair.to_json() if self.finding.repair else None,
            "verdict": self.verdict.value,
            "said": self.summary,
            "error": self.error.lines() if self.error else None,
            "seconds": round(self.seconds, 3),
        }


class RepairPrompter(Protocol):
    def confirm_repair(self, finding: Finding, repair: Repair) -> bool:
        """Show what will be done and its risk; return whether to proceed."""
        ...

    def report_attempt(self, attempt: RepairAttempt) -> None: ...


@dataclass
class RepairLoop:
    """Diagnoses and repairs until there is nothing left to try.

    `examine` runs a full diagnosis; `act` performs a repair and returns a description of what was done.
    """

    examine: Callable[[], Diagnosis]
    act: Callable[[Repair], str]
    guide: RepairPrompter

    def run(self) -> tuple[Diagnosis, list[RepairAttempt]]:
        """Try every available repair; return the last diagnosis and the attempts."""
        diagnosis = self.examine()
        attempts = list[RepairAttempt]()
        tried = set[RepairKey]()
        while finding := _next_repairable_finding(diagnosis, tried):
            repair = finding.repair
            assert repair is not None  # noqa: S101 (only findings with a repair are selected)
            tried.add(_repair_key(repair))
            attempt, diagnosis = self._attempt_repair(finding, repair, diagnosis)
            attempts.append(attempt)
            self.guide.report_attempt(attempt)
        return diagnosis, attempts

    def _attempt_repair(
        self, finding: Finding, repair: Repair, before: Diagnosis
    ) -> tuple[RepairAttempt, Diagnosis]:
        if not self.guide.confirm_repair(finding, repair):
            return RepairAttempt(finding, RepairVerdict.DECLINED), before
        started = time.monotonic()
        error = None
        summary = ""
        try:
            summary = self.act(repair)
        except (KbpgError, NotKnown, OSError) as problem:
            error = to_user_error(problem)
        diagnosis = self._diagnose_until_stable(finding, hopeful=error is None)
        verdict = _classify_repair_outcome(finding, diagnosis, error)
        return RepairAttempt(finding, verdict, summary, error, time.monotonic() - started), diagnosis

    def _diagnose_until_stable(self, finding: Finding, *, hopeful: bool) -> Diagnosis:
        """Diagnose until the cluster is healthy or the findings stop changing; only once if not `hopeful`."""
        before = None
        since = began = time.monotonic()
        deadline = began + FINDING_CLEAR_TIMEOUT

        def began_after_deadline() -> bool:
            """A slow diagnosis reports what it read at its start."""
            return began >= deadline

        for _ in Poll(FINDING_CLEAR_TIMEOUT, DIAGNOSIS_INTERVAL, over=began_after_deadline):
            began = time.monotonic()
            diagnosis = self.examine()
            keys = _unresolved_finding_keys(diagnosis)
            now = time.monotonic()
            since = since if keys == before else now
            steady = finding.key not in keys and now - since >= STABLE_FINDINGS_SECONDS
            if not hopeful or diagnosis.healthy or steady:
                break
            before = keys
        return diagnosis


def _unresolved_finding_keys(diagnosis: Diagnosis) -> set[tuple[str, str, str]]:
    """Return the keys of findings above notice level; some findings become notices once repaired."""
    return {each.key for each in diagnosis.findings if each.severity > Severity.NOTICE}


def _next_repairable_finding(diagnosis: Diagnosis, tried: set[RepairKey]) -> Finding | None:
    for finding in diagnosis.findings:
        if finding.repair and _repair_key(finding.repair) not in tried:
            return finding
    return None


def _repair_key(repair: Repair) -> RepairKey:
    return repair.action.value, repair.host, tuple(sorted(repair.parameters.items()))


def _classify_repair_outcome(finding: Finding, after: Diagnosis, error: KbpgError | None) -> RepairVerdict:
    if finding.key not in _unresolved_finding_keys(after) and not (
        error and _may_be_masked_by_host_fault(finding, after)
    ):
        return RepairVerdict.FIXED
    if isinstance(error, Refused):
        return RepairVerdict.REFUSED
    return RepairVerdict.FAILED if error else RepairVerdict.USELESS


def _may_be_masked_by_host_fault(finding: Finding, after: Diagnosis) -> bool:
    """Return whether a fault of the finding's host (any host, for a cluster-wide finding) may be masking it."""
    faults = {each.host for each in after.findings_with_ids(*HOST_FAULT)}
    return bool(faults if finding.host == CLUSTER else faults & {finding.host, *finding.about})
