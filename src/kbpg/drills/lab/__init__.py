"""Five disposable hosts in containers."""
