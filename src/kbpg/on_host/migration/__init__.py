"""The SQL of upgrades and imports. It is sent to a db host with each call, and runs in Patroni's container.

That host reaches both servers, so no data passes through the controller, and a cutover that has begun ends properly
even if kbpg is killed. It imports only itself, `SHARED_BY_AGENTS`, the standard library and psycopg.
"""

UPGRADE, IMPORT = "kbpg_upgrade", "kbpg_import"
"""The name of the publications and subscriptions, and the prefix of their slots."""
FENCED = "kbpg.fenced"
"""A database setting that holds its connection limit and read-only default from before the fence."""
