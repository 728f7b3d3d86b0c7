"""The findings about maintenance windows."""
