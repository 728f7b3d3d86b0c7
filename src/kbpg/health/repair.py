"""Mending what a diagnosis found, one finding at a time."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any, Protocol

from kbpg.cluster.patroni_change import change_by_rest
from kbpg.cluster.raft_members import remove_member
from kbpg.credentials.certificate_store import demand_written
from kbpg.engine.compare import Listener
from kbpg.engine.facts import NotKnown
from kbpg.engine.lock import explained
from kbpg.engine.model import CLUSTER, CONTROLLER, Site, Status, Step
from kbpg.engine.run import Run
from kbpg.errors import KbpgError, NotConverged, Refused
from kbpg.health.check import HOST_FAULT
from kbpg.health.diagnose import Diagnosis
from kbpg.health.finding import Action, Finding, Repair, Severity
from kbpg.hosts import sql
from kbpg.hosts.host import Writer
from kbpg.local import poll
from kbpg.operations.patroni_pause import resume
from kbpg.operations.raft import renew
from kbpg.operations.reinit import await_streaming, reinitialize, restart_patroni, start_container
from kbpg.services import pgbouncer
from kbpg.services.docker import DB_CONTAINERS
from kbpg.services.layout import PATRONI
from kbpg.services.patroni import NodeFact, leader_of
from kbpg.services.pgbouncer import PoolerFact
from kbpg.services.raft import refuse_amid_rebuild
from kbpg.services.templates import sql_identifier

# --- The Docker daemon of a host, started again where that can do no harm ---


DEADLINE = 60.0
"""Seconds for a Docker daemon that was started to answer."""


def start_docker(host: Writer) -> str:
    """Start the daemon and return what was done. Raises `HostError`, `NotConverged`.

    `Refused` where systemd does not run the host, and where the daemon runs and hangs: only a restart would help, and
    that ends its containers.
    """
    name = host.name
    if not host.run(["sh", "-c", "command -v systemctl && [ -d /run/systemd/system ]"], check=False).ok:
        raise Refused(
            f"{name} is not run by systemd, so kbpg does not know how its Docker is started",
            hint=f"start the Docker daemon on {name}; the containers start with it",
        )
    if host.run(["systemctl", "is-active", "--quiet", "docker"], check=False).ok:
        raise Refused(
            f"Docker on {name} runs and does not answer",
            detail=("a restart of it stops its containers and starts them again; a leader fails over",),
            hint=f"look at it first (journalctl -u docker), then on {name}: systemctl restart docker",
        )
    host.run(["systemctl", "start", "docker"])
    for _ in poll(DEADLINE, 1):
        if host.run(["docker", "version"], check=False).ok:
            return f"Docker on {name} was started"
    raise NotConverged(f"Docker on {name} does not answer {DEADLINE:g} s after its start")


# --- What each kind of repair does. Every one looks again before it acts, and raises instead of guessing ---


SELF_RECOVERY_DEADLINE = 10.0
"""Seconds for a replica to come back by itself before its data is replaced: a few of Patroni's loops."""
RETURN_SECONDS = 30.0
"""Seconds for a replica whose data is whole to stream again after its start; measured: 3 to 6 s."""


@dataclass(frozen=True)
class Bench:
    """What repairs work with: the cluster as a place, who is told of a run of the engine, and all steps."""

    site: Site
    listener: Listener | None
    steps: tuple[Step, ...]


Act = Callable[[Bench, Repair], str]
"""Does it and returns what was done, in words. Raises `KbpgError`."""


def perform(bench: Bench, repair: Repair) -> str:
    """Do what the repair says and return what was done. Raises `KbpgError`, `Refused` where it is not safe."""
    return ACTS[repair.action](bench, repair)


def _apply_step(bench: Bench, repair: Repair) -> str:
    number = int(repair.parameters["step"])
    step = next(each for each in bench.steps if each.number == number)
    after = [each for each in bench.steps if each.number < number]
    site = bench.site
    if number:
        demand_written(site.context.pki, site.context.inventory.pki_path)
    context = replace(site.context, limit=_limit(site, repair.host))
    run = Run(context, site.hosts, site.controller, bench.listener)
    report = run.apply((step,), after)
    failed = report.of(Status.FAILED)
    if failed:
        error = failed[0].error
        text = error.message if error else "; ".join(failed[0].lines)
        raise NotConverged(f"{failed[0].title}: {text}", detail=error.detail if error else ())
    return f"step {step.label} on {repair.host}: {len(report.of(Status.CHANGED))} changed"


def _build_host(bench: Bench, repair: Repair) -> str:
    numbers = ("01", "02") if repair.host in bench.site.context.db_names else ("01", "03", "04")
    return "; ".join(_apply_step(bench, replace(repair, parameters={"step": number})) for number in numbers)


def _limit(site: Site, host: str) -> frozenset[str]:
    """Return the hosts that a step works on: one, or all that are connected."""
    if host not in (CLUSTER, CONTROLLER):
        return frozenset((host,))
    everything = {each.name for each in site.context.inventory.hosts}
    return frozenset(site.hosts) if everything - set(site.hosts) else frozenset()


def _start_docker(bench: Bench, repair: Repair) -> str:
    return start_docker(bench.site.hosts[repair.host])


def _start_container(bench: Bench, repair: Repair) -> str:
    name = repair.parameters["container"]
    said = start_container(bench.site, repair.host, name)
    if name == PATRONI:
        await_streaming_or_lead(bench.site, repair.host)
    return said


def await_streaming_or_lead(site: Site, host: str) -> None:
    """Wait until the node leads or streams; what keeps it from that is the next finding. Raises nothing."""
    node = NodeFact(site.context.inventory.ports.patroni)
    try:
        facts = site.look(dict.fromkeys(site.context.db_names, (node,)))
        if leader_of(facts, node, site.context.db_names) != host:
            await_streaming(site, host, seconds=RETURN_SECONDS)
    except (KbpgError, NotKnown) as error:
        site.say(f"{host}: {error}")


def _own_data(bench: Bench, repair: Repair) -> str:
    """Step 01 sets owner and mode; a Patroni that has given up is started again, one that runs is left alone."""
    site, host = bench.site, repair.host
    refuse_amid_rebuild(site, host)
    given = Repair(Action.APPLY_STEP, host, repair.will, parameters={"step": "01"})
    said = _apply_step(bench, given)
    found = site.look({host: (DB_CONTAINERS,)}).get(DB_CONTAINERS, host).get(PATRONI)
    if found is not None and found["State"]["Status"] != "running":
        said += f"; {start_container(site, host, PATRONI)}"
    await_streaming_or_lead(site, host)
    return said


def _reinitialize(bench: Bench, repair: Repair) -> str:
    """What a log says may be over: a replica that is back within `SELF_RECOVERY_DEADLINE` keeps its data."""
    site, host = bench.site, repair.host
    try:
        await_streaming(site, host, seconds=SELF_RECOVERY_DEADLINE)
    except NotConverged:
        return reinitialize(site, host)
    return f"{host} streams again by itself, its data was left alone"


def _restart_patroni(bench: Bench, repair: Repair) -> str:
    said = [_apply_step(bench, repair)] if "step" in repair.parameters else []
    return "; ".join([*said, restart_patroni(bench.site, repair.host)])


def _restart_postgresql(bench: Bench, repair: Repair) -> str:
    """Step 02 restarts what waits for it: one node at a time, the leader last and after a switchover."""
    given = Repair(Action.APPLY_STEP, repair.host, repair.will, parameters={"step": "02"})
    return _apply_step(bench, given)


def _reset_parameter(bench: Bench, repair: Repair) -> str:
    """Patroni is told to reload, not PostgreSQL: so it sees whether a restart is pending."""
    from psycopg.sql import SQL, Identifier

    site, name = bench.site, repair.parameters["name"]
    host, context = site.hosts[repair.host], site.context
    sql.execute(host, context.superuser(), SQL("ALTER SYSTEM RESET {}").format(Identifier(name)))
    change_by_rest(context, host, "POST", "/reload", {})
    said = f"{name} on {repair.host} was reset"
    if "restart" not in repair.parameters or not _waits_for_restart(site, repair.host):
        return said
    return f"{said}; {_restart_postgresql(bench, repair)}"


def _waits_for_restart(site: Site, host: str) -> bool:
    """Return whether Patroni says so within a few of its loops: it looks 1 s after a reload, then waits."""
    node = NodeFact(site.context.inventory.ports.patroni)
    for _ in site.poll(site.context.inventory.timers.loop_wait + 5, each=[host]):
        found = site.look({host: (node,)}).known(node, host)
        if found and found.pending_restart:
            return True
    return False


def _resume_patroni(bench: Bench, repair: Repair) -> str:
    resume(bench.site)
    return "Patroni's pause was ended"


def _resume_replay(bench: Bench, repair: Repair) -> str:
    from psycopg.sql import SQL

    site = bench.site
    sql.execute(site.hosts[repair.host], site.context.superuser(), SQL("SELECT pg_wal_replay_resume()"))
    return f"{repair.host} replays again"


def _resume_pooler(bench: Bench, repair: Repair) -> str:
    """RESUME of the whole, RESUME and ENABLE of each database that is held: the first leaves those paused that were
    paused by name, and PgBouncer refuses what is not needed (admin.c)."""
    context, host = bench.site.context, repair.host
    fact = PoolerFact(pgbouncer.console(context))
    shown = bench.site.look({host: (fact,)}).get(fact, host)
    words = ["RESUME"] if shown.state.get("paused") == "yes" else []
    for row in shown.databases:
        held = {key for key in ("paused", "disabled") if str(row.get(key, 0)) not in ("0", "", "None", "no")}
        name = sql_identifier(str(row["name"]))
        words += [f"RESUME {name}"] if "paused" in held else []
        words += [f"ENABLE {name}"] if "disabled" in held else []
    for text in words:
        pgbouncer.command(context, bench.site.hosts[host], text)
    return f"{', '.join(words) or 'nothing was held any more'} on {host}"


def _reconnect_pooler(bench: Bench, repair: Repair) -> str:
    pgbouncer.reconnect(bench.site.context, bench.site.hosts[repair.host])
    return f"RECONNECT on {repair.host}"


def _create_slot(bench: Bench, repair: Repair) -> str:
    from psycopg.sql import SQL, Literal

    site, leader, slot = bench.site, repair.parameters["leader"], repair.parameters["slot"]
    node = NodeFact(site.context.inventory.ports.patroni)
    now = leader_of(site.look(dict.fromkeys(site.context.db_names, (node,))), node, site.context.db_names)
    if now != leader:
        raise Refused(f"the slot is not created: {now} leads now, not {leader}")
    statement = SQL(
        "SELECT pg_create_physical_replication_slot({slot}, true) WHERE NOT EXISTS"
        " (SELECT FROM pg_replication_slots WHERE slot_name = {slot})"
    ).format(slot=Literal(slot))
    sql.execute(site.hosts[leader], site.context.superuser(), statement)
    await_streaming(site, repair.host)
    return f"slot {slot} was created on {leader}"


def _remove_raft_member(bench: Bench, repair: Repair) -> str:
    member = repair.parameters["member"]
    remove_member(bench.site, member)
    return f"{member} was removed from the consensus"


def _renew_raft_log(bench: Bench, repair: Repair) -> str:
    said = renew(bench.site, repair.host)
    await_streaming_or_lead(bench.site, repair.host)
    return said


ACTS: Mapping[Action, Act] = {
    Action.START_DOCKER: _start_docker,
    Action.START_CONTAINER: _start_container,
    Action.APPLY_STEP: _apply_step,
    Action.BUILD_HOST: _build_host,
    Action.OWN_DATA: _own_data,
    Action.REINITIALIZE: _reinitialize,
    Action.RESTART_PATRONI: _restart_patroni,
    Action.RESTART_POSTGRESQL: _restart_postgresql,
    Action.RESET_PARAMETER: _reset_parameter,
    Action.RESUME_PATRONI: _resume_patroni,
    Action.RESUME_REPLAY: _resume_replay,
    Action.RESUME_POOLER: _resume_pooler,
    Action.RECONNECT_POOLER: _reconnect_pooler,
    Action.CREATE_SLOT: _create_slot,
    Action.REMOVE_RAFT_MEMBER: _remove_raft_member,
    Action.RENEW_RAFT_LOG: _renew_raft_log,
}


# --- The course of a repair: one finding at a time, looked at again after each, nothing tried twice ---


SETTLE = 20.0
"""Seconds for a finding to be gone after its repair: views of the cluster are a few of Patroni's loops old."""
STEADY = 8.0
"""Seconds for what is left to stay the same: members of Raft dial each other every second (ADR 0022; every 5 s
with an image of before), and Patroni looks every few seconds."""
PAUSE = 1.0
"""Seconds between two looks."""

RepairKey = tuple[str, str, tuple[tuple[str, str], ...]]


class RepairVerdict(StrEnum):
    """What became of a repair."""

    MENDED = "mended"
    USELESS = "did not help"
    FAILED = "failed"
    REFUSED = "refused"
    DECLINED = "left alone"


@dataclass(frozen=True)
class RepairAttempt:
    """One repair: what it was for, how it ended, in words, and how many seconds it took."""

    finding: Finding
    verdict: RepairVerdict
    said: str = ""
    error: KbpgError | None = None
    seconds: float = 0.0

    def document(self) -> dict[str, Any]:
        """Return it as JSON shows it."""
        return {
            "finding": self.finding.id,
            "host": self.finding.host,
            "repair": self.finding.repair.document() if self.finding.repair else None,
            "verdict": self.verdict.value,
            "said": self.said,
            "error": self.error.lines() if self.error else None,
            "seconds": round(self.seconds, 3),
        }


class Guide(Protocol):
    """Who decides, and who is told."""

    def agrees(self, finding: Finding, repair: Repair) -> bool:
        """Say what will be done and what it risks; return whether it may be done."""
        ...

    def ended(self, attempt: RepairAttempt) -> None:
        """A repair ended, well or not."""
        ...


@dataclass
class Course:
    """What to look with, what to act with, and who goes along.

    `examine` looks at everything anew, `act` does a repair and returns what was done; `sleep` is the clock's.
    """

    examine: Callable[[], Diagnosis]
    act: Callable[[Repair], str]
    guide: Guide
    sleep: Callable[[float], None] = time.sleep
    clock: Callable[[], float] = time.monotonic

    def run(self) -> tuple[Diagnosis, list[RepairAttempt]]:
        """Mend until nothing is left that was not tried; return the last look and what was tried."""
        diagnosis, attempts, tried = self.examine(), list[RepairAttempt](), set[RepairKey]()
        while finding := _next(diagnosis, tried):
            repair = finding.repair
            assert repair is not None  # noqa: S101 (`_next` returns no other)
            tried.add(_kind(repair))
            attempt, diagnosis = self._attempt(finding, repair, diagnosis)
            attempts.append(attempt)
            self.guide.ended(attempt)
        return diagnosis, attempts

    def _attempt(
        self, finding: Finding, repair: Repair, before: Diagnosis
    ) -> tuple[RepairAttempt, Diagnosis]:
        if not self.guide.agrees(finding, repair):
            return RepairAttempt(finding, RepairVerdict.DECLINED), before
        started, error, said = self.clock(), None, ""
        try:
            said = self.act(repair)
        except (KbpgError, NotKnown, OSError) as problem:
            error = explained(problem)
        diagnosis = self._settled(finding, hopeful=error is None)
        verdict = _verdict(finding, diagnosis, error)
        return RepairAttempt(finding, verdict, said, error, self.clock() - started), diagnosis

    def _settled(self, finding: Finding, *, hopeful: bool) -> Diagnosis:
        """Look until all is well, or what is left no longer changes; once where nothing was done."""
        ends, since, before = self.clock() + SETTLE, self.clock(), None
        while True:
            diagnosis = self.examine()
            keys, now = _open(diagnosis), self.clock()
            since = since if keys == before else now
            steady = finding.key not in keys and now - since >= STEADY
            if not hopeful or diagnosis.healthy or steady or now > ends:
                return diagnosis
            before = keys
            self.sleep(PAUSE)


def _open(diagnosis: Diagnosis) -> set[tuple[str, str, str]]:
    """Return what is to be mended: a notice is what some findings become when they are."""
    return {each.key for each in diagnosis.findings if each.severity > Severity.NOTICE}


def _next(diagnosis: Diagnosis, tried: set[RepairKey]) -> Finding | None:
    """Return the worst finding that can be mended and whose kind of repair was not tried on its host."""
    for finding in diagnosis.findings:
        if finding.repair and _kind(finding.repair) not in tried:
            return finding
    return None


def _kind(repair: Repair) -> RepairKey:
    return repair.action.value, repair.host, tuple(sorted(repair.parameters.items()))


def _verdict(finding: Finding, after: Diagnosis, error: KbpgError | None) -> RepairVerdict:
    if finding.key not in _open(after) and not (error and _hidden(finding, after)):
        return RepairVerdict.MENDED
    if isinstance(error, Refused):
        return RepairVerdict.REFUSED
    return RepairVerdict.FAILED if error else RepairVerdict.USELESS


def _hidden(finding: Finding, after: Diagnosis) -> bool:
    """Return whether a fault of its host, of any for one of the cluster, may be why a finding is no longer shown."""
    faults = {each.host for each in after.of(*HOST_FAULT)}
    return bool(faults if finding.host == CLUSTER else faults & {finding.host, *finding.about})
