"""Operator commands for a running cluster: failover, reinit, configuration, password rotation, reboot, uninstall."""
