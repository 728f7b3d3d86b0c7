"""Optional features. Each has its commands, step and health checks in one package."""
