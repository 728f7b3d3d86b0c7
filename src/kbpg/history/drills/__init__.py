"""The query history's part in the soak test."""
