"""The keys of inventory.yaml, and their validation."""
