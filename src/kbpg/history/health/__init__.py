"""Health checks of the collectors."""
