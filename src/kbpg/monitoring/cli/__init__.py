"""`kbpg monitoring`."""
