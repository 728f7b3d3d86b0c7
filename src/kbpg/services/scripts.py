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
    "patroni/watchdog.py", "a3f6540a7755a84f788a833ccba33ec707be707e6ba0ad79f536a0489b01d482"
)
"""Starts Patroni, and kills a primary whose Patroni hangs: docs/adr/0016-watchdog.md."""
GUARD = StartupScript("patroni/guard.py", "dfc3bbacf4e160dde3b33542c9a678f4ddffad7215b6359b854df50fb9c27a1e")
"""Keeps outdated and removed nodes from becoming the primary: docs/adr/0034-first-primary.md."""
MONITOR_MODULES = (
    StartupScript(
        "patroni/node_probes.py", "aeee1ab4fa785f8be115aebac74b3b45ba40ec5b902369685d09e211821ea385"
    ),
    StartupScript(
        "patroni/node_staleness.py", "a5dbe79be7c1a8dbb150ce6354e65a7360d6a661521ff13c5c9fda8745cae573"
    ),
    StartupScript(
        "patroni/node_fencing.py", "c3fe96d1443922882e9ce2be029bde29f4c0537257168ac2e13eedc6ed78e6cd"
    ),
    StartupScript(
        "patroni/node_monitor.py", "be790546bfea48e3f6a15a258fe3d4bb5e2eb8800688e3778a2733efcdf38527"
    ),
    StartupScript(
        "patroni/node_hooks.py", "db5f89fe1890f629b59f9a3224e3f8f16a5229e91fcd6dcd412bee21efa592df"
    ),
)
"""Imported by `GUARD`, to detect stalls: docs/adr/0035-stall-detection.md."""
SITE_MODULES = (
    StartupScript("patroni/node_peer.py", "7e4a0f4a7c9ab24a0791503049d977164327ad70cc4f21a42755d20d6a563407"),
    StartupScript("patroni/node_site.py", "a962c1e517f0a69b30d5a5441fe19b1dd33c99a86772e0ce343df882dd8eabb1"),
    StartupScript(
        "patroni/node_site_hooks.py", "87e2f17a19d8b2d5cd12af854fd99ee4366f4d029d6402282442911fe9bb7de9"
    ),
)
"""Imported by `GUARD`, for a second site: docs/adr/0036-two-sites.md."""
PATRONI_SCRIPTS = (*MONITOR_MODULES, *SITE_MODULES, WATCHDOG, GUARD)
"""In the order of installation, in case the container restarts meanwhile."""
REPLICA_GUARD = StartupScript(
    "patroni/replica_guard.py", "f5b2f813ffe0fc9d592c5ab387b237893faed50fa6a5d78ce54f514c8bf9664e"
)
"""Takes the place of `GUARD` on a replica-only host."""
WAL_RECEIVER = StartupScript(
    "backup/stream.py", "cb3313236818cd5c709b1b82fb0fc30bf77ffb97bb74c351ffa3c6b0a4c8e529"
)
