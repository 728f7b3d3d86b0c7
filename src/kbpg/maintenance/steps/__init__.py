"""The step that records the maintenance window on the hosts."""
