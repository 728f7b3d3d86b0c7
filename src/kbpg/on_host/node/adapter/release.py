"""The release of Patroni in this image."""

from patroni.version import __version__

IS_BEFORE_5 = int(__version__.partition(".")[0]) < 5
"""Patroni 5 makes some hooks unnecessary. docs/patroni.md lists them."""
