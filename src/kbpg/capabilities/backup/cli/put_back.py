"""Print the backup agent's statements as one transaction that can be pasted into psql."""

import re
from collections.abc import Sequence
from itertools import count

from kbpg.common.secret import Mask

# A terminal, readline or a client encoding might change these
_UNSAFE = re.compile(r"[^ -~\n]| (?=\n)")
_ANY = re.compile(r".", re.DOTALL)


def format_transaction(statements: Sequence[str], mask: Mask) -> str:
    """Return a DO block of printable ASCII. `statements` have one character for each byte.

    They are untrusted, so each is a string literal, in which psql interprets no backslash or variable.
    """
    body = "".join(f"execute {_quote(statement, mask)};\n" for statement in statements)
    return f"do {_dollar_quote(f'\nbegin\n{body}end\n', 'put_back')};"


def _quote(statement: str, mask: Mask) -> str:
    literal = _dollar_quote(statement, "sql")
    if _UNSAFE.search(statement):
        doubled = statement.replace("\\", "\\\\").replace("'", "''")
        literal = f"E'{_UNSAFE.sub(_escape, doubled)}'"
    if any(mask(text) != text for text in (statement, literal)):  # masking would change what it does
        literal = f"E'{_ANY.sub(_escape, statement)}'"
    return literal


def _escape(found: re.Match[str]) -> str:
    return f"\\x{found[0].encode('latin-1', errors='replace').hex()}"


def _dollar_quote(text: str, name: str) -> str:
    tags = (f"${name}{number or ''}$" for number in count())
    tag = next(tag for tag in tags if tag not in f"{text}$")
    return f"{tag}{text}{tag}"
