"""The backup agent: runs in the `pgbackrest` container of every db host.

It uploads WAL, takes and tests backups on schedule, and restores copies next to the live data directory. kbpg ships
it in a zip file with the modules in `SHARED_BY_AGENTS`, so it imports only those, the standard library,
psycopg and PyYAML.

`messages`, `catalog` and `planner` do no I/O; the controller shares their types.
"""
