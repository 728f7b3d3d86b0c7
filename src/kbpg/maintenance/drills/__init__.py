"""The soak event for maintenance."""
