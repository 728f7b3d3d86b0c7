"""Health check results as Prometheus metrics."""
