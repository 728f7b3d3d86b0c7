"""Repositories, the WAL streaming role, and the initial restore of a new cluster."""
