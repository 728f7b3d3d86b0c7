"""`kbpg status --html`: a self-contained page that escapes all text from hosts."""

import re
from dataclasses import replace

import pytest
from tests.unit.cli.test_status_screen import ALL, GONE, HEALTHY, HOST_LOST, changed, proxy, replica

from kbpg.cli.report.status import describe_outage_advice, render_html
from kbpg.health.status import ClusterStatus
from kbpg.services.quorum import ConsensusSummary


def test_page_is_self_contained() -> None:
    page = render_html(HEALTHY, [("raft", "3 of 3 members")])
    assert "Healthy: primary db-master-01" in page
    assert "3 of 3 members" in page
    assert re.findall(r'(?:src|href)="(?!data:|#)', page) == []
    assert "<script" not in page
    assert "http-equiv" not in page
    assert "Generated <time" in page
    assert "</time>, not refreshed" in page


def test_refreshing_page_reloads_itself() -> None:
    assert '<meta http-equiv="refresh" content="2">' in render_html(HEALTHY, [], every=2.0)
    assert '<meta http-equiv="refresh" content="1">' in render_html(HEALTHY, [], every=0.3)


def test_refreshing_page_has_a_staleness_limit() -> None:
    page = render_html(HEALTHY, [], every=2.0)
    assert f'data-written="{HEALTHY.at.isoformat()}" data-limit="16"' in page
    assert 'data-limit="190"' in render_html(HEALTHY, [], every=60.0)


def test_problems_come_before_the_topology() -> None:
    page = render_html(HOST_LOST, [])
    assert page.index("Problems</h2>") < page.index("Topology</h2>")
    assert all(problem.title in page for problem in HOST_LOST.health.listed_problems)


def test_text_from_hosts_is_escaped() -> None:
    members = (
        replace(HEALTHY.health.state.members[0], state='<img src=x onerror="alert(1)">'),
        *HEALTHY.health.state.members[1:],
    )
    page = render_html(replace(changed(HEALTHY, members=members), cluster="a<b"), [("x", "<script>")])
    assert "<img" not in page
    assert "<script" not in page
    assert "a&lt;b" in page


LATE = proxy(1, routes_to=None, haproxy_problem="no response within 2 s")
LONE = changed(GONE, consensus=ConsensusSummary(None, False, 5, 3, 1))


@pytest.mark.parametrize(
    ("status", "said"),
    [
        (GONE, "Writes are unavailable. A replica should be promoted within 26 s of the fault"),
        (changed(GONE, paused=True), "kbpg resume"),
        (LONE, "Start those that are down"),
        (changed(GONE, proxies=(proxy(1), proxy(2))), "HAProxy still sends writes to db-master-01"),
        (changed(GONE, proxies=(LATE, LATE)), "hosts may just be slow"),
        (ALL["nothing-answers"][0], "All hosts are unreachable"),
        (ALL["two-leaders"][0], "More than one node is a primary"),
        (ALL["still-read-only"][0], "Writes are unavailable. If this persists"),
    ],
)
def test_outage_advice_says_whether_recovery_is_automatic(status: ClusterStatus, said: str) -> None:
    assert said in describe_outage_advice(status)
    assert said in render_html(status, [])


def test_cluster_that_accepts_writes_has_no_outage_advice() -> None:
    assert describe_outage_advice(HEALTHY) == describe_outage_advice(HOST_LOST) == ""


def test_running_replica_that_is_not_streaming_is_marked_bad() -> None:
    running = replace(replica(1), state="running")
    page = render_html(changed(HEALTHY, members=(HEALTHY.health.state.members[0], running, replica(2))), [])
    assert '<tspan class="bad">running, not streaming</tspan>' in page


def test_proxy_without_a_primary_has_a_broken_line() -> None:
    page = render_html(changed(HEALTHY, proxies=(proxy(1, routes_to=()), proxy(2))), [])
    wide = page.split("<svg")[1]
    assert wide.count('class="line broken"') == 1
    assert wide.count('class="line writes"') == 1
