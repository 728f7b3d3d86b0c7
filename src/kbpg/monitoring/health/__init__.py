"""Health checks for the exporters, Prometheus and Alertmanager."""
