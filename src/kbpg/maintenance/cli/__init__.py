"""The commands under `kbpg maintenance`."""
