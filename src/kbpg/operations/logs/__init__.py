"""Read, filter and merge the logs of all containers, for `kbpg logs`."""
