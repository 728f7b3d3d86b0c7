"""Issue, read and validate certificates. These modules import `cryptography`, which is slow to load."""
