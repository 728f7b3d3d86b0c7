"""Format the cluster's status as a screen of text, and as JSON."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from typing import Any

from kbpg.cli.console import (
    WIDTH,
    Line,
    Row,
    Style,
    align_columns,
    join_and_wrap,
    truncate,
    with_leading_blank_line,
)
from kbpg.cluster.assessment.problem import Problem
from kbpg.cluster.assessment.promises import Outcome, Promise
from kbpg.cluster.assessment.state import (
    MemberStatus,
    ProxyStatus,
    format_replication_lag,
)
from kbpg.cluster.assessment.verdict import ClusterVerdict
from kbpg.cluster.assessment.verifications import PromiseStatus, summarize_promises
from kbpg.cluster.single_copy import describe_continuing_alone
from kbpg.common.meter import format_estimate
from kbpg.health.status import ClusterStatus, DowntimePrediction, Endpoints

SCREEN_HEIGHT = 30
"""Screen height in lines, for five hosts. Problems that do not fit are only counted."""
_VERDICT_STYLES = {
    ClusterVerdict.HEALTHY: Style.GOOD,
    ClusterVerdict.DEGRADED: Style.WARNING,
    ClusterVerdict.DOWN: Style.BAD,
    ClusterVerdict.UNKNOWN: Style.WARNING,
}


def format_status_screen(status: ClusterStatus) -> list[Line]:
    """Return the status screen: a one-line summary first, the problems and notes last."""
    state = status.health.state
    shown = [
        Line(_format_headline(status), _VERDICT_STYLES[status.health.verdict]),
        *(Line(text, Style.QUIET) for text in join_and_wrap(_format_time_and_versions(status))),
        Line(),
        *align_columns(
            [
                _MEMBER_HEAD,
                *(
                    _member_table_row(member, standby_site=bool(state.source_nodes))
                    for member in state.members
                ),
            ]
        ),
        Line(),
        *align_columns([_PROXY_HEAD, *(_proxy_table_row(proxy) for proxy in state.proxies)]),
        *with_leading_blank_line(
            [Line(truncate(f"{name:<9}  {text}")) for name, text in labelled_summary_lines(status)]
        ),
    ]
    notes = [Line(truncate(f"note: {note}"), Style.QUIET) for note in _collect_notes(status)]
    hints = _format_hints(status)
    used = len(shown) + (len(notes) + 1 if notes else 0) + max(len(hints), 1)
    problems = [*_format_problems(status.health.listed_problems, SCREEN_HEIGHT - used), *hints]
    if not hints:
        notes.append(
            Line("note: kbpg diagnose also checks disks, certificates, settings and data", Style.QUIET)
        )
    return [*shown, *with_leading_blank_line(problems), *with_leading_blank_line(notes)]


def status_to_json(status: ClusterStatus) -> dict[str, Any]:
    """Return what `--json` prints; its keys are in docs/json.md."""
    health = status.health
    state = asdict(status.health.state)
    return {
        "cluster": status.cluster,
        "at": status.at.isoformat(timespec="milliseconds"),
        "status": health.verdict.value,
        "summary": health.summary,
        "serves": health.state.accepts_writes,
        "problems": [{"title": each.title, "detail": each.detail} for each in health.listed_problems],
        **{key: state[key] for key in ("leader", "problem", "members", "proxies", "virtual_ip")},
        **{key: state[key] for key in ("rpo_zero", "synchronous", "paused", "max_lag", "failover")},
        "raft": state["consensus"],
        "endpoints": status.endpoints and asdict(status.endpoints),
        "predicted": [asdict(each) for each in status.predicted],
        "promises": {name.value: asdict(each) for name, each in summarize_promises(health).items()},
        "notes": status.notes,
        **{key: value for section in status.sections for key, value in section.json.items()},
    }


def _format_hints(status: ClusterStatus) -> list[Line]:
    state = status.health.state
    if state.leader and state.commits_blocked:
        return [
            Line("hint: kbpg diagnose shows how to bring a replica back", Style.HINT),
            Line(describe_continuing_alone("kbpg", state.leader), Style.HINT),
        ]
    if status.health.verdict is ClusterVerdict.HEALTHY:
        return []
    return [Line("hint: kbpg diagnose shows the cause and the fix", Style.HINT)]


def _format_headline(status: ClusterStatus) -> str:
    text = f"{status.health.verdict}: {status.health.summary}"
    titles = [problem.title for problem in status.health.listed_problems]
    promises = summarize_promises(status.health)
    unknown = sum(each.outcome is Outcome.UNKNOWN for each in promises.values())
    if unknown and status.health.verdict is ClusterVerdict.HEALTHY:
        text += f"; {unknown} of {len(promises)} promises not verified"
    for count in range(len(titles), 0, -1):
        more = f" and {len(titles) - count} more" if count < len(titles) else ""
        whole = f"{text}; {'; '.join(titles[:count])}{more}"
        if len(whole) <= WIDTH:
            return whole
    counted = f"{text}; {len(titles)} problem{'s' if len(titles) > 1 else ''}"
    return counted if titles and len(counted) <= WIDTH else truncate(text)


def _format_time_and_versions(status: ClusterStatus) -> list[str]:
    state = status.health.state
    parts = [
        _format_component_version("PostgreSQL", [(m.name, m.postgresql) for m in state.members]),
        _format_component_version("Patroni", [(m.name, m.patroni) for m in state.members]),
        _format_component_version("PgBouncer", [(p.name, p.pgbouncer_version) for p in state.proxies]),
    ]
    # In the local time zone
    at = status.at.astimezone().strftime("%H:%M:%S")
    return [f"{status.cluster} at {at}", *(part for part in parts if part)]


def _format_component_version(what: str, found: Iterable[tuple[str, str | None]]) -> str:
    """Return the most common version and any hosts that differ: `PostgreSQL 16.11 (16.14 on db-3)`."""
    by_version: dict[str, list[str]] = {}
    for name, version in found:
        if version:
            by_version.setdefault(version, []).append(name)
    if not by_version:
        return ""
    first, *others = sorted(by_version, key=lambda version: -len(by_version[version]))
    differing = ", ".join(f"{version} on {', '.join(by_version[version])}" for version in others)
    return f"{what} {first}" + (f" ({differing})" if differing else "")


_MEMBER_HEAD: Row = (Style.TITLE, ("node", "address", "role", "state", "timeline", "lag"))
_PROXY_HEAD: Row = (
    Style.TITLE,
    ("proxy", "address", "haproxy", "pgbouncer", "clients", "waiting", "servers"),
)


def _member_table_row(member: MemberStatus, *, standby_site: bool) -> Row:
    unresponsive = member.answers is False and member.state in ("running", "streaming")
    state = "not responding" if unresponsive else member.state
    timeline = "-" if member.timeline is None else str(member.timeline)
    cells = (
        member.name,
        member.address,
        "standby leader" if standby_site and member.is_primary else _role_label(member),
        state,
        timeline,
        format_replication_lag(member),
    )
    well = member.is_primary or member.is_following
    return (Style.PLAIN if well and member.answers is not False else Style.WARNING), cells


def _role_label(member: MemberStatus) -> str:
    if member.replica_only and member.role == "replica" and not member.sync:
        return "delayed" if member.delay_seconds else "replica only"
    return {
        "leader": "primary",
        "replica": "sync standby" if member.sync else "replica",
    }.get(member.role, "-")


def _proxy_table_row(proxy: ProxyStatus) -> Row:
    haproxy = _describe_haproxy_state(proxy)
    pgbouncer = _describe_pgbouncer_state(proxy)
    well = bool(proxy.routes_to) and pgbouncer == "up"
    return (Style.PLAIN if well else Style.WARNING), (
        proxy.name,
        proxy.address,
        haproxy,
        pgbouncer,
        *_format_pool_totals(proxy),
    )


def _describe_haproxy_state(proxy: ProxyStatus) -> str:
    if proxy.problem:
        return "unreachable"
    if proxy.haproxy is False:
        return "down"
    if proxy.routes_to is None:
        return "no answer"
    return f"up → {', '.join(proxy.routes_to) or 'no backend'}"


def _describe_pgbouncer_state(proxy: ProxyStatus) -> str:
    if proxy.problem:
        return "unreachable"
    if proxy.pgbouncer is False:
        return "down"
    if proxy.pools is None:
        return "no answer" if proxy.pgbouncer_problem or proxy.pgbouncer is None else "open"
    return "paused" if proxy.paused else "up"


def _format_pool_totals(proxy: ProxyStatus) -> tuple[str, str, str]:
    """Return clients, waiting clients and server connections of all pools."""
    if proxy.pools is None:
        return "-", "-", "-"
    active = sum(pool.clients_active for pool in proxy.pools)
    waiting = sum(pool.clients_waiting for pool in proxy.pools)
    used = sum(pool.servers_active for pool in proxy.pools)
    idle = sum(pool.servers_idle for pool in proxy.pools)
    wait = f"{waiting}, {proxy.longest_client_wait:.1f} s" if waiting else "0"
    return f"{active} active", wait, f"{used} active, {idle} idle"


def labelled_summary_lines(status: ClusterStatus) -> Iterable[tuple[str, str]]:
    state = status.health.state
    if summary := state.consensus:
        yield summary.title.lower(), summary.describe()
    if status.endpoints:
        yield "endpoints", _describe_endpoints(status.endpoints)
        if found := state.virtual_ip:
            no_proxy = "no responding proxy" if found.unchecked else "no proxy"
            yield "address", f"{found.address} is on {', '.join(found.holders) or no_proxy}"
        yield from (("reads", text) for text in _describe_read_routing(state.proxies, status.endpoints))
    if status.predicted:
        yield "predicted", _describe_predicted_rto(status.predicted)
    for section in status.sections:
        yield from section.lines
    yield from _describe_promises(summarize_promises(status.health))


_PROMISE_LABELS = {Outcome.OK: "verified", Outcome.FAILED: "broken", Outcome.UNKNOWN: "unknown"}


def _describe_promises(promises: Mapping[Promise, PromiseStatus]) -> Iterable[tuple[str, str]]:
    """Yield one line for each outcome. The reasons for failures are among the problems."""
    for outcome, label in _PROMISE_LABELS.items():
        matching = {name: each for name, each in promises.items() if each.outcome is outcome}
        text = ", ".join(f"{name}{_format_age(each.age_seconds)}" for name, each in matching.items())
        if outcome is Outcome.UNKNOWN and matching:
            text += f" ({next(iter(matching.values())).detail})"
        if matching:
            yield label, text


def _format_age(seconds: float | None) -> str:
    if seconds is None:
        return ""
    return " now" if seconds < 1 else f" {format_estimate(seconds)} ago"


def _describe_endpoints(endpoints: Endpoints) -> str:
    ports = f"{endpoints.pooled} pooled, {endpoints.direct} direct, {endpoints.read_only} read-only"
    return f"{ports}; at {', '.join(endpoints.addresses)}"


def _describe_read_routing(proxies: Sequence[ProxyStatus], endpoints: Endpoints) -> Iterable[str]:
    """Yield one line with the nodes that serve reads, naming any proxies that route differently."""
    instead = (
        "the primary (no replica available)" if endpoints.fallback == "primary" else "no replica available"
    )
    by_nodes: dict[str, list[str]] = {}
    for proxy in proxies:
        if proxy.reads_from is not None:
            by_nodes.setdefault(", ".join(proxy.reads_from) or instead, []).append(proxy.name)
    if by_nodes:
        first, *others = sorted(by_nodes, key=lambda nodes: -len(by_nodes[nodes]))
        yield "; ".join([first, *(f"{', '.join(by_nodes[nodes])}: {nodes}" for nodes in others)])


def _collect_notes(status: ClusterStatus) -> list[str]:
    restarts = [member.name for member in status.health.state.members if member.pending_restart]
    waiting = [f"changed settings need a restart on {', '.join(restarts)}"] if restarts else []
    return [*waiting, *status.notes]


_FAULT_LABELS = {
    "postgresql-crash": "crash",
    "leader-power-cut": "power cut",
    "leader-network-cut": "network cut",
    "switchover": "switchover",
}
"""Short labels for the primary's fault types."""


def _describe_predicted_rto(found: Sequence[DowntimePrediction]) -> str:
    usual = [f"{_FAULT_LABELS.get(each.fault, each.fault)} {each.usual_seconds:.0f} s" for each in found]
    worst = [str(math.ceil(each.high_seconds)) for each in found]
    return f"RTO {', '.join(usual)} (up to {', '.join(worst)} s)"


def _format_problems(problems: Sequence[Problem], max_lines: int) -> list[Line]:
    """Return as many problems as fit in `max_lines` lines, but at least one."""
    count = len(problems) if len(problems) <= max_lines - 1 else max(1, max_lines - 2)
    shown = [Line(truncate(str(problem)), Style.WARNING) for problem in problems[:count]]
    if count < len(problems):
        shown.append(Line(f"and {len(problems) - count} more", Style.WARNING))
    return shown
