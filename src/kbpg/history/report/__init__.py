"""The load chart on the status page."""
