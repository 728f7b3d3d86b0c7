"""`kbpg slots`."""
