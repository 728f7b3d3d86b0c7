"""Read the hosts, compare and fix, without knowing any particular service."""
