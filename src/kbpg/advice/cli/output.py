"""The report of `kbpg advise`, as text and as JSON."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from kbpg.advice.health.model import Report
from kbpg.cli.console import Line, Style


def report_to_json(report: Report) -> dict[str, Any]:
    return asdict(report)


def format_report(report: Report) -> list[Line]:
    lines = []
    for item in report.items:
        lines.append(Line(f"{item.kind}: {item.object} in {item.database}", Style.TITLE))
        lines += [Line(f"  {text}") for text in (item.summary, *item.evidence, *item.sql)]
    return [*lines, *(Line(note.text, Style.WARNING) for note in report.notes)]
