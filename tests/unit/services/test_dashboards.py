"""The Grafana dashboard files match their definitions."""

import json

from script.dashboards import GRID_COLUMNS, dashboards_directory, render_dashboards


def test_the_files_are_current() -> None:
    made = {file.name: file.read_text(encoding="utf-8") for file in dashboards_directory().iterdir()}
    assert made == render_dashboards(), "python script/dashboards.py"


def test_panels_do_not_overlap_or_leave_the_grid() -> None:
    for text in render_dashboards().values():
        taken = set[tuple[int, int]]()
        for panel in json.loads(text)["panels"]:
            at = panel["gridPos"]
            cells = {(at["x"] + x, at["y"] + y) for x in range(at["w"]) for y in range(at["h"])}
            assert not cells & taken, panel["title"]
            assert at["x"] + at["w"] <= GRID_COLUMNS
            taken |= cells


def test_expressions_use_exactly_the_defined_variables() -> None:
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
