"""`kbpg advise`."""
