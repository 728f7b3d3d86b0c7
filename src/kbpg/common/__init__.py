"""Utilities that know no cluster: errors, secrets, waiting, text, local files."""
