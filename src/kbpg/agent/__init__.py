"""What kbpg and its agents on the hosts share. It is shipped with them, and uses only the standard library."""
