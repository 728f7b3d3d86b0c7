"""The command `kbpg site`, and what other commands may do at each site."""
