"""The soak test with two sites."""
