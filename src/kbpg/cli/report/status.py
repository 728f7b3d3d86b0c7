"""Render the cluster's status as a self-contained HTML page, without secrets."""

import functools
import math
from collections.abc import Sequence
from typing import Any

from kbpg.cli.report.acceptance import render_template
from kbpg.cli.report.page_sections import PageSection
from kbpg.cli.report.topology import build_diagrams
from kbpg.cluster.assessment.state import MemberStatus, ProxyStatus, format_replication_lag
from kbpg.health.status import ClusterStatus
from kbpg.services.templates import templates_directory


def stale_after_seconds(every: int) -> int:
    """Return the age in seconds at which a page refreshed every `every` seconds is stale: three missed refreshes."""
    return 3 * every + 10


@functools.cache
def load_script(name: str) -> str:
    return (templates_directory() / "report" / f"{name}.js").read_text("utf-8")


def page_scripts(section_names: Sequence[str]) -> list[str]:
    return [load_script(name) for name in ("stale_banner", "reload", *section_names)]


def render_html(
    status: ClusterStatus,
    facts: list[tuple[str, str]],
    *,
    every: float | None = None,
    sections: Sequence[PageSection] = (),
) -> str:
    """Return the page. `facts` are the labelled lines of the `kbpg status` output.

    With `every`, browsers reload the page after that many seconds, and it shows a warning when it is stale.
    """
    seconds = None if every is None else max(1, round(every))
    state = status.health.state
    leader = state.primary_member
    topology = {
        "leader": state.leader,
        "load_balancer": None,
        "nodes": [_node_to_topology_entry(member, leader) for member in state.members],
        "proxies": [_proxy_to_topology_entry(proxy, leader) for proxy in state.proxies],
    }
    return render_template(
        "status.html.j2",
        [format_replication_lag],
        status=status,
        outlook=describe_outage_advice(status),
        facts=facts,
        every=seconds,
        limit=seconds and stale_after_seconds(seconds),
        load_script=load_script,
        sections=sections,
        drawings=build_diagrams(topology),
    )


def describe_outage_advice(status: ClusterStatus) -> str:
    """Return what to expect and what to do when the cluster does not accept writes; "" if it does."""
    state = status.health.state
    if state.is_serving:
        return ""
    if state.leader is None and any(member.is_primary for member in state.members):
        return "More than one node is a primary. Run kbpg diagnose to compare them."
    if all([member.problem for member in state.members] + [proxy.problem for proxy in state.proxies]):
        return "All hosts are unreachable. Check the network of the machine that runs kbpg first."
    if all(proxy.routes_to is None for proxy in state.proxies):
        return "No HAProxy responded in time either, so hosts may just be slow. If it persists, run kbpg diagnose."
    if state.leader:
        return "Writes are unavailable. If this persists, run kbpg diagnose."
    if routed := {name for proxy in state.proxies for name in proxy.routes_to or ()}:
        return f"HAProxy still sends writes to {', '.join(sorted(routed))}, which may be unreachable only from kbpg."
    if state.paused:
        return "Writes are unavailable, and there is no failover while Patroni is paused. Run kbpg resume."
    if state.consensus is None or not any(member.role == "replica" for member in state.members):
        return "Writes are unavailable."
    if not state.consensus.quorum:
        return f"Writes are unavailable, and failover needs {state.consensus.failover_needs}"
    longest = max((each.high_seconds for each in status.predicted), default=0.0)
    within = f" within {math.ceil(longest)} s of the fault" if longest else ""
    return f"Writes are unavailable. A replica should be promoted{within}; if not, run kbpg diagnose."


def _node_to_topology_entry(member: MemberStatus, leader: MemberStatus | None) -> dict[str, Any]:
    state, problem = member.state, member.problem
    if problem is None and member.answers is False:
        state, problem = "not responding", "PostgreSQL is not responding"
    elif problem is None and member.is_primary and member.read_only:
        state, problem = "read-only", "PostgreSQL is still read-only"
    elif problem is None and leader and not member.is_primary and not member.is_following:
        state = f"{state}, not streaming"
        problem = "not streaming from the primary"
    return {
        "name": member.name,
        "address": member.address,
        "role": member.role,
        "state": state,
        "timeline": member.timeline,
        "lag_bytes": member.lag_bytes,
        "synchronous": "sync" if member.sync else None,
        "problem": problem,
    }


def _proxy_to_topology_entry(proxy: ProxyStatus, leader: MemberStatus | None) -> dict[str, Any]:
    routes = proxy.routes_to
    return {
        "name": proxy.name,
        "address": proxy.address,
        "haproxy": None if proxy.haproxy and proxy.haproxy_problem else proxy.haproxy,
        "pgbouncer": None if proxy.pgbouncer and proxy.pgbouncer_problem else proxy.pgbouncer,
        "paused": bool(proxy.paused),
        "finds_leader": routes is None or leader is None or routes == (leader.name,),
        "problem": proxy.problem,
    }
