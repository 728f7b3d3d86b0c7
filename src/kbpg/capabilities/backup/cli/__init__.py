"""`kbpg backup` and `kbpg restore`."""
