"""The collector that runs on each db host, and its store. It needs only the standard library and psycopg."""
