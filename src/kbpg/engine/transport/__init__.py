"""SSH, and SQL and HTTP through it."""
