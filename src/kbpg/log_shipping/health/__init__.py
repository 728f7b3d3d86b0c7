"""Findings about logs that do not arrive."""
