"""Health checks for backups and WAL archiving."""
