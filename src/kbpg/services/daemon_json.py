"""Read, set and remove one setting in Docker's daemon.json, preserving every other byte."""

import codecs
import json
import re
from dataclasses import dataclass
from typing import Any

_SPACE = re.compile(r"[ \t\r\n]*")
_ENCODINGS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)


class UnreadableDaemonJson(ValueError):
    """Docker could not parse the file."""


@dataclass(frozen=True)
class _Member:
    """A member of the top-level object, with its offsets in the text."""

    name: str
    begins: int
    value: int
    ends: int


def parse_settings(content: bytes) -> dict[str, Any]:
    """Return the settings; none for an empty file. Raises `UnreadableDaemonJson` with the cause."""
    text = _decode_with_bom(content)[0]
    if not text.strip():
        return {}
    try:
        found = json.loads(text)
    except json.JSONDecodeError as error:
        line = text.splitlines()[error.lineno - 1].strip() if text.splitlines()[error.lineno - 1 :] else ""
        if re.match(r"//|/\*|#", text[error.pos :]) or line.startswith(("//", "/*", "#")):
            raise UnreadableDaemonJson(f"line {error.lineno}: JSON does not allow comments") from None
        raise UnreadableDaemonJson(f"line {error.lineno}, column {error.colno}: {error.msg}") from None
    if not isinstance(found, dict):
        raise UnreadableDaemonJson("not a JSON object: expected { … }")
    return found


def update_setting(content: bytes, name: str, value: bool | None) -> bytes:
    """Return the file with `name` set to `value`, or removed if that is None. Raises `UnreadableDaemonJson`."""
    parse_settings(content)
    text, encoding, mark = _decode_with_bom(content)
    if not text.strip():
        return b"" if value is None else f'{{\n  "{name}": {json.dumps(value)}\n}}\n'.encode()
    members = _top_level_members(text)
    mine = next((index for index, each in enumerate(members) if each.name == name), None)
    if value is None:
        text = text if mine is None else _remove_member(text, members, mine)
    elif mine is not None:
        text = text[: members[mine].value] + json.dumps(value) + text[members[mine].ends :]
    else:
        text = _insert_member(text, members, f'"{name}": {json.dumps(value)}')
    return mark + text.encode(encoding)


def _decode_with_bom(content: bytes) -> tuple[str, str, bytes]:
    """Return the text, its encoding and its byte order mark, which Windows editors write."""
    mark, encoding = next(((m, e) for m, e in _ENCODINGS if content.startswith(m)), (b"", "utf-8"))
    try:
        return content[len(mark) :].decode(encoding), encoding, mark
    except UnicodeDecodeError as error:
        raise UnreadableDaemonJson(f"byte {error.start + len(mark) + 1}: invalid UTF-8") from None


def _top_level_members(text: str) -> list[_Member]:
    """Return the members of the top-level object. `text` must be valid JSON."""
    decoder = json.JSONDecoder()
    found = []
    at = _skip_whitespace(text, text.index("{") + 1)
    while text[at] != "}":
        name, end = decoder.raw_decode(text, at)
        value = _skip_whitespace(text, _skip_whitespace(text, end) + 1)
        _, ends = decoder.raw_decode(text, value)
        found.append(_Member(str(name), at, value, ends))
        at = _skip_whitespace(text, ends)
        at = _skip_whitespace(text, at + 1) if text[at] == "," else at
    return found


def _skip_whitespace(text: str, at: int) -> int:
    found = _SPACE.match(text, at)
    return found.end() if found else at


def _insert_member(text: str, members: list[_Member], member: str) -> str:
    """Insert `member` first, indented like the others."""
    opening = text.index("{") + 1
    if members:
        return f"{text[:opening]}{text[opening : members[0].begins]}{member},{text[opening:]}"
    inside = text[opening : text.index("}", opening)]
    line = "\r\n" if "\r\n" in inside else "\n"
    return f"{text[:opening]}{f'{line}  ' if line in inside else ''}{member}{text[opening:]}"


def _remove_member(text: str, members: list[_Member], mine: int) -> str:
    if mine + 1 < len(members):
        return text[: members[mine].begins] + text[members[mine + 1].begins :]
    before = members[mine - 1].ends if mine else text.index("{") + 1
    return text[:before] + text[members[mine].ends :]
