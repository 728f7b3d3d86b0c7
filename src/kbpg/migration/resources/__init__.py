"""Resources that remove what an upgrade left in restored data."""
