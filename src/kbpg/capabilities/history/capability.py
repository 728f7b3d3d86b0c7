"""Query history."""

from kbpg.engine.capability import Capability, CommandEntry, HookKind, StepEntry

HISTORY = Capability(
    commands=(
        CommandEntry(
            "queries",
            "kbpg.capabilities.history.cli",
            "show expensive statements, slowdowns and waits",
            before="logs",
        ),
    ),
    steps=(
        StepEntry(
            9,
            "history",
            "kbpg.capabilities.history.s09_history",
            "collectors of the query history on the db hosts",
        ),
    ),
    hooks={
        HookKind.STATUS: "kbpg.capabilities.history.status:STATUS",
        HookKind.DIAGNOSIS: "kbpg.capabilities.history.diagnosis:DIAGNOSIS",
        HookKind.DRILL: "kbpg.capabilities.history.soak:HOOKS",
        HookKind.PAGE: "kbpg.capabilities.history.load_page:PAGE",
    },
)
