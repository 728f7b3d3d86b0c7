"""Fault drills for backups and restores."""
