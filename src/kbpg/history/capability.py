"""Query history."""

from __future__ import annotations

from kbpg.engine.capability import Capability, CommandEntry, HookKind, StepEntry

HISTORY = Capability(
    commands=(
        CommandEntry(
            "queries",
            "kbpg.history.cli.queries",
            "show expensive statements, slowdowns and waits",
            before="logs",
        ),
    ),
    steps=(
        StepEntry(
            9, "history", "kbpg.history.steps.s09_history", "collectors of the query history on the db hosts"
        ),
    ),
    hooks={
        HookKind.OPERATION: "kbpg.history.operations.hooks:HOOKS",
        HookKind.STATUS: "kbpg.history.health.status:STATUS",
        HookKind.DIAGNOSIS: "kbpg.history.health.diagnosis:DIAGNOSIS",
        HookKind.DRILL: "kbpg.history.drills.hooks:HOOKS",
        HookKind.PAGE: "kbpg.history.report.load_page:PAGE",
    },
)
