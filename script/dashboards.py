"""Generate the Grafana dashboards from templates/monitoring/panels.yaml."""

import json
from collections.abc import Iterable, Mapping
from string import Template
from typing import Any

import yaml

from kbpg.capabilities.monitoring.cli import dashboards_directory

CLUSTER_MATCHER = 'cluster="$cluster"'
HOST_MATCHER = f'{CLUSTER_MATCHER}, host=~"$host"'
POOL_MATCHER = f'{HOST_MATCHER}, database!="pgbouncer"'
GRID_COLUMNS = 24
SCHEMA = 39
"""The schema version of Grafana 10.4; newer versions migrate it."""
DATASOURCE = {"type": "prometheus", "uid": "${datasource}"}
KINDS = {
    "curves": "timeseries",
    "number": "stat",
    "name": "stat",
    "bars": "bargauge",
    "roles": "state-timeline",
    "findings": "table",
}
"""Grafana's names for the kinds of panels."""
FINDING_COLUMNS = ("severity", "on", "title", "remedy")
"""Columns of the findings table."""

Json = dict[str, Any]


def render_dashboards() -> dict[str, str]:
    """Return the JSON text of each dashboard, by file name."""
    found = yaml.safe_load((dashboards_directory().parent / "panels.yaml").read_text(encoding="utf-8"))
    return {
        f"{name}.json": json.dumps(_build_dashboard(name, each), indent=1, ensure_ascii=False) + "\n"
        for name, each in found.items()
    }


def _build_dashboard(name: str, wanted: Mapping[str, Any]) -> Json:
    panels = list(_lay_out_panels(wanted["panels"]))
    return {
        "uid": f"kbpg-{name}",
        "title": f"kbpg: {wanted['title']}",
        "tags": ["kbpg"],
        "schemaVersion": SCHEMA,
        "editable": True,
        "graphTooltip": 1,
        "refresh": "30s",
        "time": {"from": "now-6h", "to": "now"},
        "links": [_LINKS],
        "templating": {"list": list(_dashboard_variables(wanted.get("job")))},
        "panels": panels,
    }


_LINKS = {
    "type": "dashboards",
    "title": "kbpg",
    "tags": ["kbpg"],
    "asDropdown": False,
    "includeVars": True,
    "keepTime": True,
    "targetBlank": False,
    "icon": "external link",
    "tooltip": "",
    "url": "",
}
"""Links from each dashboard to the others, keeping the cluster and time range."""


def _dashboard_variables(job: str | None) -> Iterable[Json]:
    """Yield the dashboard variables: the data source, the cluster and, with `job`, the hosts of that job."""
    yield {"type": "datasource", "name": "datasource", "label": "Prometheus", "query": "prometheus"}
    yield _label_variable("cluster", "Cluster", "label_values(up, cluster)")
    if job:
        query = f'label_values(up{{{CLUSTER_MATCHER}, job="{job}"}}, host)'
        yield {**_label_variable("host", "Host", query), "multi": True, "includeAll": True, "current": _ALL}


_ALL = {"selected": True, "text": ["All"], "value": ["$__all"]}


def _label_variable(name: str, label: str, query: str) -> Json:
    return {
        "type": "query",
        "name": name,
        "label": label,
        "datasource": DATASOURCE,
        "query": {"query": query, "refId": name},
        "refresh": 2,
        "sort": 1,
    }


def _lay_out_panels(panels: Iterable[Mapping[str, Any]]) -> Iterable[Json]:
    """Yield the panels in rows, from left to right."""
    left = top = 0
    for number, wanted in enumerate(panels, 1):
        width, height = wanted.get("width", GRID_COLUMNS // 2), wanted.get("height", 8)
        if left + width > GRID_COLUMNS:
            left = 0
            top = top + height
        yield {
            "id": number,
            "gridPos": {"x": left, "y": top, "w": width, "h": height},
            **_build_panel(wanted),
        }
        left += width


def _build_panel(wanted: Mapping[str, Any]) -> Json:
    kind = wanted.get("kind", "curves")
    limits = wanted.get("limits") or {0: "blue"}
    # The first colour applies to everything below the next threshold; Grafana writes its value as null
    steps = [{"color": color, "value": value or None} for value, color in limits.items()]
    ends = {"min": 0, "max": wanted["most"]} if "most" in wanted else {}
    return {
        "type": KINDS[kind],
        "title": wanted["title"],
        "description": wanted.get("about", ""),
        "datasource": DATASOURCE,
        "targets": [
            _query_target(expression, legend, "ABC"[index], kind)
            for index, (legend, expression) in enumerate(wanted["queries"].items())
        ],
        "fieldConfig": {
            "defaults": {
                "unit": wanted.get("unit", "short"),
                **ends,
                "color": {"mode": "palette-classic" if kind == "curves" else "thresholds"},
                "thresholds": {"mode": "absolute", "steps": steps},
                "mappings": _ROLES if kind == "roles" else [],
                "custom": _custom_field_config(kind, limited="limits" in wanted),
            },
            "overrides": [],
        },
        "options": _OPTIONS[kind],
        **({"transformations": [_AS_COLUMNS]} if kind == "findings" else {}),
    }


def _query_target(expression: str, legend: str, name: str, kind: str) -> Json:
    now = kind not in ("curves", "roles")
    text = " ".join(
        Template(expression)
        .safe_substitute(here=CLUSTER_MATCHER, hosts=HOST_MATCHER, pools=POOL_MATCHER)
        .split()
    )
    return {
        "refId": name,
        "datasource": DATASOURCE,
        "expr": text,
        "legendFormat": legend,
        "format": "table" if kind == "findings" else "time_series",
        "instant": now,
        "range": not now,
    }


def _custom_field_config(kind: str, *, limited: bool) -> Json:
    found: Mapping[str, Json] = {
        "curves": {
            "drawStyle": "line",
            "lineWidth": 1,
            "fillOpacity": 8,
            "showPoints": "never",
            "thresholdsStyle": {"mode": "dashed" if limited else "off"},
        },
        "roles": {"fillOpacity": 80, "lineWidth": 0},
        "findings": {"align": "auto", "wrapText": True, "inspect": False},
    }
    return found.get(kind, {})


_LAST = {"reduceOptions": {"calcs": ["lastNotNull"], "fields": "", "values": False}, "orientation": "auto"}
_NUMBER = {**_LAST, "colorMode": "value", "graphMode": "none", "justifyMode": "auto", "textMode": "value"}
_OPTIONS: Mapping[str, Json] = {
    "curves": {
        "legend": {
            "showLegend": True,
            "displayMode": "table",
            "placement": "bottom",
            "calcs": ["lastNotNull", "max"],
        },
        "tooltip": {"mode": "multi", "sort": "desc"},
    },
    "number": _NUMBER,
    "name": {**_NUMBER, "textMode": "name"},
    "bars": {
        **_LAST,
        "orientation": "horizontal",
        "displayMode": "basic",
        "showUnfilled": True,
        "valueMode": "color",
    },
    "roles": {
        "mergeValues": True,
        "showValue": "never",
        "alignValue": "left",
        "rowHeight": 0.8,
        "legend": {"showLegend": True, "displayMode": "list", "placement": "bottom", "calcs": []},
        "tooltip": {"mode": "single", "sort": "none"},
    },
    "findings": {"showHeader": True, "cellHeight": "sm"},
}
_ROLES = [
    {
        "type": "value",
        "options": {
            "0": {"text": "replica", "color": "green", "index": 0},
            "1": {"text": "primary", "color": "blue", "index": 1},
        },
    }
]
_AS_COLUMNS = {
    "id": "organize",
    "options": {
        "excludeByName": {"Time": True, "Value": True},
        "indexByName": {name: index for index, name in enumerate(FINDING_COLUMNS)},
        "renameByName": {"title": "problem", "remedy": "fix"},
    },
}


if __name__ == "__main__":
    for name, text in render_dashboards().items():
        (dashboards_directory() / name).write_text(text, encoding="utf-8")
