"""Lay out the cards and lines of the SVG topology diagram, for wide and for narrow screens."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

CARD_WIDTH, CARD_HEIGHT, CARD_GAP = 232, 92, 28
"""The size of a card and the gap between cards, in SVG units (pixels when unscaled)."""
MARGIN = 12
ENTRY_BOX_HEIGHT = 36
"""Height of the box at the top, which stands for the applications or the load balancer."""
ROW_GAP = 62
"""Height of the space between two rows, for the lines and their label."""
REPLICATION_ARC_HEIGHT = 50
"""Height of the space below the nodes, for the replication lines."""
MAX_NAME_LENGTH = 21
"""Characters of a name that fit on a card beside its role."""
NARROW_LAYOUT_INDENT = 26
"""Indentation of the cards in the narrow layout, which leaves space for the replication lines."""
NO_PRIMARY_TEXT = "no primary found"
"""Shown between the proxies and the nodes in place of the lines for writes."""


@dataclass(frozen=True)
class HostCard:
    """A host's box. `words` are its status labels as (text, CSS class); `aside` is shown next to the address."""

    x: float
    y: float
    name: str
    role: str
    kind: str
    address: str
    words: tuple[tuple[str, str], ...]
    title: str
    aside: str = ""

    @property
    def truncated_name(self) -> str:
        return self.name if len(self.name) <= MAX_NAME_LENGTH else f"{self.name[: MAX_NAME_LENGTH - 1]}…"


@dataclass(frozen=True)
class ConnectionLine:
    path: str
    kind: str


@dataclass(frozen=True)
class TopologyDiagram:
    """One SVG diagram. The box for the applications is at (`entry_x`, `entry_y`), `entry_width` wide.

    Without a primary, the text `nowhere` is shown at (`nowhere_x`, `nowhere_y`), between the proxies and the nodes.
    """

    width: float
    height: float
    entry: str
    entry_x: float
    cards: tuple[HostCard, ...]
    lines: tuple[ConnectionLine, ...]
    description: str
    nowhere: str
    nowhere_x: float
    nowhere_y: float
    entry_y: float = MARGIN
    entry_width: float = CARD_WIDTH


def build_diagrams(topology: dict[str, Any]) -> dict[str, TopologyDiagram]:
    return {"wide": build_wide_diagram(topology), "tall": build_narrow_diagram(topology)}


def build_wide_diagram(topology: dict[str, Any]) -> TopologyDiagram:
    """Lay out the diagram in rows: applications, proxies, nodes, and replication lines below them."""
    nodes, proxies = topology["nodes"], topology["proxies"]
    width = 2 * MARGIN + _row_width(max(len(nodes), len(proxies)))
    proxy_y = MARGIN + ENTRY_BOX_HEIGHT + ROW_GAP
    node_y = proxy_y + CARD_HEIGHT + ROW_GAP
    ups = _lay_out_card_row(proxies, _build_proxy_card, width, proxy_y)
    downs = _lay_out_card_row(nodes, partial(_build_node_card, led=bool(topology["leader"])), width, node_y)
    middle = width / 2
    lines = [
        ConnectionLine(
            _curve_svg_path(middle, MARGIN + ENTRY_BOX_HEIGHT, _card_centre_x(card), proxy_y),
            _line_css_class(card, "entry"),
        )
        for card in ups
    ]
    leaders = [card for card in downs if card.role == "leader"]
    for leader in leaders:
        lines += [
            ConnectionLine(
                _curve_svg_path(_card_centre_x(card), proxy_y + CARD_HEIGHT, _card_centre_x(leader), node_y),
                _line_css_class(card, "writes") if proxy.get("finds_leader", True) else "broken",
            )
            for proxy, card in zip(proxies, ups, strict=True)
        ]
        lines += [
            _replication_arc(leader, card, node_y + CARD_HEIGHT) for card in downs if card.role == "replica"
        ]
    return TopologyDiagram(
        width,
        node_y + CARD_HEIGHT + (REPLICATION_ARC_HEIGHT if leaders and len(downs) > 1 else 0) + MARGIN,
        _entry_box_label(topology),
        middle - CARD_WIDTH / 2,
        (*ups, *downs),
        tuple(lines),
        describe_topology(topology),
        "" if leaders else NO_PRIMARY_TEXT,
        middle,
        node_y - ROW_GAP / 2 + 5,
    )


def build_narrow_diagram(topology: dict[str, Any]) -> TopologyDiagram:
    """Lay out the diagram in one column, the primary above its replicas."""
    nodes = sorted(topology["nodes"], key=lambda node: node["role"] != "leader")
    proxies = topology["proxies"]
    x, proxy_y, step = MARGIN + NARROW_LAYOUT_INDENT, MARGIN + ENTRY_BOX_HEIGHT + 26, CARD_HEIGHT + 10
    node_y = proxy_y + len(proxies) * step + 18
    ups = [_build_proxy_card(proxy, x, proxy_y + index * step) for index, proxy in enumerate(proxies)]
    led = bool(topology["leader"])
    downs = [_build_node_card(node, x, node_y + index * step, led=led) for index, node in enumerate(nodes)]
    middle = x + CARD_WIDTH / 2
    lines = [
        ConnectionLine(f"M{middle:g} {MARGIN + ENTRY_BOX_HEIGHT} V{proxy_y - 3}", "entry"),
    ]
    if led:
        found = any(proxy.get("finds_leader", True) for proxy in proxies)
        lines.append(
            ConnectionLine(f"M{middle:g} {node_y - 28} V{node_y - 3}", "writes" if found else "broken")
        )
        lines += [_narrow_replication_line(downs[0], card) for card in downs if card.role == "replica"]
    return TopologyDiagram(
        2 * MARGIN + CARD_WIDTH + 2 * NARROW_LAYOUT_INDENT,
        node_y + len(nodes) * step - 10 + MARGIN,
        _entry_box_label(topology),
        x,
        (*ups, *downs),
        tuple(lines),
        describe_topology(topology),
        "" if led else _describe_primary_problem(nodes),
        middle,
        node_y - 9,
    )


def _narrow_replication_line(leader: HostCard, replica: HostCard) -> ConnectionLine:
    """Return the replication line from the primary to a replica below it, routed around the cards between them."""
    start, end = leader.y + CARD_HEIGHT / 2, replica.y + CARD_HEIGHT / 2
    path = f"M{leader.x:g} {start:g} H{MARGIN + 6} V{end:g} H{replica.x - 4:g}"
    return ConnectionLine(path, _line_css_class(replica, "replication"))


def describe_topology(topology: dict[str, Any]) -> str:
    """Return a text description of the topology, for screen readers."""
    proxies = ", ".join(proxy["name"] for proxy in topology["proxies"])
    nodes = "; ".join(
        f"{node['name']}: replica, {node['state']}, {node['lag_bytes'] or 0} bytes behind"
        if node["role"] == "replica"
        else f"{node['name']}: {'primary' if node['role'] == 'leader' else node['role']}, {node['state']}"
        for node in topology["nodes"]
    )
    to = "which route to the primary" if topology["leader"] else _describe_primary_problem(topology["nodes"])
    return f"Applications connect to the proxies {proxies}, {to}. {nodes}."


def _describe_primary_problem(nodes: Sequence[dict[str, Any]]) -> str:
    return "more than one primary" if any(node["role"] == "leader" for node in nodes) else NO_PRIMARY_TEXT


def _entry_box_label(topology: dict[str, Any]) -> str:
    balancer = topology["load_balancer"]
    return f"load balancer {balancer}" if balancer else "applications"


def _build_node_card(node: dict[str, Any], x: float, y: float, *, led: bool) -> HostCard:
    """Return a node's card. Without a single primary (`led`), no node is shown as good, and any primary as bad."""
    role = node["role"]
    good = node["problem"] is None and role != "unknown" and (led or role != "leader")
    words = [(node["state"], ("good" if led else "") if good else "bad")]
    if node["synchronous"]:
        words.append((node["synchronous"], ""))
    if node["lag_bytes"] is not None:
        words.append((f"lag {node['lag_bytes']} B", ""))
    kind = (role if led else "waiting") if good else "down"
    title = f"{node['name']}: {node['problem'] or node['state']}"
    aside = "" if node["timeline"] is None else f"timeline {node['timeline']}"
    return HostCard(x, y, node["name"], role, kind, node["address"], tuple(words), title, aside)


def _build_proxy_card(proxy: dict[str, Any], x: float, y: float) -> HostCard:
    """Return a proxy's card. Each service is responding (True), not responding (False) or unknown (None)."""
    answers = {"HAProxy": proxy["haproxy"], "PgBouncer": proxy["pgbouncer"]}
    words = tuple(
        (f"{name} {_STATUS_SYMBOLS[answer][0]}", _STATUS_SYMBOLS[answer][1])
        for name, answer in answers.items()
    )
    if proxy["problem"] and not any(answers.values()):
        words = (("unreachable", "bad"),)
    elif proxy.get("paused"):
        words = (("PgBouncer is paused", "bad"),)
    kind = "down" if proxy["problem"] or False in answers.values() else "proxy"
    title = f"{proxy['name']}: {proxy['problem'] or 'reachable'}"
    return HostCard(x, y, proxy["name"], "proxy", kind, proxy["address"], words, title)


_STATUS_SYMBOLS = {True: ("✓", "good"), False: ("✗", "bad"), None: ("?", "")}


def _lay_out_card_row(hosts: Sequence[dict[str, Any]], card: Any, width: float, y: float) -> list[HostCard]:
    x = (width - _row_width(len(hosts))) / 2
    return [card(host, x + index * (CARD_WIDTH + CARD_GAP), y) for index, host in enumerate(hosts)]


def _row_width(cards: int) -> float:
    return cards * CARD_WIDTH + (cards - 1) * CARD_GAP


def _card_centre_x(card: HostCard) -> float:
    return card.x + CARD_WIDTH / 2


def _line_css_class(card: HostCard, kind: str) -> str:
    return "broken" if card.kind == "down" else kind


def _curve_svg_path(x1: float, y1: float, x2: float, y2: float) -> str:
    """Return a curve between two edges that is vertical at both ends and leaves space for the arrowhead."""
    y2 -= 4
    half = (y1 + y2) / 2
    return f"M{x1:g} {y1:g} C{x1:g} {half:g} {x2:g} {half:g} {x2:g} {y2:g}"


def _replication_arc(leader: HostCard, replica: HostCard, y: float) -> ConnectionLine:
    steps = abs(replica.x - leader.x) / (CARD_WIDTH + CARD_GAP)
    depth = min(REPLICATION_ARC_HEIGHT + 6, 26 + 15 * steps)
    toward = 1 if replica.x > leader.x else -1
    x1, x2 = _card_centre_x(leader) + 14 * toward, _card_centre_x(replica) - 14 * toward
    path = f"M{x1:g} {y:g} C{x1:g} {y + depth:g} {x2:g} {y + depth:g} {x2:g} {y + 4:g}"
    return ConnectionLine(path, _line_css_class(replica, "replication"))
