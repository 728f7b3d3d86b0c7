"""`kbpg upgrade` and `kbpg import`."""
