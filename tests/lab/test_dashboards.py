"""Every dashboard panel's query returns data from the cluster's own Prometheus."""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
from tests.lab.conftest import Lab
from tests.lab.load import writing

pytestmark = [pytest.mark.lab, pytest.mark.faults, pytest.mark.timeout(900)]

SERVER = "haproxy-01"
FILLED = {"$cluster": "keybuzz", "$host": ".*", "$__rate_interval": "1m"}
"""The values that Grafana substitutes for a panel's variables."""

Ask = Callable[[str], list[Any]]


def watched(settings: dict[str, Any]) -> None:
    settings["monitoring"] = {"server": SERVER}
    settings["backup"] = {"repositories": [{"type": "host"}]}


@pytest.fixture(scope="module")
def inventory(lab: Lab) -> Iterator[Path]:
    """A cluster with exporters, a verified backup, a drill result, and kbpg's findings."""
    path = lab.edited(lab.directory / "dashboards.yaml", watched)
    lab.apply(path, timeout=600)
    lab.await_streaming(60)
    assert lab.kbpg("drill", "pgbouncer-crash", inventory=path).code == 0

    def proven() -> bool:
        return bool((json.loads(lab.kbpg("status", "--json", inventory=path).out)["backups"] or {})["proven"])

    lab.until(proven, 180, "a backup that was proven")
    ran = lab.kbpg("monitoring", "watch", "--once", inventory=path)
    assert ran.code == 0, ran.output
    yield path
    lab.apply()
    lab.everywhere("rm -rf /opt/keybuzz/backup")
    path.unlink()


@pytest.fixture(scope="module")
def ask(lab: Lab, inventory: Path) -> Iterator[Ask]:
    """Return a function that queries Prometheus, after a minute of scraping while clients write."""

    def asked(expression: str) -> list[Any]:
        url = f"http://127.0.0.1:9090/api/v1/query?query={quote(expression)}"
        return list(json.loads(lab.sh(SERVER, f"curl -sf '{url}'"))["data"]["result"])

    with writing(lab):
        # Prometheus may have been running for minutes, but has not yet scraped what `monitoring watch` just wrote
        scraped = f"count_over_time(up[1m]) >= 4 and up == 1 and timestamp(up) > {time.time() + 45:.0f}"
        lab.until(lambda: len(asked(scraped)) == 15, 120, "15 targets, four times")
        yield asked


def test_every_panel_shows_something(ask: Ask) -> None:
    templates = Path(__file__).parents[2] / "templates" / "monitoring" / "dashboards"
    empty = []
    for file in sorted(templates.glob("*.json")):
        for panel in json.loads(file.read_text())["panels"]:
            for target in panel["targets"]:
                expression = target["expr"]
                for name, value in FILLED.items():
                    expression = expression.replace(name, value)
                found = [float(each["value"][1]) for each in ask(expression)]
                print(f"{file.stem}: {panel['title']}: {len(found)} series, {found[:3]}")
                if not any(map(math.isfinite, found)):
                    empty.append(f"{file.stem}: {panel['title']}: {expression}")
    assert not empty
