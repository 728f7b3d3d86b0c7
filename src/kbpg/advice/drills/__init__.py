"""The advice in the soak test."""
