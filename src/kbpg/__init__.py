"""kbpg: a highly available PostgreSQL on a few plain servers."""
