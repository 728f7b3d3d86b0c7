"""Backups and restores with pgBackRest. The subpackages mirror the layers of the core (docs/architecture.md)."""
