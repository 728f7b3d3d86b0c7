"""See `resources/wal_position.py`."""

from kbpg.resources.wal_position import most_advanced_host

__all__ = ["most_advanced_host"]
