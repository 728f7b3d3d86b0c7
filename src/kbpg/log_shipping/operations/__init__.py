"""The part of log shipping in the core's operations."""
