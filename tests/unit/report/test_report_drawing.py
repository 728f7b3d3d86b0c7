"""Topology diagrams: nothing overlaps or overflows, whatever the size of the cluster."""

from itertools import combinations
from typing import Any

import pytest

from kbpg.cli.report.topology import (
    CARD_HEIGHT,
    CARD_WIDTH,
    TopologyDiagram,
    build_narrow_diagram,
    build_wide_diagram,
    describe_topology,
)


def topology(nodes: int, proxies: int, leader: int | None = 0, **first: Any) -> dict[str, Any]:
    def node(index: int) -> dict[str, Any]:
        leads = index == leader
        return {
            "name": f"db-{index}",
            "address": f"192.0.2.{index}",
            "role": "leader" if leads else "replica",
            "state": "running" if leads else "streaming",
            "timeline": 3,
            "lag_bytes": None if leads else 42,
            "synchronous": None if leads else "quorum",
            "problem": None,
        }

    found = [node(index) for index in range(nodes)]
    found[0] |= first
    return {
        "leader": None if leader is None else f"db-{leader}",
        "load_balancer": None,
        "ports": {},
        "nodes": found,
        "proxies": [
            {
                "name": f"p-{i}",
                "address": f"192.0.2.{100 + i}",
                "haproxy": True,
                "pgbouncer": i != 1,
                "problem": None,
            }
            for i in range(proxies)
        ],
    }


@pytest.mark.parametrize("draw", [build_wide_diagram, build_narrow_diagram])
@pytest.mark.parametrize(("nodes", "proxies"), [(3, 1), (3, 2), (5, 3), (7, 2), (3, 5)])
def test_cards_are_within_bounds_and_do_not_overlap(draw: Any, nodes: int, proxies: int) -> None:
    drawing: TopologyDiagram = draw(topology(nodes, proxies, leader=nodes - 1))
    assert len(drawing.cards) == nodes + proxies
    for card in drawing.cards:
        assert card.x >= 0
        assert card.x + CARD_WIDTH <= drawing.width
        assert card.y >= 0
        assert card.y + CARD_HEIGHT <= drawing.height
    for one, other in combinations(drawing.cards, 2):
        assert abs(one.x - other.x) >= CARD_WIDTH or abs(one.y - other.y) >= CARD_HEIGHT


def test_narrow_diagram_fits_a_phone_without_scaling() -> None:
    assert build_narrow_diagram(topology(7, 3)).width <= 390 - 2 * 14 - 2 * 8 - 2


def test_lines_connect_proxies_to_the_primary_and_the_primary_to_replicas() -> None:
    kinds = [line.kind for line in build_wide_diagram(topology(3, 2)).lines]
    assert kinds.count("entry") == 1
    assert kinds.count("writes") == 1
    assert kinds.count("replication") == 2
    assert kinds.count("broken") == 2  # the proxy whose PgBouncer does not answer, on both its sides


def test_without_a_primary_no_writes_or_replication_are_drawn() -> None:
    for drawing in (
        build_wide_diagram(topology(3, 2, leader=None)),
        build_narrow_diagram(topology(3, 2, leader=None)),
    ):
        assert not {line.kind for line in drawing.lines} & {"writes", "replication"}
        assert drawing.nowhere == "no primary found"
        assert {card.kind for card in drawing.cards if card.role == "replica"} == {"waiting"}
    assert build_wide_diagram(topology(3, 2)).nowhere == build_narrow_diagram(topology(3, 2)).nowhere == ""


def test_unreachable_node_is_drawn_as_down() -> None:
    lost = topology(3, 2, leader=1, role="unknown", state="no answer", problem="no answer from db-0:22")
    card = next(card for card in build_wide_diagram(lost).cards if card.name == "db-0")
    assert card.kind == "down"
    assert card.words[0] == ("no answer", "bad")
    assert card.title == "db-0: no answer from db-0:22"


def test_long_name_is_truncated_and_shown_in_full_in_the_title() -> None:
    name = "db-with-a-name-of-sixty-three-characters"
    card = next(c for c in build_wide_diagram(topology(3, 2, name=name)).cards if c.name == name)
    assert card.truncated_name.endswith("…")
    assert len(card.truncated_name) <= 21
    assert name in card.title


def test_topology_has_a_text_description() -> None:
    words = describe_topology(topology(3, 2))
    assert words.startswith("Applications connect to the proxies p-0, p-1, which route to the primary.")
    assert "db-1: replica, streaming, 42 bytes behind" in words


def test_load_balancer_is_the_entry_point() -> None:
    assert (
        build_wide_diagram({**topology(3, 2), "load_balancer": "192.0.2.10"}).entry
        == "load balancer 192.0.2.10"
    )
