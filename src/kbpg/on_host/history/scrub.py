"""Remove literals and comments from SQL, following PostgreSQL's lexer (scan.l).

pg_stat_activity has every literal. pg_stat_statements keeps those of utility statements, all comments, and the whole
text of a prepared statement whose entry was evicted or reset. Numbers that are part of the syntax remain, so that the
result can still be planned.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator
from dataclasses import dataclass

MAX_LENGTH = 10_000
ELLIPSIS = "…"
"""Ends a text that is incomplete."""

_LETTER = r"(?:[A-Za-z_]|[^\x00-\x7f])"
_TOKEN = re.compile(
    rf"""
      (?P<space>        [ \t\n\r\f\v]+ )
    | (?P<comment>      --[^\n\r]* | /\* )
    | (?P<string>       [eE]' (?: [^'\\] | \\.? | '' )* '?
                      | (?P<tag> \$ (?: {_LETTER} (?: {_LETTER} | [0-9] )* )? \$ ) .*? (?: (?P=tag) | \Z ) )
    | (?P<plain_string> (?: [bBnNxX] | [uU]& )? ' (?: [^'] | '' )* '? )
    | (?P<name>         " (?: [^"] | "" )* " | {_LETTER} (?: {_LETTER} | [0-9$] )* )
    | (?P<parameter>    \$ [0-9]{{1,9}} )
    | (?P<number>       0[xXoObB][0-9A-Fa-f_]+ | \.? [0-9] [0-9_.]* (?: [eE] [-+]? [0-9_]+ )? )
    | (?P<symbol>       :: | . )
    """,
    re.VERBOSE | re.DOTALL,
)
_COMMENT_DELIMITER = re.compile(r"/\*|\*/")
_SMALL_INTEGER = re.compile(r"[0-9]{1,5}")

_TYPES_WITH_MODIFIERS = {
    *("bit", "varbit", "char", "bpchar", "character", "varchar", "varying", "numeric", "decimal", "float"),
    *("time", "timetz", "timestamp", "timestamptz", "interval"),
    *("current_time", "current_timestamp", "localtime", "localtimestamp"),
    *("vector", "halfvec", "sparsevec", "geometry", "geography"),
}
_AFTER_COLUMN_LIST = {
    *("having", "window", "order", "limit", "offset", "fetch", "for", "union", "intersect", "except"),
    *("on", "returning", "with", ";"),
}
_AFTER_COLUMN_NUMBER = {"", ",", ")", "asc", "desc", "nulls", "using", *_AFTER_COLUMN_LIST}
_OBJECTS_WITH_SETTINGS = {"role", "user", "group", "database", "system", "function", "procedure", "routine"}


@dataclass(frozen=True)
class _Token:
    kind: str
    text: str
    space_before: str


def scrub(text: str) -> str:
    """Replace each literal with a parameter, numbered after those that the text already has."""
    tokens = list(_tokenize(text[:MAX_LENGTH]))
    highest = max((int(token.text[1:]) for token in tokens if token.kind == "parameter"), default=0)
    numbers = itertools.count(highest + 1)
    syntax = _Syntax()
    result = ""
    for token, following in itertools.pairwise([*tokens, _Token("symbol", "", "")]):
        result += token.space_before
        if syntax.is_literal(token, following):
            result += f" ${next(numbers)}" if result[-1:].isalnum() else f"${next(numbers)}"
        else:
            result += token.text
        syntax.advance(token)
    if max(len(text), len(result)) > MAX_LENGTH:
        result = result[:MAX_LENGTH].removesuffix(ELLIPSIS) + ELLIPSIS
    return result.strip()


def _tokenize(text: str) -> Iterator[_Token]:
    position = 0
    space = ""
    while match := _TOKEN.match(text, position):
        kind = str(match.lastgroup)
        position = _end_of_comment(text, position) if match[0] == "/*" else match.end()
        if kind == "space":
            space = match[0]
        elif kind == "comment":
            space = space or " "
        elif match[0] == '"' or (kind == "plain_string" and "\\'" in match[0]):
            # The name is unterminated, or the string's end depends on the session's standard_conforming_strings
            yield _Token("symbol", ELLIPSIS, space)
            return
        else:
            yield _Token(kind, match[0], space)
            space = ""


def _end_of_comment(text: str, start: int) -> int:
    depth = 0
    for delimiter in _COMMENT_DELIMITER.finditer(text, start):
        depth += 1 if delimiter[0] == "/*" else -1
        if depth == 0:
            return delimiter.end()
    return len(text)


class _Syntax:
    """Follows a statement just enough to tell literals from column numbers, type modifiers and names."""

    def __init__(self) -> None:
        self._words: list[str] = []
        self._in_number_list = [False]
        """For each level of parentheses: whether it is in a list of column numbers or type modifiers."""
        self._in_setting_value = False
        """The value in `SET name = value` needs no quotes."""

    def is_literal(self, token: _Token, following: _Token) -> bool:
        if token.kind == "name":
            return self._in_setting_value
        if token.kind == "number":
            return not self._is_syntactic_number(token, following)
        return token.kind in ("string", "plain_string")

    def advance(self, token: _Token) -> None:
        word = token.text.lower()
        if word in ("(", "["):
            self._in_number_list.append(word == "(" and self._opens_number_list())
        elif word in (")", "]") and len(self._in_number_list) > 1:
            self._in_number_list.pop()
        elif word == "by" and self._previous() in ("order", "group"):
            self._in_number_list[-1] = True
        elif word in _AFTER_COLUMN_LIST:
            self._in_number_list[-1] = False
        elif word in ("=", "to", "password") and self._takes_settings():
            self._in_setting_value = True
        self._words.append(word)
        if word == ";":
            self._words.clear()
            self._in_setting_value = False

    def _previous(self, distance: int = 1) -> str | None:
        return self._words[-distance] if len(self._words) >= distance else None

    def _is_syntactic_number(self, token: _Token, following: _Token) -> bool:
        stands_alone = self._previous() in ("by", "(", ",") and following.text.lower() in _AFTER_COLUMN_NUMBER
        return self._in_number_list[-1] and stands_alone and bool(_SMALL_INTEGER.fullmatch(token.text))

    def _opens_number_list(self) -> bool:
        if self._previous() in ("rollup", "cube"):
            return self._in_number_list[-1]
        is_type = self._previous() in _TYPES_WITH_MODIFIERS or self._previous(2) == "::"
        return is_type or self._words[-2:] == ["distinct", "on"]

    def _takes_settings(self) -> bool:
        match self._words[:4]:
            case ["set", *_]:
                return True
            case ["create", "or", "replace", kind] | ["create" | "alter", kind, *_]:
                return kind in _OBJECTS_WITH_SETTINGS
        return False
