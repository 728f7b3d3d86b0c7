"""Grafana's dashboards are those of the panels."""

from __future__ import annotations

import json

from kbpg.monitoring.services.dashboards import GRID_COLUMNS, dashboards_directory, render_dashboards


def test_the_files_are_current() -> None:
    made = {file.name: file.read_text(encoding="utf-8") for file in dashboards_directory().iterdir()}
    assert made == render_dashboards(), "python -m kbpg.monitoring.services.dashboards"


def test_panels_stand_side_by_side_and_none_is_outside() -> None:
    for text in render_dashboards().values():
        taken = set[tuple[int, int]]()
        for panel in json.loads(text)["panels"]:
            at = panel["gridPos"]
            cells = {(at["x"] + x, at["y"] + y) for x in range(at["w"]) for y in range(at["h"])}
            assert not cells & taken, panel["title"]
            assert at["x"] + at["w"] <= GRID_COLUMNS
            taken |= cells


def test_only_variables_that_there_are_stand_in_expressions() -> None:
    for text in render_dashboards().values():
        found = json.loads(text)
        names = {each["name"] for each in found["templating"]["list"]}
        used = {
            name
            for name in ("cluster", "host")
            for panel in found["panels"]
            for target in panel["targets"]
            if f"${name}" in target["expr"]
        }
        assert {"datasource", "cluster", *used} == names
