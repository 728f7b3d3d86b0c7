"""Additions to drills and the soak test."""
