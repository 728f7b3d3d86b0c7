"""The part of monitoring in the core's operations."""
