"""Read, call or configure one service on one host."""
