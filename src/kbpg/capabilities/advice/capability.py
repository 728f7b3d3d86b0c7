"""Advice on indexes, bloat, autovacuum and vector searches."""

from kbpg.engine.capability import Capability, CommandEntry, HookKind

ADVICE = Capability(
    commands=(
        CommandEntry(
            "advise",
            "kbpg.capabilities.advice.cli",
            "find missing and unused indexes, and bloat",
            before="logs",
        ),
    ),
    hooks={HookKind.DRILL: "kbpg.capabilities.advice.soak:HOOKS"},
)
