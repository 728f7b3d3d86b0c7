"""Rebuild the controller's files from what the hosts of one site have."""
