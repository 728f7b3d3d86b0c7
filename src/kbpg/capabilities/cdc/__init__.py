"""Change data capture: publications, and logical replication slots that survive a failover."""
