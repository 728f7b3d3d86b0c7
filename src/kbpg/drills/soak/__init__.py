"""`kbpg drill soak`: random faults and operations, then restores that are compared with a ledger of commits."""
