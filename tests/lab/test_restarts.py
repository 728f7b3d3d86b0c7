"""Raise and lower a parameter that needs a restart: it takes effect on every node, and the plan is then empty."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from tests.lab.conftest import DB, Lab

pytestmark = [pytest.mark.lab, pytest.mark.faults]

SHOW = "docker exec -u 999 patroni psql -h /var/run/postgresql -U kb_admin -d postgres -Atc 'show max_connections'"
LARGER, SMALLER = 800, 790
"""The lab's inventory needs 570, but keeps a higher value from earlier tests with more databases."""


@pytest.fixture(scope="module")
def converged(lab: Lab) -> Iterator[Lab]:
    """A cluster that matches the inventory, before and after."""
    lab.apply()
    yield lab
    lab.apply()
    settled(lab, None)


def settled(lab: Lab, connections: int | None) -> None:
    """Whether all nodes run with this max_connections, no restart is pending, and both replicas stream."""
    lab.await_streaming(30)
    assert {host: lab.rest(host).get("pending_restart", False) for host in DB} == dict.fromkeys(DB, False)
    found = {host: int(value) for host, value in lab.everywhere(SHOW, DB).items()}
    assert len(set(found.values())) == 1, found
    assert connections in (None, found[DB[0]])


def test_max_connections_up_and_down(converged: Lab) -> None:
    lab = converged
    for number, wanted, impact, stays in ((1, LARGER, "switchover", False), (2, SMALLER, "restart", True)):

        def connections(settings: dict[str, Any], wanted: int = wanted) -> None:
            settings.setdefault("postgresql", {})["max_connections"] = wanted

        inventory = lab.edited(lab.directory / f"restarts-{number}.yaml", connections)
        try:
            before = lab.leader()
            planned = lab.kbpg("plan", inventory=inventory)
            assert planned.code == 3, planned.output
            assert f"patroni:config [{impact}]" in planned.out
            lab.apply(inventory)
            settled(lab, wanted)
            assert (lab.leader() == before) is stays
            after = lab.kbpg("plan", inventory=inventory)
            assert after.code == 0, after.output
            assert "plan: no changes" in after.out
        finally:
            inventory.unlink()
