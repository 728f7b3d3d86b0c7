"""Take backups and restore from them."""
