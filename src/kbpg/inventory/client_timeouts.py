"""The timeouts in the connection strings that kbpg prints."""

KEEPALIVE_OPTIONS = {"keepalives_idle": 10, "keepalives_interval": 5, "keepalives_count": 4}
"""libpq's options with which a waiting client detects a dead proxy in 30 s, and survives shorter packet loss.

There is no `tcp_user_timeout`: it also counts the time during which the peer's receive window is closed (tcp(7)),
so it would disconnect a large COPY that waits for a lock.
"""
FAST_DETECTION_OPTIONS = {"tcp_user_timeout": 1000, "keepalives_idle": 1, "keepalives_interval": 1}
"""libpq's options for `--fast-detection`, which suit only small statements on a reliable network."""
FAST_DETECTION_SECONDS = (
    FAST_DETECTION_OPTIONS["keepalives_idle"] + FAST_DETECTION_OPTIONS["keepalives_interval"]
)

SINGLE_ADDRESS_CONNECT_TIMEOUT = 60
"""Seconds for a login if there is no other address to try: PostgreSQL's default `authentication_timeout`."""
CONNECT_TIMEOUT = 15
"""Seconds for a whole login before the client tries the next address. While the first proxy is down, every new
connection may take this long, so it stays well below the 30 s that application pools commonly wait."""
FAST_CONNECT_TIMEOUT = 3
"""Seconds for a login with `--fast-detection`."""
