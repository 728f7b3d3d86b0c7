"""`kbpg queries`."""
