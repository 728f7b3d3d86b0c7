"""Replication between the sites in status and diagnose."""
