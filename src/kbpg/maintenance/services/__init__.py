"""The maintenance state on the hosts, pending updates, and the controller's units."""
