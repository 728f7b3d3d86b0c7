"""Metrics, alerts and dashboards. The subpackages mirror the layers of the core (docs/architecture.md)."""
