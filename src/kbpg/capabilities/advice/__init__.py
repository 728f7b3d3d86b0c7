"""Advice on indexes, bloat, autovacuum and vector searches, with its evidence."""
