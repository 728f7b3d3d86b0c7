"""Log shipping in the soak test."""
