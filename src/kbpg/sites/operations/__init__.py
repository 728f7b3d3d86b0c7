"""Switchover, promotion and rejoining of a site."""
