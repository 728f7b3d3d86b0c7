"""The tasks of a maintenance window."""
