"""A standby cluster at a second site."""
