"""Scripts that a container reads once, when it starts.

A changed script is always installed, but only a changed `revision` restarts the container. That way, rewording
a script causes no restart. tests/unit/services/test_script_revisions.py fails until each edit has been classified.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

from kbpg.services.templates import templates_directory


@dataclass(frozen=True)
class StartupScript:
    template: str
    revision: str
    """The file's SHA-256 at the last change that running containers needed."""

    @property
    def name(self) -> str:
        return self.template.rpartition("/")[2]

    @cached_property
    def content(self) -> bytes:
        return (templates_directory() / self.template).read_bytes()


WATCHDOG = StartupScript(
    "patroni/watchdog.py", "8a361f56c06badd50ca3261d36d96105d403860f61141f9f8af10e3ca859acae"
)
"""Starts Patroni, and kills a primary whose Patroni hangs: docs/adr/0016-watchdog.md."""
GUARD = StartupScript("patroni/guard.py", "dc9e6a5e14ca1e11cf46ab412b085b34334adee192c34010b1578758bae52a41")
"""Keeps outdated and removed nodes from becoming the primary: docs/adr/0034-first-primary.md."""
MONITOR_MODULES = (
    StartupScript(
        "patroni/node_probes.py", "aeee1ab4fa785f8be115aebac74b3b45ba40ec5b902369685d09e211821ea385"
    ),
    StartupScript(
        "patroni/node_staleness.py", "7a5a5b10b7a2f221cdfab03ec8c5e1ce476d5585c6245aa414bff5be0b300bc2"
    ),
    StartupScript(
        "patroni/node_fencing.py", "0b6836ad687a738cac775b74edba2afe684ff40195047f0ca38f6e70d1b61f2d"
    ),
    StartupScript(
        "patroni/node_monitor.py", "9c80eeb23abefe7cf7d9614e95525d497086105d8ae2be450e9f44c09dfbc618"
    ),
    StartupScript(
        "patroni/node_hooks.py", "1c277c813ea9dc5cbc9e9b92074909a475366ecd1e6b34cf60dc7cf75b2fba20"
    ),
)
"""Imported by `GUARD`, to detect stalls: docs/adr/0035-stall-detection.md."""
HEALTH_CHECKS = StartupScript(
    "patroni/node_checks.py", "830c1f16b5ad4b6ddada84a4f54c61039a7da854672701d08414d1d924352f68"
)
"""Imported by `GUARD`, to answer HAProxy: docs/adr/0037-closing-sessions.md."""
STEADY_CLOCK = StartupScript(
    "patroni/node_clock.py", "6f8612d057b32afb6d6f79883a7faa9eea41d77ce733ccf7e641c868478c70f0"
)
"""Imported by `GUARD`, so that a step of the system clock causes no failover."""
REST_TLS = StartupScript(
    "patroni/node_tls.py", "b9ff773d2d898b3a42e34f31619f036a3082757394fe43364b4e3ab7c1fea14c"
)
"""Imported by `GUARD`, so that the REST API follows a replacement of the CA."""
SITE_MODULES = (
    StartupScript("patroni/node_peer.py", "b0ba9189ca90468b7a2becf95ba8c1b1b6f6fc7dd98a3df39d23ef727cac5f7b"),
    StartupScript("patroni/node_site.py", "a962c1e517f0a69b30d5a5441fe19b1dd33c99a86772e0ce343df882dd8eabb1"),
    StartupScript(
        "patroni/node_site_hooks.py", "87e2f17a19d8b2d5cd12af854fd99ee4366f4d029d6402282442911fe9bb7de9"
    ),
)
"""Imported by `GUARD`, for a second site: docs/adr/0036-two-sites.md."""
RAFT_MODULES = (
    StartupScript(
        "patroni/node_raft_log.py", "9b94433de4bc643ac29fdc7208762b463a02f98f9be10196163dd30b7bec83b1"
    ),
    StartupScript("patroni/node_raft.py", "0f77e75ab7450168e752809062a4aa4a08b2db6d03b4fffdb238057bdacdca4a"),
    StartupScript(
        "patroni/node_leases.py", "74e7bfd490c240e4dd583b16c569006b6a690e63e6c93dffecfdf287342aac3a"
    ),
)
"""Imported by `GUARD`, so that Raft survives a power loss: docs/adr/0039-durable-raft.md."""
PROMOTION_MODULES = (
    StartupScript(
        "patroni/node_timeline.py", "ca13078294879a093a9f1c23c66977d7c76aac683a3b774944e6a6a382e6013e"
    ),
    StartupScript(
        "patroni/node_strict.py", "696f5439d30522ff2176da2ceca28025012ed05b56b16530f3c9cf94f0ddab52"
    ),
)
"""Imported by `GUARD`, so that the next primary has every acknowledged commit."""
PATRONI_SCRIPTS = (
    *RAFT_MODULES,
    *PROMOTION_MODULES,
    HEALTH_CHECKS,
    REST_TLS,
    STEADY_CLOCK,
    *MONITOR_MODULES,
    *SITE_MODULES,
    WATCHDOG,
    GUARD,
)
"""In the order of installation, in case the container restarts meanwhile."""
REPLICA_GUARD = StartupScript(
    "patroni/replica_guard.py", "f5b2f813ffe0fc9d592c5ab387b237893faed50fa6a5d78ce54f514c8bf9664e"
)
"""Takes the place of `GUARD` on a replica-only host."""
WAL_RECEIVER = StartupScript(
    "backup/stream.py", "cb3313236818cd5c709b1b82fb0fc30bf77ffb97bb74c351ffa3c6b0a4c8e529"
)
SUPERVISOR = StartupScript(
    "proxy/supervise.sh", "8739040bf3dfec8aab6aa8004cdfe0bff1fbb7053be320c8bf2fc80670d36482"
)
"""Runs HAProxy or PgBouncer, and ends the container if it hangs: docs/adr/0038-proxy-supervision.md."""
PGBOUNCER_LAUNCHER = StartupScript(
    "pgbouncer/start.sh", "b523cbb3a7a9bd53799ef168546c179851d9e421d36231a47d1ee4968bfeddd9"
)
"""Starts PgBouncer, and chooses the HAProxy that it connects to."""
