"""Mask the passwords in a log entry by their context, without knowing any of them.

A log also has statements that are invalid, truncated, or nested in a string. Where the end of a password is not
certain, the rest of the entry is masked.
"""

from __future__ import annotations

import re

from kbpg.common.secret import MASK, mask_verifiers

_FLAGS = re.IGNORECASE | re.DOTALL | re.VERBOSE

_LITERAL = r"""
    (?: (?:E|N|U&)? ' (?!\s*\|\|) [^'\\]++ ' (?! \s* (?:'|--|\|\|) )  # no escapes, and not continued
      | \$ (?P<tag>\w*) \$ .*? \$ (?P=tag) \$
      | (?: (?:E|N|U&)? \\* ' | \$\w*\$ ) .*                            # any other form
    )"""
_FUNCTION_CALL = r"[\w.]*+ \("
_AFTER_KEYWORD = re.compile(
    rf"""(?P<before> (?<![a-z_]) (?! (?<=') password' ) (?:ssl)? password (?:"\s)? \s*+ )
         (?: {_LITERAL} | (?: --|/\*|%L ) .* )""",
    _FLAGS,
)
_ROLE_COMMAND = r"\b (?:create|alter) \s++ (?:role|user|group) \s"
ROLE_COMMAND = re.compile(_ROLE_COMMAND, _FLAGS)
_PARSE_ERROR = re.compile(r'syntax error at | at or near "|unrecognized role option "')
_AFTER_ROLE_NAME = re.compile(rf"(?P<before> {_ROLE_COMMAND} \s*+ \w*+ ) .+", _FLAGS)
"""In a statement that could not be parsed, the password may be anywhere."""
_USER_MAPPING_OPTIONS = re.compile(
    rf"(?P<before> {_ROLE_COMMAND} \s*+ mapping \s [^;(]{{0,500}}+ \( ) (?: {_LITERAL} | [^)] )++", _FLAGS
)
"""The statement is logged before the names of its options are checked."""
_MISQUOTED = re.compile(
    rf"""(?P<before> {_ROLE_COMMAND} (?: (?!{_ROLE_COMMAND}) [^;] ){{0,500}}?
                    (?: [\s'"$] password \s++ (?! ' | null\b ) | [\s'] password (?=") | 'password (?=') ) )
        .+""",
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
_PARAMETERS = re.compile(r"(?P<before> [Pp]arameters: (?=\$1 = )| parameter \$\d+ = ).*(?:\n\t.*)*")
_REJECTED_VALUES = re.compile(
    r'(?P<before>:  (?:Failing row contains |invalid input [^:\n]*+: (?=")|Key (?=\())).*(?:\n\t.*)*'
)
"""An error's message or detail repeats values of the statement."""
_URI = re.compile(r"(?P<before>://[^\s:/]*+:)(?P<rest>\S++)")
_SYNTAX_ERROR = re.compile(r'(?P<before> (?:at or near|role option) ").*(?:\n\t.*)*')
"""Repeats a part of the statement, without its context."""


def mask_passwords(text: str) -> str:
    masked = _USER_MAPPING_OPTIONS.sub(rf"\g<before>{MASK}", text)
    if _PARSE_ERROR.search(text):
        masked = _AFTER_ROLE_NAME.sub(rf"\g<before> {MASK}", masked)
    if "password" in text.lower():
        if _BOUND_PASSWORD.search(text):
            masked = _PARAMETERS.sub(rf"\g<before>{MASK}", masked)
            masked = _REJECTED_VALUES.sub(rf"\g<before>{MASK}", masked)
        masked = _AFTER_KEYWORD.sub(rf"\g<before>'{MASK}'", masked)
        masked = _MISQUOTED.sub(rf"\g<before>{MASK}", masked)
        masked = _ASSIGNMENT.sub(rf"\g<before>{MASK}", masked)
    masked = _URI.sub(_mask_uri, masked)
    if masked != text:
        masked = _REJECTED_VALUES.sub(rf"\g<before>{MASK}", masked)
        masked = _SYNTAX_ERROR.sub(rf'\g<before>{MASK}"', masked)
    return mask_verifiers(masked)


def _mask_uri(found: re.Match[str]) -> str:
    password, _, location = found["rest"].rpartition("@")
    return f"{found['before']}{MASK}@{location}" if password else found[0]
