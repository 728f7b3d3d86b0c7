"""Mask the passwords in a log entry by their context, without knowing any of them.

A log also has statements that are invalid, truncated, or nested in a string. Where the end of a password is not
certain, the rest of the entry is masked.
"""

from __future__ import annotations

import re

from kbpg.secret import MASK, mask_verifiers

_FLAGS = re.IGNORECASE | re.DOTALL | re.VERBOSE

_LITERAL = r"""
    (?: (?:E|N|U&)? ' (?!\s*\|\|) [^'\\]++ ' (?! \s* (?:'|--|\|\|) )  # no escapes, and not continued
      | \$ (?P<tag>\w*) \$ .*? \$ (?P=tag) \$
      | (?: (?:E|N|U&)? \\* ' | \$\w*\$ ) .*                            # any other form
    )"""
_FUNCTION_CALL = r"[\w.]*+ \("
_AFTER_KEYWORD = re.compile(
    rf"""(?P<before> (?<!') \b (?:ssl)? password (?:"\s)? \s*+ )
         (?: {_LITERAL} | (?: --|/\*|%L ) .* )""",
    _FLAGS,
)
_MISQUOTED = re.compile(
    r"""(?P<before> \b (?:create|alter) \s+ (?:role|user|group) \s [^;]{0,500}? \s password \s++ )
        (?! ' | null\b ) .+""",
    _FLAGS,
)
_ASSIGNMENT = re.compile(
    rf"""(?P<before> password (?: "? \s*+ (?:=>|:?=) | ["']: ) \s*+ )
         (?: {_LITERAL} | {_FUNCTION_CALL} .*
           | " (?:[^"\\]|\\.)*+ "? | (?!\$\d+\b) (?:\\.|''|'(?=\w)|[^\s'])++ )""",
    _FLAGS,
)
"""In connection strings, URI parameters, the environment, JSON and SQL."""
_BOUND_PASSWORD = re.compile(rf'password "? \s*+ =>? \s*+ (?: {_FUNCTION_CALL} \s*+ )* \$\d', _FLAGS)
_PARAMETERS = re.compile(r"(?P<before> [Pp]arameters: )\$1 = .*(?:\n\t.*)*")
_URI = re.compile(r"(?P<before>://[^\s:/]{0,200}:)\S{1,1024}(?=@)")
_SYNTAX_ERROR = re.compile(r'(?P<before> at or near ").*(?:\n\t.*)*')
"""Repeats a part of the statement, without its context."""


def mask_passwords(text: str) -> str:
    masked = text
    if "password" in text.lower():
        if _BOUND_PASSWORD.search(text):
            masked = _PARAMETERS.sub(rf"\g<before>{MASK}", masked)
        masked = _AFTER_KEYWORD.sub(rf"\g<before>'{MASK}'", masked)
        masked = _MISQUOTED.sub(rf"\g<before>{MASK}", masked)
        masked = _ASSIGNMENT.sub(rf"\g<before>{MASK}", masked)
    masked = _URI.sub(rf"\g<before>{MASK}", masked)
    if masked != text:
        masked = _SYNTAX_ERROR.sub(rf'\g<before>{MASK}"', masked)
    return mask_verifiers(masked)
