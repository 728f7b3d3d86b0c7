"""Make text from users and servers safe to display."""

import re

_CONTROLS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


def escape_unprintable(text: str) -> str:
    """Return the text with line breaks, terminal escapes and invisible characters written as in Python."""
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)


def escape_controls(text: str) -> str:
    """Escape only what a terminal would obey; line feeds and tabs stay."""
    return _CONTROLS.sub(lambda found: escape_unprintable(found[0]), text)
