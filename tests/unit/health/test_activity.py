"""Blocking sessions on the primary, as `kbpg activity` shows them."""

from typing import Any

import pytest

from kbpg.cli.inspecting.activity import _format_sessions
from kbpg.health.activity import ActiveSession, find_blocking_sessions
from kbpg.inventory.services import Ports


def working(pid: int, *blocked_by: int, state: str = "active", client: str = "192.0.2.9") -> ActiveSession:
    return ActiveSession(
        pid, "kb_app", "shop", "web", client, state, 75.0, 2.0, "", blocked_by, "update t\n set a = 1"
    )


def test_blocking_session_is_listed_once_with_all_sessions_it_blocks() -> None:
    holder, alone = working(1, state="idle in transaction"), working(9)
    first, second = working(2, 1), working(3, 2)
    assert list(find_blocking_sessions([first, second, holder, alone])) == [(holder, [first, second])]


def test_no_session_is_listed_if_none_is_blocked() -> None:
    assert list(find_blocking_sessions([working(1), working(2)])) == []


def test_output_shows_the_blocking_session_and_how_to_terminate_it() -> None:
    shown = [
        line.text
        for line in _format_sessions([working(1, state="idle in transaction"), working(2, 1)], whole=False)
    ]
    assert (
        "1 session is blocked by pid 1: kb_app from 192.0.2.9 (web), idle in transaction, transaction age 75.0 s"
        in shown
    )
    assert "to terminate it: kbpg psql -- -d postgres -c 'select pg_terminate_backend(1)'" in shown
    assert any("update t set a = 1" in line for line in shown), "on one line"


def test_client_address_is_resolved_through_pgbouncer(monkeypatch: pytest.MonkeyPatch) -> None:
    from types import SimpleNamespace

    from kbpg.health import activity

    row = (7, "kb_app", "shop", "", "192.0.2.11", "active", 1.0, 1.0, "", [], b"select 1", "UTF8")
    answers: dict[str, list[dict[str, Any]]] = {
        "CLIENTS": [
            {"process": 1, "ptr": "0x1", "addr": "192.0.2.77"},
            {"process": 2, "ptr": "0x1", "addr": "192.0.2.78"},
        ],
        "SERVERS": [
            {"process": 1, "link": "0x1", "remote_pid": 7, "port": 5432},
            {"process": 1, "link": "", "remote_pid": 8, "port": 5432},
            {"process": 2, "link": "0x1", "remote_pid": 7, "port": 5433},  # the same pid on a replica
        ],
    }
    monkeypatch.setattr(activity, "find_primary", lambda runtime: "db-1")
    monkeypatch.setattr(activity, "query_node", lambda runtime, node, query: [row])
    monkeypatch.setattr(activity.pgbouncer, "run_show_command", lambda context, host, what: answers[what])
    context = SimpleNamespace(proxy_names=["proxy-1"], inventory=SimpleNamespace(ports=Ports()))
    runtime: Any = SimpleNamespace(context=context, hosts={"proxy-1": None})
    (found,) = activity.list_active_sessions(runtime)
    assert found.client == "192.0.2.77 via proxy-1"
