"""The collectors' part in the core's operations."""
