"""Reduce a statement to what its variants have in common, in linear time.

PostgreSQL assigns another queryid to each length of a list, and to each name of a cursor or savepoint.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import count
from typing import NamedTuple

from kbpg.on_host.history.scrub import ELLIPSIS, scrub

OMISSION = " /*, ... */"
"""Stands for the repetitions in a list, as in PostgreSQL 18."""
ANY_NAME = "$0"
MAX_DEPTH = 32
"""Each level of nesting reads its tokens again, so a deeper statement is left as it is."""
NAMING_COMMAND = r"(?i)^\s*(savepoint|release|rollback|declare|fetch|move|close|deallocate)\s"
"""Python and PostgreSQL share this pattern."""

_GENERATED_NAME = re.compile(r'"[^"0-9]*[0-9][^"]*"|(?<![\w$])[^\W0-9]+[0-9]\w*')
_CURSOR_QUERY = re.compile(r"(?i)\sfor\s|;|\Z")
_PARAMETER = re.compile(r"\$(?<!\w\$)[1-9][0-9]*")
_LIST_KEYWORD = re.compile(r"(?i)\b(?:in|array|values|case|or)\b")
_TOKEN = re.compile(
    r"""
    (?P<space> (?: \s | --[^\n]* | /\* .*? (?: \*/ | \Z ) )* )
    (?: (?P<value> (?: (?: (?<=[(\[,\ ]) - )? \$[0-9]+ | (?: '[^']*'? )+ | (?: null | default | true | false ) \b )
                   (?: :: \w+ (?: \([0-9, ]+\) )? (?: \[\] )? )* )
      | is \s+ (?: not \s+ )? \w+ | \w[\w$]* | (?: "[^"]*"? \.? )+ | . | \Z )
    """,
    re.VERBOSE | re.DOTALL | re.IGNORECASE,
)
_VALUE = "$"
_CLOSING = {"(": ")", "[": "]", "case": "end"}


@dataclass(frozen=True)
class Shape:
    """Variants have the same `key`. If the text `is_truncated`, this is only the beginning of their key."""

    key: str
    text: str
    is_truncated: bool


class _Token(NamedTuple):
    """`text` includes the preceding space."""

    key: str
    text: str


@dataclass
class _List:
    """The rows of VALUES have no `closing` token.

    The current item begins at `item_start` in the tokens, and at `item_offset` in the text.
    """

    separator: str
    closing: str | None
    item_start: int
    item_offset: int
    items: set[tuple[str, ...]] = field(default_factory=set)


@lru_cache(maxsize=256)
def find_shape(text: str) -> Shape | None:
    """Return None if the statement has no variants, or too little of its text remains to recognize them."""
    is_naming = False
    if re.match(NAMING_COMMAND, text):
        text = _without_generated_name(scrub(text))
        is_naming = ANY_NAME in text
    if not is_naming and not _LIST_KEYWORD.search(text):
        return None
    reducer = _Reducer(text.removesuffix(ELLIPSIS))
    while reducer.advance():
        if len(reducer.open_lists) > MAX_DEPTH:
            return None
    if text.endswith(ELLIPSIS) or any(each.closing for each in reducer.open_lists):
        return reducer.finish_truncated() if reducer.has_omitted or is_naming else None
    return reducer.finish() if reducer.has_list or reducer.has_omitted or is_naming else None


def _without_generated_name(text: str) -> str:
    command = _CURSOR_QUERY.split(text, maxsplit=1)[0]
    return _GENERATED_NAME.sub(ANY_NAME, command, count=1) + text[len(command) :]


class _Reducer:
    """Copies tokens, and removes each item of a list that repeats an earlier one."""

    def __init__(self, text: str) -> None:
        self.open_lists: list[_List] = []
        self.has_list = False
        self.has_omitted = False
        self._tokens: list[_Token] = []
        self._source = _PARAMETER.sub("$1", text)
        self._offset = 0

    def advance(self) -> bool:
        """Return False at the end of the text."""
        token = self._peek()
        if not token.key:
            return False
        self._offset += len(token.text)
        if token.key not in ("(", ","):
            self._close(None)
        self._close(token.key)
        if self.open_lists and self._separates_items(token.key):
            self._begin_next_item(self.open_lists[-1])
        if separator := self._separator_after(token.key):
            self.open_lists.append(
                _List(separator, _CLOSING.get(token.key), len(self._tokens) + 1, self._offset)
            )
            self.has_list |= separator != "or"
        self._tokens.append(token)
        return True

    def finish(self) -> Shape:
        self._close(None)
        return Shape(self._key(), self._text(), is_truncated=False)

    def finish_truncated(self) -> Shape:
        """The last item or token may be incomplete."""
        end = next((each.item_start for each in self.open_lists if each.items), len(self._tokens))
        del self._tokens[end - 1 :]
        return Shape(self._key(), f"{self._text()} {ELLIPSIS}", is_truncated=True)

    def _peek(self) -> _Token:
        match = next(_TOKEN.finditer(self._source, self._offset))
        word = _VALUE if match["value"] else match[0][len(match["space"]) :]
        return _Token(word if word.startswith('"') else word.lower(), match[0])

    def _begin_next_item(self, parent: _List) -> None:
        """Exact repetitions are skipped, which is much faster than reading their tokens."""
        self._end_item(parent)
        item = self._source[parent.item_offset : self._offset]
        while self._source.startswith(item * 2, self._offset):
            self._offset += len(item)
        parent.item_start = len(self._tokens) + 1
        parent.item_offset = self._offset

    def _separates_items(self, key: str) -> bool:
        return key in (self.open_lists[-1].separator, "else")

    def _separator_after(self, key: str) -> str | None:
        """Return None unless the token opens a list. Any parentheses may hold a list of alternatives."""
        if key not in (*_CLOSING, "values"):
            return None
        previous = self._tokens[-1].key if self._tokens else None
        match previous, key, self._peek().key:
            case (_, "(", "select" | "with"):
                return "or"
            case ("in", "(", _) | ("array" | "[" | ",", "[", _) | (_, "values", "("):
                return ","
            case (_, "(" | "[", _):
                return "or"
            case (_, "case", _) if previous not in (".", "as"):
                return "when"
        return None

    def _close(self, closing: str | None) -> None:
        if self.open_lists and self.open_lists[-1].closing == closing:
            self._end_item(self.open_lists.pop())

    def _end_item(self, parent: _List) -> None:
        item = tuple(token.key for token in self._tokens[parent.item_start :])
        if item not in parent.items:
            parent.items.add(item)
            return
        del self._tokens[parent.item_start - 1 :]
        self.has_omitted = True
        last = self._tokens[-1]
        if not last.text.endswith(OMISSION):
            self._tokens[-1] = _Token(last.key, last.text + OMISSION)

    def _key(self) -> str:
        return "".join(f"{token.key} " for token in self._tokens)

    def _text(self) -> str:
        text = "".join(token.text for token in self._tokens).strip()
        numbers = count(1)
        return _PARAMETER.sub(lambda _: f"${next(numbers)}", text)
