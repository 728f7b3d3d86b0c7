"""Coordinated changes to a running cluster: switchover, restart, PgBouncer pause, consensus members."""
