"""Ship the containers' logs to a syslog receiver over TLS."""
