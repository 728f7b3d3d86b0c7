"""Log shipping by syslog over TLS."""

from kbpg.engine.capability import Capability, HookKind, StepEntry

LOG_SHIPPING = Capability(
    steps=(
        StepEntry(
            10, "logs", "kbpg.capabilities.log_shipping.s10_logs", "ship all logs to a syslog receiver"
        ),
    ),
    hooks={
        HookKind.STATUS: "kbpg.capabilities.log_shipping.status:STATUS",
        HookKind.DIAGNOSIS: "kbpg.capabilities.log_shipping.diagnosis:DIAGNOSIS",
        HookKind.DRILL: "kbpg.capabilities.log_shipping.soak:HOOKS",
    },
)
