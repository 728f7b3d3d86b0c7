"""Read the workload from PostgreSQL, and plan its statements."""
