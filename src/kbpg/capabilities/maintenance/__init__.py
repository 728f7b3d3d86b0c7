"""Unattended maintenance in a weekly window: certificates, images, host packages and reboots."""
