"""Scripts that a container reads once, when it starts.

A changed script is always installed, but only a changed `revision` restarts the container. That way, rewording
a script causes no restart. tests/unit/services/test_script_revisions.py fails until each edit has been classified.
"""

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


WAL_RECEIVER = StartupScript(
    "backup/stream.py", "cb3313236818cd5c709b1b82fb0fc30bf77ffb97bb74c351ffa3c6b0a4c8e529"
)
SUPERVISOR = StartupScript(
    "proxy/supervise.sh", "8739040bf3dfec8aab6aa8004cdfe0bff1fbb7053be320c8bf2fc80670d36482"
)
"""Runs HAProxy or PgBouncer, and ends the container if it hangs: docs/adr/0038-proxy-supervision.md."""
PGBOUNCER_LAUNCHER = StartupScript(
    "pgbouncer/start.sh", "27dbe7da21cf7aa3e3617563c756b465e49e99d44e6a4b520772b1c0057401c8"
)
"""Starts PgBouncer, and chooses the HAProxy that it connects to."""
PGBOUNCER_LOGINS = StartupScript(
    "pgbouncer/logins.sh", "98bd7e33170b0aed065eb72fdc8140c8b371478b573d03fd545d2e5bff8cd237"
)
"""Gives PgBouncer the changes to its roles that were made with SQL."""
PGBOUNCER_PROCESSES = StartupScript(
    "pgbouncer/processes.sh", "75f67de8614998535e03006dd46d41628b1fb6ec1fa73b843d71da9b2c326f6f"
)
"""Runs the scripts above once for each process, if there are several."""
