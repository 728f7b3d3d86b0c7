"""Major version upgrades and imports: move data to another PostgreSQL server by logical replication."""
