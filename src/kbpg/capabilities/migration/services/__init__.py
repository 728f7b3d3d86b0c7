"""The state files of an upgrade or import, and the calls to their agent."""
