"""Make text from users and servers safe to display."""

from __future__ import annotations


def escape_unprintable(text: str) -> str:
    """Return the text with line breaks, terminal escapes and invisible characters written as in Python."""
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)
