"""Durations in seconds, and sizes in bytes."""

MINUTE = 60
HOUR = 60 * MINUTE
DAY = 24 * HOUR

KB = 1024
MB = 1024 * KB
GB = 1024 * MB
