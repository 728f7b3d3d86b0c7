"""Preflight checks: the requirements that a host must meet before kbpg changes anything on it."""
