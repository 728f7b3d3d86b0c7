"""Every metric that a panel or an alert uses exists. recorded/metrics.txt has the names exported in a lab."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

from script.dashboards import render_dashboards
from tests.fakes.health_scenario import Scenario

from kbpg.capabilities.monitoring.alerts import alert_rules
from kbpg.capabilities.monitoring.metrics import metrics_from_diagnosis
from kbpg.health.diagnose import run_checks

RECORDED = Path(__file__).parent / "recorded" / "metrics.txt"
NO_METRICS = re.compile(
    r'"(?:[^"\\]|\\.)*"|\[[^]]*\]|\b(?:by|on|without|group_left|group_right|ignoring)\s*\([^)]*\)'
)
WORDS = {"and", "or", "unless", "bool", "offset", "e", "s", "m", "h", "d"}


def names(expression: str) -> set[str]:
    """Return the metric names in a PromQL expression: whatever is not a string, label, function or keyword."""
    bare = re.sub(r"\{[^}]*\}", "", NO_METRICS.sub("", expression))
    return set(re.findall(r"\b[A-Za-z_]\w*\b(?!\s*\()", bare)) - WORDS


def expressions() -> Iterator[tuple[str, str]]:
    """Yield every expression with its location."""
    for file, text in render_dashboards().items():
        for panel in json.loads(text)["panels"]:
            for target in panel["targets"]:
                yield f"{file}: {panel['title']}", target["expr"]
    for alarm in alert_rules(Scenario().context.inventory):
        yield alarm.name, alarm.to_prometheus_rule("test")["expr"]


def test_names_are_found_in_an_expression() -> None:
    text = 'sum by (host) (rate(a_total{x="b{c}", y=~"d"}[5m])) / on (host) max(e1) > 5e8 and f == bool 1 offset 10m'
    assert names(text) == {"a_total", "e1", "f"}


def test_every_queried_metric_exists() -> None:
    snapshot = Scenario().snapshot()
    own = {metric.name for metric in metrics_from_diagnosis(run_checks(snapshot), snapshot, {}, finished=0)}
    known = {*RECORDED.read_text().split(), *own, "ALERTS"}  # the last one is Prometheus's own
    for where, expression in expressions():
        patterns = re.findall(r'__name__=~"([^"]+)"', expression)
        assert names(expression) or patterns, where
        assert names(expression) <= known, where
        assert all(any(re.fullmatch(pattern, name) for name in known) for pattern in patterns), where
