"""The progress and the health checks of an upgrade or import."""
