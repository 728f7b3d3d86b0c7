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
    "patroni/watchdog.py", "5dccd812439eb290534b1baf945146eb997fa69745ae99d201e43a0aa06b65d6"
)
"""Starts Patroni, and kills a primary whose Patroni hangs: docs/adr/0016-watchdog.md."""
GUARD = StartupScript("patroni/guard.py", "cca59218dc242f4cce1a369925d7b24263c08ee0fe6b6e9b225cb9d7ab78a032")
"""Keeps outdated and removed nodes from becoming the primary: docs/adr/0034-first-primary.md."""
WAL_RECEIVER = StartupScript(
    "backup/stream.py", "cb3313236818cd5c709b1b82fb0fc30bf77ffb97bb74c351ffa3c6b0a4c8e529"
)
