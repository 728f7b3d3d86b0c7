"""Advice on indexes, bloat, autovacuum and vector searches."""

from __future__ import annotations

from kbpg.engine.capability import Capability, CommandEntry, HookKind

ADVICE = Capability(
    commands=(
        CommandEntry(
            "advise", "kbpg.advice.cli.advise", "find missing and unused indexes, and bloat", before="logs"
        ),
    ),
    hooks={HookKind.DRILL: "kbpg.advice.drills.hooks:HOOKS"},
)
