"""`kbpg status --html`: one page, whole by itself, with texts of others as text."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest
from tests.unit.cli.test_status_screen import ALL, GONE, HEALTHY, HOST_LOST, proxy, replica

from kbpg.health.status import ClusterStatus, RaftSummary
from kbpg.report.status import describe_outage_advice, render_html


def test_the_page_is_whole_by_itself_and_loads_nothing() -> None:
    page = render_html(HEALTHY, [("raft", "3 of 3 members")])
    assert "Healthy: db-master-01 leads" in page
    assert "3 of 3 members" in page
    assert re.findall(r'(?:src|href)="(?!data:|#)', page) == []
    assert "<script" not in page
    assert "http-equiv" not in page
    assert "Written <time" in page
    assert "</time>, once" in page


def test_a_page_that_stays_current_is_loaded_again() -> None:
    assert '<meta http-equiv="refresh" content="2">' in render_html(HEALTHY, [], every=2.0)
    assert '<meta http-equiv="refresh" content="1">' in render_html(HEALTHY, [], every=0.3)


def test_a_page_that_stays_current_knows_when_it_is_old() -> None:
    page = render_html(HEALTHY, [], every=2.0)
    assert f'data-written="{HEALTHY.at.isoformat()}" data-limit="16"' in page
    assert 'data-limit="190"' in render_html(HEALTHY, [], every=60.0)


def test_what_is_wrong_is_said_before_the_picture() -> None:
    page = render_html(HOST_LOST, [])
    assert page.index("What is wrong") < page.index("Topology</h2>")
    assert all(problem.title in page for problem in HOST_LOST.problems)


def test_texts_of_others_stay_text() -> None:
    members = (replace(HEALTHY.members[0], state='<img src=x onerror="alert(1)">'), *HEALTHY.members[1:])
    page = render_html(replace(HEALTHY, members=members, cluster="a<b"), [("x", "<script>")])
    assert "<img" not in page
    assert "<script" not in page
    assert "a&lt;b" in page


LATE = proxy(1, routes_to=None, haproxy_problem="no answer within 2 s")
LONE = replace(GONE, raft=RaftSummary(None, False, 5, 3, 1))


@pytest.mark.parametrize(
    ("status", "said"),
    [
        (GONE, "Nobody can write. A replica should take over by itself within 26 s of the fault"),
        (replace(GONE, paused=True), "kbpg resume"),
        (LONE, "start them again"),
        (replace(GONE, proxies=(proxy(1), proxy(2))), "HAProxy still sends writes to db-master-01"),
        (replace(GONE, proxies=(LATE, LATE)), "maybe only the answers are late"),
        (ALL["nothing-answers"][0], "kbpg reaches no host"),
        (ALL["two-leaders"][0], "Writes may go to either"),
        (ALL["still-read-only"][0], "Nobody can write. If it stays so"),
    ],
)
def test_who_finds_it_down_reads_whether_it_mends_itself(status: ClusterStatus, said: str) -> None:
    assert said in describe_outage_advice(status)
    assert said in render_html(status, [])


def test_a_cluster_that_takes_writes_has_no_outlook() -> None:
    assert describe_outage_advice(HEALTHY) == describe_outage_advice(HOST_LOST) == ""


def test_a_replica_that_runs_and_follows_nobody_looks_broken() -> None:
    running = replace(replica(1), state="running")
    page = render_html(replace(HEALTHY, members=(HEALTHY.members[0], running, replica(2))), [])
    assert '<tspan class="bad">running, not streaming</tspan>' in page


def test_no_line_leads_from_a_proxy_that_finds_no_leader() -> None:
    page = render_html(replace(HEALTHY, proxies=(proxy(1, routes_to=()), proxy(2))), [])
    wide = page.split("<svg")[1]
    assert wide.count('class="line broken"') == 1
    assert wide.count('class="line writes"') == 1
