"""The backup agent: runs in the `pgbackrest` container of every db host.

It uploads WAL, takes and tests backups on schedule, and restores copies next to the live data directory. kbpg ships
this package to the hosts as a zip file, so it imports only itself, the standard library, psycopg and PyYAML.

`wal`, `catalog` and `planner` do no I/O; the controller shares their types.
"""


class AgentError(Exception):
    """A failure whose message is shown to the user."""
