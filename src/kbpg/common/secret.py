"""The `Secret` type, and functions that mask secrets in text."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any, NoReturn

MASK = "***"

Mask = Callable[[str], str]
"""Masks the known secrets in a text."""


def mask_json_strings(document: Any, mask: Mask) -> Any:
    """Return a JSON document with every string value masked; keys are unchanged."""
    if isinstance(document, str):
        return mask(document)
    if isinstance(document, Mapping):
        return {name: mask_json_strings(each, mask) for name, each in document.items()}
    if isinstance(document, list | tuple):
        return [mask_json_strings(each, mask) for each in document]
    return document


_VERIFIER = re.compile(r"(SCRAM-SHA-256\$)\d+:[^\s'\"]+|\b(md5)[0-9a-f]{32}\b")
"""A password verifier as PostgreSQL stores it, which allows offline guessing."""
_PASSWORD = re.compile(
    r"""\b(PASSWORD\s+)(?:(?:E|U&)?'(?:[^'\\]|''|\\(?:.|\Z))*(?:'|\Z)|\$(\w*)\$.*?(?:\$\2\$|\Z))""",
    re.IGNORECASE | re.DOTALL,
)
"""A literal after the keyword PASSWORD; an unterminated one extends to the end of the text. A backslash is always
treated as an escape, although it is one only in E'…': masking too much is safer than too little."""


def mask_sql_passwords(text: str) -> str:
    """Mask all password literals and verifiers in `text`, which may contain SQL, even those unknown to kbpg."""
    return _PASSWORD.sub(rf"\1'{MASK}'", mask_verifiers(text))


def mask_verifiers(text: str) -> str:
    return _VERIFIER.sub(lambda found: f"{found[1] or found[2]}{MASK}", text)


class Secret:
    """A string that is always displayed as `***`; only `reveal()` returns the value.

    It cannot be pickled, formatted or concatenated by accident, and compares by value.
    """

    __slots__ = ("_value",)

    def __init__(self, value: str) -> None:
        self._value = value

    def reveal(self) -> str:
        """Return the value. Every call deserves attention in code review."""
        return self._value

    def __str__(self) -> str:
        return MASK

    def __repr__(self) -> str:
        return f"Secret({MASK})"

    def __format__(self, spec: str) -> str:
        return format(MASK, spec)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Secret) and self._value == other._value

    def __hash__(self) -> int:
        return hash(("kbpg.secret", self._value))

    def __bool__(self) -> bool:
        return bool(self._value)

    def __reduce__(self) -> NoReturn:
        raise TypeError("a Secret cannot be pickled")


# --- Settings whose values may be secrets, and are therefore recorded as `***` ---


_SENSITIVE_SETTING_NAME = re.compile(r"(?i)pass|secret|token|conninfo|_command")
"""Names of settings that may contain a secret, such as connection strings and shell commands."""
_EXTENSION_SETTING_MARKER = "."
"""Marks the name of an extension's setting, whose meaning is unknown."""
_HARMLESS_VALUE = re.compile(r"(?i)on|off|true|false|yes|no|md5|scram-sha-256")
_NUMBER_OR_WORD = re.compile(r"[+-]?[0-9.]+ ?[A-Za-z]*|[A-Za-z_]+")
"""A number with its unit, or a single word, as most extension settings are."""


def may_be_secret(name: str) -> bool:
    """Return whether the name of a setting suggests that its value may be a secret."""
    return bool(_SENSITIVE_SETTING_NAME.search(name)) or _EXTENSION_SETTING_MARKER in name


def should_mask_setting_value(name: str, value: str) -> bool:
    """Return whether this value of the setting `name` should be masked wherever it appears.

    Not every possible secret is: masking `true` or `10000` would hide that word in all output.
    """
    if _HARMLESS_VALUE.fullmatch(value):
        return False
    return bool(_SENSITIVE_SETTING_NAME.search(name)) or (
        _EXTENSION_SETTING_MARKER in name and not _NUMBER_OR_WORD.fullmatch(value)
    )


def mask_secret_settings(document: Any) -> Any:
    """Return a JSON document with `***` for values that may be secrets; null, which unsets a setting, is kept."""
    if isinstance(document, Mapping):
        return {name: _mask_setting_value(str(name), value) for name, value in document.items()}
    return [mask_secret_settings(each) for each in document] if isinstance(document, list) else document


def _mask_setting_value(name: str, value: Any) -> Any:
    if value is None or isinstance(value, Mapping) or not may_be_secret(name):
        return mask_secret_settings(value)
    return MASK
