"""Log shipping by syslog over TLS."""

from __future__ import annotations

from kbpg.engine.capability import Capability, HookKind, StepEntry

LOG_SHIPPING = Capability(
    steps=(StepEntry(10, "logs", "kbpg.log_shipping.steps.s10_logs", "ship all logs to a syslog receiver"),),
    hooks={
        HookKind.OPERATION: "kbpg.log_shipping.operations.hooks:HOOKS",
        HookKind.STATUS: "kbpg.log_shipping.health.status:STATUS",
        HookKind.DIAGNOSIS: "kbpg.log_shipping.health.diagnosis:DIAGNOSIS",
        HookKind.DRILL: "kbpg.log_shipping.drills.hooks:HOOKS",
    },
)
