"""Explain the cluster's state: `status`, `diagnose` and its repairs, and `validate`."""
