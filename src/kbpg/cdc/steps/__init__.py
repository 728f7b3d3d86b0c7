"""Additions to the core's steps."""
