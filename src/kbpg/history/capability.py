"""Query history."""

from __future__ import annotations

from kbpg.engine.capability import Capability, CommandEntry, HookKind

HISTORY = Capability(
    commands=(
        CommandEntry(
            "queries",
            "kbpg.history.cli.queries",
            "show expensive statements, slowdowns and waits",
            before="logs",
        ),
    ),
    hooks={
        HookKind.PAGE: "kbpg.history.report.load_page:PAGE",
    },
)
