"""Read the query history from the collectors."""
