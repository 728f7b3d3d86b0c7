"""Generate the findings reference from the checks: `python script/findings.py > docs/findings.md`."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.engine.capability import Capabilities
from kbpg.health.check import Check
from kbpg.health.diagnose import all_checks
from kbpg.health.finding import Action, Severity

_INTRODUCTION = (
    "# Findings\n\n"
    "This page lists the problems that `kbpg diagnose` can report. It is generated from the source "
    "(`python script/findings.py`). Each finding shows what was observed, why it matters, the evidence, and "
    "the command that fixes it. If it also offers an automatic repair, `kbpg diagnose repair` performs it. A "
    "finding that is caused by another one is listed under its cause, not separately.\n\n"
    "Severities: **critical** (exit code 1): a service is unavailable or data is at risk. **warning** (exit code "
    "3): the cluster is available but needs attention. **notice** (exit code 0): a known, mitigated risk.\n\n"
    "The table shows each finding's default severity. A check may report a lower or higher one.\n"
)


def render_markdown(capabilities: Capabilities) -> str:
    checks = all_checks(capabilities)
    lines = [_INTRODUCTION, "| finding | description | severity |", "|---|---|---|"]
    lines += [f"| [`{check.id}`](#{check.id}) | {check.title} | {check.severity} |" for check in checks]
    for severity in sorted(Severity, reverse=True):
        for check in checks:
            if check.severity is severity:
                lines += _render_check_section(check, checks)
    lines += ["", "## What `kbpg diagnose repair` can do", "", *_render_repair_section(), ""]
    return "\n".join(lines)


def _render_check_section(check: Check, checks: Sequence[Check]) -> Iterable[str]:
    yield from ("", f"## {check.id}", "", f"**{check.title}** · {check.severity}", "")
    yield f"{_capitalize_first(check.why)}."
    yield ""
    yield f"Fix: `{check.remedy.replace('{kbpg}', 'kbpg').replace('{host}', 'HOST')}`"
    known = [cause for cause in dict.fromkeys(check.explained_by) if any(cause == each.id for each in checks)]
    known = [cause for cause in known if cause != check.id]
    if known:
        yield ""
        yield f"Listed under its cause if that is one of: {', '.join(f'[`{c}`](#{c})' for c in known)}."


def _render_repair_section() -> Iterable[str]:
    yield "It performs one repair at a time: it describes the repair, asks for confirmation (unless `--yes` is"
    yield "given), and reruns the checks afterwards. It never deletes data without a healthy primary with the same"
    yield "system identifier, modifies the primary's data, restarts two nodes at once, or generates new credentials."
    yield ""
    yield from (f"- `{action}`" for action in Action)


def _capitalize_first(text: str) -> str:
    return text[:1].upper() + text[1:]


if __name__ == "__main__":
    sys.stdout.write(render_markdown(CAPABILITIES))
