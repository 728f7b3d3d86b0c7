"""YAML into plain values, with the line of each key and value, and nothing a reader could trip over.

Built on PyYAML's event stream rather than its loaders, because kbpg must survive hostile or odd files:
anchors, tags, duplicate keys, deep nesting and several documents are refused with their line. Plain scalars
are read as YAML 1.2 does (only `true` and `false` are booleans); words that YAML 1.1 takes for booleans are
kept as `Word`.
"""

from __future__ import annotations

import base64
import binascii
import ipaddress
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import yaml

from kbpg.local import EncodingError, decode

MAX_BYTES = 1_000_000
"""Larger files are no inventory: five hosts need about 1 kB."""
MAX_DEPTH = 16
MAX_NODES = 20_000

_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
_INT = re.compile(r"[-+]?(0|[1-9][0-9]*)")
_FLOAT = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?")
_CONTROL = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\ufffe\uffff]")
_PADDED = re.compile(r"[-+]?0[0-9]+")
_WORDS = frozenset({"yes", "no", "on", "off", "y", "n"})
_BLANKS = re.compile("[\u00a0\u2000-\u200b\u202f\u205f\u3000]")
_QUOTES = "\u201c\u201d\u201e\u2018\u2019\u201a"

Loc = tuple[str | int, ...]


class Word(str):
    """An unquoted yes, no, on, off, y or n: text here, true or false to readers of YAML 1.1."""

    __slots__ = ()


class Padded(float):
    """An unquoted whole number with zeros in front: decimal here, octal to readers of YAML 1.1."""

    __slots__ = ("written",)

    def __new__(cls, written: str) -> Padded:
        """Return the number, which remembers its digits."""
        made = super().__new__(cls, written)
        made.written = written
        return made

    written: str


@dataclass(frozen=True)
class InventoryProblem:
    """Something wrong at a line (1-based, 0 for the file as a whole) and a path of the inventory."""

    line: int
    loc: Loc
    text: str


class DocumentError(Exception):
    """The file is no YAML that kbpg reads; `problem` says where and why."""

    def __init__(self, line: int, text: str) -> None:
        super().__init__(text)
        self.problem = InventoryProblem(line, (), text)


@dataclass
class Node:
    """A value with its line, its text as written (plain scalars), and its children by key or index.

    `key`, `start` and `end` are where its key begins and its value begins and ends, in characters from the start of
    the text; the end is exact for scalars and for what is in brackets (`flow`), a null that is not written has none.
    """

    line: int
    value: object = None
    raw: str | None = None
    children: dict[str | int, Node] = field(default_factory=dict)
    key: int = 0
    start: int = 0
    end: int = 0
    flow: bool = False

    def find(self, loc: Loc) -> tuple[int, Node | None]:
        """Return the line nearest to `loc`, and the node there (None if there is none)."""
        node = self
        for part in loc:
            child = node.children.get(part)
            if child is None:
                return node.line, None
            node = child
        return node.line, node


def read(data: bytes | str) -> tuple[Node, list[InventoryProblem]]:
    """Return the root of one YAML document and its duplicate keys; raises DocumentError."""
    text = text_of(data) if isinstance(data, bytes) else data
    _refuse_controls(text)
    try:
        return _Composer(text).compose()
    except yaml.MarkedYAMLError as exc:
        mark = exc.problem_mark or exc.context_mark
        where = f" (column {mark.column + 1})" if mark else ""
        what = ", ".join(part for part in (exc.context, exc.problem) if part)
        line = mark.line if mark else 0
        raise _explained(text, line) or DocumentError(line + 1, f"not YAML: {what}{where}") from exc


def _explained(text: str, number: int) -> DocumentError | None:
    """Return what is wrong in line `number` (from 0), or the one before it, where that is known by sight."""
    lines = text.splitlines()
    for at in (number, number - 1):
        line = lines[at] if 0 <= at < len(lines) else ""
        if line.startswith("```"):
            return DocumentError(
                at + 1, "``` is the frame of text copied from a chat or a README: remove the line"
            )
        if re.match(" *\t", line):
            return DocumentError(at + 1, "begins with a tab: indent with spaces")
        if found := _BLANKS.search(line.partition(" #")[0]):
            return DocumentError(at + 1, _blank(found[0]))
    return None


def _blank(character: str) -> str:
    return (
        f"has U+{ord(character):04X}, a special space, as in text copied from a web page: type a plain space"
    )


def text_of(data: bytes) -> str:
    """Return the text of an inventory file. Raises DocumentError."""
    if len(data) > MAX_BYTES:
        raise DocumentError(1, f"too large for an inventory, the limit is {MAX_BYTES} bytes")
    try:
        return decode(data)
    except EncodingError as exc:
        raise DocumentError(exc.line, str(exc)) from exc


def _refuse_controls(text: str) -> None:
    control = _CONTROL.search(text)
    if control:
        line = text.count("\n", 0, control.start()) + 1
        raise DocumentError(
            line, f"the control character U+{ord(control[0]):04X} does not belong in a text file"
        )


class _Composer:
    """Builds nodes from YAML events, without recursion so deep that Python's stack ends first."""

    def __init__(self, text: str) -> None:
        self._events: Iterator[yaml.Event] = yaml.parse(text, Loader=_LOADER)
        self._problems: list[InventoryProblem] = []
        self._count = 0

    def compose(self) -> tuple[Node, list[InventoryProblem]]:
        root: Node | None = None
        for event in self._events:
            if isinstance(event, yaml.DocumentStartEvent):
                if root is not None:
                    raise DocumentError(_line(event), "a second document starts here: wanted one")
                root = self._node(next(self._events), ())
        if root is None:
            raise DocumentError(1, "the file is empty: wanted cluster:, db: and proxies:")
        return root, self._problems

    def _node(self, event: yaml.Event, loc: Loc) -> Node:
        self._guard(event, loc)
        if isinstance(event, yaml.MappingStartEvent):
            return self._mapping(event, loc)
        if isinstance(event, yaml.SequenceStartEvent):
            return self._sequence(event, loc)
        assert isinstance(event, yaml.ScalarEvent)  # noqa: S101 - the grammar has no other node
        plain = not event.style
        if plain:
            _refuse_typography(event)
        value = plain_value(event.value) if plain else event.value
        return Node(_line(event), value, event.value if plain else None, start=_start(event), end=_end(event))

    def _guard(self, event: yaml.Event, loc: Loc) -> None:
        self._count += 1
        if isinstance(event, yaml.AliasEvent) or getattr(event, "anchor", None):
            raise DocumentError(
                _line(event), "anchors and aliases (& and *) are not supported: write the value out"
            )
        if tag := getattr(event, "tag", None):
            raise DocumentError(_line(event), f"tags are not supported: {tag}")
        if len(loc) > MAX_DEPTH or self._count > MAX_NODES:
            raise DocumentError(_line(event), "nested too deeply or too long for an inventory")

    def _mapping(self, event: yaml.MappingStartEvent, loc: Loc) -> Node:
        node = Node(_line(event), start=_start(event), flow=bool(event.flow_style))
        values: dict[str, object] = {}
        while not isinstance(start := next(self._events), yaml.MappingEndEvent):
            self._guard(start, loc)
            if not isinstance(start, yaml.ScalarEvent):
                raise DocumentError(_line(start), "a key must be text, not a list or a mapping")
            if not start.style:
                _refuse_typography(start)
            key = start.value
            if key == "<<" and not start.style:
                raise DocumentError(_line(start), "merge keys (<<) are not supported: write the values out")
            child = self._node(next(self._events), (*loc, key))
            child.line, child.key = _line(start), _start(start)
            if key in values:
                first = node.children[key].line
                self._problems.append(
                    InventoryProblem(child.line, (*loc, key), f"duplicate key, first given in line {first}")
                )
                continue
            node.children[key] = child
            values[key] = child.value
        node.value, node.end = values, _end(start)
        return node

    def _sequence(self, event: yaml.Event, loc: Loc) -> Node:
        node = Node(_line(event), start=_start(event))
        values: list[object] = []
        while not isinstance(start := next(self._events), yaml.SequenceEndEvent):
            child = self._node(start, (*loc, len(values)))
            node.children[len(values)] = child
            values.append(child.value)
        node.value, node.end = values, _end(start)
        return node


def _refuse_typography(event: yaml.ScalarEvent) -> None:
    """Raise DocumentError for characters that look like YAML's own and are part of an unquoted text instead."""
    if found := _BLANKS.search(event.value):
        raise DocumentError(_line(event), _blank(found[0]))
    if event.value[:1] and event.value[0] in _QUOTES:
        raise DocumentError(_line(event), f"{event.value[0]} is no quote to YAML: write \" or '")


def _line(event: yaml.Event) -> int:
    return event.start_mark.line + 1 if event.start_mark else 1


def _start(event: yaml.Event) -> int:
    return event.start_mark.index if event.start_mark else 0


def _end(event: yaml.Event) -> int:
    return event.end_mark.index if event.end_mark else 0


def plain_value(raw: str) -> object:
    """Return what a plain scalar means: null, true, false, a number, a `Word`, or text."""
    if raw in {"", "~", "null", "Null", "NULL"}:
        return None
    if raw in {"true", "True", "TRUE"}:
        return True
    if raw in {"false", "False", "FALSE"}:
        return False
    if raw.lower() in _WORDS:
        return Word(raw)
    if _INT.fullmatch(raw) and len(raw) < 20:
        return int(raw)
    if _PADDED.fullmatch(raw):
        return Padded(raw)
    if _FLOAT.fullmatch(raw):
        return float(raw)
    return raw


# --- Values as text: how messages and the reference show what an inventory holds ---


UNITS = {"kB": 1024, "MB": 1024**2, "GB": 1024**3, "TB": 1024**4}
"""Units of sizes, in bytes: PostgreSQL's own spelling and meaning (kB is 1024 bytes)."""


def shown(value: object) -> str:
    """Return `value` as an inventory has it, cut to 60 characters, control characters escaped."""
    if value is None:
        return "null"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, (int, float)):
        return str(value)
    if isinstance(value, dict):
        return "a mapping"
    if isinstance(value, (list, tuple)):
        return "a list"
    text = str(value)
    return f'"{escaped(text[:60])}"' + ("…" if len(text) > 60 else "")


def escaped(text: str) -> str:
    r"""Return `text` with everything a terminal would obey as `\xNN` or `\uNNNN`."""
    return "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)


def human_size(size: int) -> str:
    """Return `size` bytes in the largest unit that divides it: 16777216 is `16MB`."""
    for unit in ("TB", "GB", "MB", "kB"):
        if size and size % UNITS[unit] == 0:
            return f"{size // UNITS[unit]}{unit}"
    return str(size)


# --- Checks of single values: text, names, addresses, paths, versions ---
# Each returns the value and raises `ValueError` with a sentence that says what was wanted; `load.py` adds the
# place.


SHARED_DIRECTORIES = frozenset({"home", "media", "mnt", "opt", "root", "srv", "var"})
SYSTEM_DIRECTORIES = frozenset(
    {"bin", "boot", "dev", "etc", "lib", "lib64", "proc", "run", "sbin", "sys", "tmp", "usr"}
)

_NUMERIC = re.compile(r"[0-9.]+|(?=.*:)[0-9a-fA-F:.]+")
"""What can only be meant as an address, IPv4 or IPv6."""


def text(value: Any) -> Any:
    """Check one line of text that is not empty; what is no text at all is left to the type."""
    if isinstance(value, Word):
        raise ValueError(f'write "{value}", in quotes: many YAML readers take {value} for a boolean')  # noqa: TRY004
    if isinstance(value, str):
        if not value.strip():
            raise ValueError("must not be empty")
        return printable(value)
    return value


def free_text(value: Any) -> Any:
    """Check one line of text that may be empty."""
    return value if value == "" else text(value)


def printable(value: str) -> str:
    """Check one line without control characters."""
    bad = next((c for c in value if not c.isprintable()), None)
    if bad is not None:
        what = "a line break" if bad in "\r\n\u2028\u2029" else f"the control character U+{ord(bad):04X}"
        raise ValueError(f"wanted one line of printable text, got {what} in {shown(value)}")
    return value


def identifier(value: str) -> str:
    """Check the name of a role or a database."""
    if len(value.encode()) > 63:
        length = len(value.encode())
        raise ValueError(
            f"wanted at most 63 bytes (PostgreSQL cuts off the rest), got {length}: {shown(value)}"
        )
    if not re.fullmatch(r"[a-z_][a-z0-9_]*", value):
        raise ValueError(
            "wanted lower-case letters, digits and _, no digit first (such names mean the same with and "
            f"without quotes in SQL, psql, pg_hba.conf and pgbouncer.ini), got {shown(value)}"
        )
    if value.startswith("pg_"):
        raise ValueError(f"PostgreSQL keeps names that start with pg_ for itself: {shown(value)}")
    return value


def cluster_name(value: str) -> str:
    """Check Patroni's scope."""
    if not re.fullmatch(r"[a-z][a-z0-9_-]{0,39}", value):
        raise ValueError(
            "wanted 1 to 40 lower-case letters, digits, _ and -, a letter first (it is Patroni's scope and "
            f"part of file names), got {shown(value)}"
        )
    return value


def host_name(value: str) -> str:
    """Check an inventory name: one lower-case RFC 1123 label, so that no two members share a slot name."""
    if not re.fullmatch(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", value):
        raise ValueError(
            "wanted 1 to 63 lower-case letters, digits and -, no - at the ends (it becomes Patroni's member "
            f"name and, with _ for -, a replication slot), got {shown(value)}"
        )
    return value


def address(value: str) -> str:
    """Check the IPv4 address of a host."""
    try:
        parsed = ipaddress.ip_address(value)
    except ValueError:
        raise ValueError(_no_address(value)) from None
    if parsed.version != 4:
        raise ValueError(f"wanted an IPv4 address, IPv6 is not supported yet: {shown(value)}")
    return _names_one_host(value, parsed)


def _names_one_host(value: str, parsed: ipaddress.IPv4Address | ipaddress.IPv6Address) -> str:
    for refused, what in (
        (parsed.is_loopback, "a loopback address: nobody else can reach it"),
        (parsed.is_unspecified, "the unspecified address: it names no host"),
        (parsed.is_multicast, "a multicast address: it names no single host"),
        (value == "255.255.255.255", "the broadcast address: it names no single host"),
        (parsed.is_link_local, "a link-local address: it is not routed"),
    ):
        if refused:
            raise ValueError(f"{shown(value)} is {what}")
    return value


def _no_address(value: str) -> str:
    if value == "localhost":
        return '"localhost" is each host itself: wanted the address by which the other hosts reach it'
    if re.search(r"[a-zA-Z]", value) and ":" not in value and "/" not in value:
        return (
            f"wanted an IP address, not a host name: {shown(value)} (Raft compares addresses as strings, "
            "and a name may resolve differently on each host)"
        )
    return f"not an IP address: {shown(value)}"


def endpoint(value: str) -> str:
    """Check an address or DNS name that kbpg passes on; digits and dots alone must be an address."""
    if _NUMERIC.fullmatch(value):
        try:
            ipaddress.ip_address(value)
        except ValueError:
            raise ValueError(f"not an IP address: {shown(value)}") from None
        return value
    label = r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
    if len(value) > 253 or not re.fullmatch(rf"{label}(\.{label})*\.?", value):
        raise ValueError(f"wanted an IP address or a host name, got {shown(value)}")
    return value


def outside_endpoint(value: str) -> str:
    """Check an address or DNS name that clients use."""
    endpoint(value)
    if value.rstrip(".").lower() == "localhost":
        raise ValueError('"localhost" is each client itself: wanted an address or a name that clients reach')
    if _NUMERIC.fullmatch(value):
        return _names_one_host(value, ipaddress.ip_address(value))
    return value


def base_dir(value: str) -> str:
    """Check the directory on the hosts: it stands in shell commands and in configuration files."""
    if not re.fullmatch(r"(/[A-Za-z0-9._-]+)+", value) or {".", ".."} & set(value.split("/")):
        raise ValueError(
            "wanted an absolute path of letters, digits and . _ - (no spaces, nothing a shell or a "
            f"configuration file would read, no .., no / at the end), got {shown(value)}"
        )
    first = value.split("/")[1]
    if value.count("/") == 1 and first in SHARED_DIRECTORIES:
        raise ValueError(
            f"{value} is shared with others: wanted a directory of its own such as {value}/keybuzz"
        )
    if first in SYSTEM_DIRECTORIES:
        raise ValueError(f"/{first} is the system's, or emptied at boot: wanted a place such as /opt/keybuzz")
    return value


def overlap(one: str, other: str) -> bool:
    """Return whether two directories are the same, or one is inside the other."""
    return f"{one}/".startswith(f"{other}/") or f"{other}/".startswith(f"{one}/")


def local_path(value: str) -> str:
    """Check a path on the controller."""
    if value.startswith("~") and not value.startswith("~/"):
        raise ValueError(f"only ~/ is expanded, another user's home is not: {shown(value)}")
    return value


def user(value: str) -> str:
    """Check a login name."""
    if not re.fullmatch(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,31}", value):
        raise ValueError(f"wanted a login name, got {shown(value)}")
    return value


def jump(value: str) -> str:
    """Check a jump host."""
    split_jump(value)
    return value


def split_jump(value: str) -> tuple[str | None, str, int | None]:
    """Return user, host and port of `[user@]host[:port]`, None where not given; IPv6 is in brackets."""
    match = re.fullmatch(r"(?:([^@\s:]+)@)?(\[[0-9a-fA-F:.]+\]|[^@\s:]+)(?::(\d{1,5}))?", value)
    if not match or not 1 <= int(match[3] or 22) <= 65535:
        raise ValueError(f"wanted user@host or user@host:port, got {shown(value)}")
    return (
        user(match[1]) if match[1] else None,
        endpoint(match[2].strip("[]")),
        int(match[3]) if match[3] else None,
    )


def fingerprints(value: Any) -> Any:
    """Return the fingerprints of host keys, given as one or as a list; none where nothing is given."""
    if value is None:
        return ()
    return tuple(map(_fingerprint, value if isinstance(value, list | tuple) else [value]))


def _fingerprint(value: Any) -> str:
    """Check a fingerprint as ssh-keygen prints it: the base64 of a SHA-256, 32 bytes, without padding."""
    digest = value.removeprefix("SHA256:") if isinstance(value, str) else ""
    try:
        whole = base64.b64decode(f"{digest}=", validate=True)
        # The last character has two bits to spare: 43 characters that no ssh-keygen prints would never match
        if len(digest) == 43 and base64.b64encode(whole).decode() == f"{digest}=" and digest != value:
            return f"SHA256:{digest}"
    except (binascii.Error, ValueError):
        pass
    raise ValueError(
        "wanted the fingerprint of a host key, SHA256: and 43 characters of base64 (the second word of "
        f"ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub on that host), got {shown(value)}"
    )


def release(value: str) -> str:
    """Check a version of three numbers."""
    if not re.fullmatch(r"(0|[1-9]\d{0,4})(\.(0|[1-9]\d{0,4})){2}", value, re.ASCII):
        raise ValueError(f"wanted a full version such as 4.1.5, got {shown(value)}")
    return value


def not_a_number(value: Any) -> Any:
    """Check that a version of three numbers was not cut to two, which YAML reads as a number."""
    if isinstance(value, (int, float)):
        raise ValueError("wanted a full version such as 4.1.5, got a number")  # noqa: TRY004
    return value


def python_release(value: str) -> str:
    """Check a version of Python: 3.11 to 3.14 have wheels of all that Patroni needs."""
    if value not in {"3.11", "3.12", "3.13", "3.14"}:
        raise ValueError(f'wanted a Python version such as "3.12" (3.11 to 3.14), got {shown(value)}')
    return value


def image(value: str) -> str:
    """Check an image reference, with or without a digest."""
    name, pinned, digest = value.partition("@")
    if not re.fullmatch(r"[a-z0-9]([a-zA-Z0-9._/:-]*[a-zA-Z0-9])?", name):
        raise ValueError(f"wanted an image reference such as debian:trixie-slim, got {shown(value)}")
    if pinned and not re.fullmatch(r"sha256:[0-9a-f]{64}", digest):
        raise ValueError(f"wanted a digest of sha256: and 64 hexadecimal digits after @, got {shown(value)}")
    return value


def version_tuple(value: str) -> tuple[int, ...]:
    """Return `4.1.5` as (4, 1, 5), which compares as versions do."""
    return tuple(int(part) for part in value.split("."))


def is_patroni_4(version: str) -> bool:
    """Return whether such a Patroni knows quorum commit, and slots that outlive a member's key: new in 4.0.0."""
    return version_tuple(version) >= (4, 0, 0)
