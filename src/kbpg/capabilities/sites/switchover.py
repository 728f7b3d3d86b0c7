"""Make the standby the source and the source its standby, while the clients of both sites are paused."""

import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field

from kbpg.capabilities.cdc.site_change import mark_slots_lost
from kbpg.capabilities.sites.cluster import SiteCluster, next_epoch
from kbpg.cluster.assessment.problem import Blocks
from kbpg.cluster.assessment.queries import AssessmentQueries
from kbpg.cluster.assessment.verdict import assess
from kbpg.cluster.cache_warming import warm_caches
from kbpg.cluster.client_pause import PauseOptions, pause_clients
from kbpg.cluster.combined_sites import combine_sites
from kbpg.cluster.disruption import require_node_returns
from kbpg.cluster.patroni_change import request_patroni_change, require_movable_lock
from kbpg.cluster.pooler_pause import pause_time_limit
from kbpg.cluster.replicas import SERVERS, describe_missing_in_haproxy
from kbpg.cluster.rewinds import await_rewinds
from kbpg.cluster.session_rule import require_short_transactions
from kbpg.cluster.shutdown import PauseDeadline, prepare_shutdown, require_not_stalled
from kbpg.cluster.switchover import await_first_promoted, resume_when_writable
from kbpg.common.errors import KbpgError, NotConverged, Refused
from kbpg.common.phases import Begins, Phase, Progress
from kbpg.engine.model import STOPS_PRIMARY, Runtime
from kbpg.services.sql_facts import RowsFact
from kbpg.services.state_file import IMPORT_STATE

MAX_LAG = 5.0
"""Seconds; clients wait while the standby replays the rest."""
READY_TIMEOUT = 30.0
RECHECK_AFTER = 10.0
"""Seconds of cache warming and checkpoints after which the sites are checked again."""
GUARD_MARGIN = 3.0
"""Seconds by which kbpg gives up before the pause guards would."""
_SWITCH_WAL = """
select (pg_logical_emit_message(true, 'kbpg', 'before a switchover') - '0/0')::bigint
  from (select case when current_setting('archive_mode') <> 'off' then pg_switch_wal() end offset 0) as switched
"""


class SiteSwitchoverPhase(Phase):
    """The sites' consensus stores hold the state. Once the source is demoted, the nodes finish without kbpg."""

    ANNOUNCE = Begins("switchover from site {old} to site {new}")
    DEMOTE = Begins()
    AWAIT_PROMOTION = Begins()
    RESUME_CLIENTS = Begins()
    CONFIRM = Begins("waiting for site {old} to stream")


@dataclass
class SiteSwitchover:
    """`waited` is how long the clients of each proxy were paused, and `problems` why some may wait longer."""

    source: str
    standby: str
    leader: str = ""
    changed: bool = False
    waited: dict[str, float] = field(default_factory=dict)
    problems: dict[str, str] = field(default_factory=dict)


def switch_sites(old: SiteCluster, new: SiteCluster) -> SiteSwitchover:
    """Repeating it after an interruption or a success is safe."""
    for each in (old, new):
        if each.read_state().fenced:
            raise Refused(f"site {each.name} is fenced", hint=each.command("site", "rejoin"))
        each.require_not_paused()
    for former, successor in ((old, new), (new, old)):
        if successor.read_state().standby and (
            epoch := former.read_state().releasing or successor.read_state().expects
        ):
            _cancel_unless_promoted(former, successor, epoch)
    done = SiteSwitchover(new.name, old.name, changed=new.read_state().standby)
    if done.changed:
        _switch(old, new, done)
    Progress(old.runtime.report).begin(SiteSwitchoverPhase.CONFIRM, old=old.name)
    done.leader = new.await_writable()
    old.await_leader("stream", lambda report: report.standby and report.streaming and not report.releasing)
    mark_slots_lost(old.runtime, old.read()[0])
    return done


def _switch(old: SiteCluster, new: SiteCluster, done: SiteSwitchover) -> None:
    both = combine_sites(old.runtime, new.runtime)
    primary = _require_ready(old, new, both)
    checked_at = time.monotonic()
    require_short_transactions(both, STOPS_PRIMARY)
    standby_leader, _ = new.read()
    warm_caches(old.runtime, primary, [new.runtime.hosts[standby_leader]])
    epoch = next_epoch(old.read_state(), new.read_state())
    progress = Progress(both.report)
    progress.begin(SiteSwitchoverPhase.ANNOUNCE, old=old.name, new=new.name)
    checkpoint_seconds = prepare_shutdown(old.runtime, primary)
    if time.monotonic() - checked_at > RECHECK_AFTER:
        primary = _require_ready(old, new, both)
    mark_slots_lost(new.runtime, new.read()[0])
    doing = f"switchover to site {new.name}"
    try:
        new.record(expects=epoch)
        new.await_leader("expect the switchover", lambda report: report.expects == epoch, READY_TIMEOUT)
        with (
            pause_clients(both, primary, doing, PauseOptions(), replicas=[standby_leader]) as clients,
            PauseDeadline(both, primary, clients, checkpoint_seconds) as deadline,
        ):
            progress.begin(SiteSwitchoverPhase.DEMOTE)
            demotion = old.standby_patch(releasing=epoch)
            request_patroni_change(
                old.runtime.context, old.runtime.hosts[primary], "PATCH", "/config", demotion
            )
            progress.begin(SiteSwitchoverPhase.AWAIT_PROMOTION)
            nodes = [name for name in new.runtime.context.db_names if name in new.runtime.hosts]
            leader = await_first_promoted(
                new.runtime, nodes, lambda: deadline.ends - GUARD_MARGIN, threading.Event()
            )
            if not leader:
                raise NotConverged(
                    f"site {new.name} did not confirm in time that it has the last WAL of {primary}"
                )
            progress.begin(SiteSwitchoverPhase.RESUME_CLIENTS)
            done.problems = resume_when_writable(both, leader, clients, deadline.ends, done.waited)
        done.problems |= clients.problems
    except KbpgError as error:
        outcome = f"writes may have stopped: run {old.command('diagnose')}"
        with suppress(KbpgError):
            outcome = (
                f"site {_cancel_unless_promoted(old, new, epoch).name} is the source, and accepts writes"
            )
        error.detail = (*error.detail, outcome)
        raise


def _cancel_unless_promoted(old: SiteCluster, new: SiteCluster, epoch: int) -> SiteCluster:
    """Return the site that accepts writes. The cancellation and the promotion write the same key, so one is first."""
    new.record(expects=None, cancelled=epoch)
    _, state = new.await_leader(
        "cancel the switchover", lambda report: report.cancelled == epoch, READY_TIMEOUT
    )
    if state.standby:
        old.make_source(next_epoch(old.read_state(), state))
    source = old if state.standby else new
    source.await_writable()
    return source


def _require_ready(old: SiteCluster, new: SiteCluster, both: Runtime) -> str:
    """Return the primary."""
    primary, state = old.read()
    if not state.writable:
        raise Refused(
            f"site {old.name} has no primary", hint=f"if it is lost: {new.command('site', 'promote')}"
        )
    require_not_stalled(old.runtime, primary)  # the checks below would hang there
    if IMPORT_STATE.hosts_having(old.runtime.context, IMPORT_STATE.read_all(old.runtime)):
        raise Refused(f"site {old.name} has an unfinished import", hint=old.command("status"))
    require_movable_lock(old.runtime)
    leader, _ = new.await_leader(
        "catch up", lambda report: report.streaming and (report.lag or 0) < MAX_LAG, READY_TIMEOUT
    )
    context = new.runtime.context
    ask = AssessmentQueries.for_nodes(context)
    for _ in new.runtime.poll(READY_TIMEOUT):
        health = assess(context, new.runtime.refresh_facts(ask.by_host(context)), ask)
        if not (problems := health.blocking_for(leader, Blocks.OTHER_NODES)):
            break
    else:
        raise Refused(
            f"site {new.name} is not healthy", detail=list(map(str, problems)), hint=new.command("diagnose")
        )
    facts = both.refresh_facts(dict.fromkeys(both.context.proxy_names, (SERVERS,)))
    for name in context.topology.voters:
        if missing := describe_missing_in_haproxy(both.context, facts, name):
            raise Refused(f"{name} cannot take over: {missing}", hint="run kbpg apply-all at both sites")
    require_node_returns(old.runtime, primary)
    require_node_returns(new.runtime, leader)
    await_rewinds(old.runtime, primary)
    _require_fast_link(old, new, primary)
    return primary


def _require_fast_link(old: SiteCluster, new: SiteCluster, primary: str) -> None:
    """A primary that archives streams the rest of a WAL segment when it shuts down, so rehearse that."""
    fact = RowsFact(old.runtime.context.superuser_login(), "WAL switch", _SWITCH_WAL, live=True)
    if not (rows := old.runtime.read(fact, primary)):
        raise Refused(f"a test write on {primary} failed", hint=old.command("diagnose"))
    try:
        new.await_leader(
            "replay a test write",
            lambda report: report.lsn >= rows[0][0],
            pause_time_limit(old.runtime.context) / 2,
        )
    except NotConverged as error:
        error.detail = (
            "clients would wait too long, so nothing was changed; check the bandwidth between the sites",
        )
        raise
