"""Passwords and certificates on the controller."""
