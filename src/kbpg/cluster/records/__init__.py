"""What the hosts record about applied inventories and secrets, and how outdated files are recognized."""
