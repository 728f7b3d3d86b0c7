"""Parse YAML into plain values, with the position of each key and value, and validate single values.

Uses PyYAML's event stream instead of its loaders, because kbpg must survive hostile or odd files: anchors, tags,
duplicate keys, deep nesting and multiple documents are rejected with their line number. Plain scalars are read as in
YAML 1.2 (only `true` and `false` are booleans); words that YAML 1.1 reads as booleans are kept as `Yaml11Boolean`.
"""

import base64
import ipaddress
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import yaml

from kbpg.common.local import EncodingError, decode_text
from kbpg.common.text import escape_unprintable

MAX_BYTES = 1_000_000
"""Size limit of an inventory file; five hosts need about 1 kB."""
MAX_DEPTH = 16
MAX_NODES = 20_000

_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
_INT = re.compile(r"[-+]?(0|[1-9][0-9]*)")
_FLOAT = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?")
_CONTROL = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\ufffe\uffff]")
_PADDED = re.compile(r"[-+]?0[0-9]+")
_YAML11_BOOLEANS = frozenset({"yes", "no", "on", "off", "y", "n"})
_SPECIAL_SPACES = re.compile("[\u00a0\u2000-\u200b\u202f\u205f\u3000]")
_TYPOGRAPHIC_QUOTES = "\u201c\u201d\u201e\u2018\u2019\u201a"

Loc = tuple[str | int, ...]


class Yaml11Boolean(str):
    """An unquoted yes, no, on, off, y or n: a string here, but a boolean in YAML 1.1."""

    __slots__ = ()


class ZeroPaddedNumber(float):
    """An unquoted integer with leading zeros: decimal here, but octal in YAML 1.1. `written` keeps its digits."""

    __slots__ = ("written",)

    def __new__(cls, written: str) -> ZeroPaddedNumber:
        made = super().__new__(cls, written)
        made.written = written
        return made

    written: str


@dataclass(frozen=True)
class InventoryProblem:
    """An error at a line (1-based; 0 for the whole file) and path of the inventory, or of its shared `file`."""

    line: int
    loc: Loc
    text: str
    file: str | None = None


class DocumentError(Exception):
    """The file is not YAML that kbpg accepts; `problem` has the line and reason."""

    def __init__(self, line: int, text: str) -> None:
        super().__init__(text)
        self.problem = InventoryProblem(line, (), text)


@dataclass
class Node:
    """A value with its line, its source text (for plain scalars), and its children by key or index.

    `key`, `start` and `end` are the character offsets of its key and of the start and end of its value. `end` is
    exact for scalars and flow-style collections (`flow`); an implicit null has no extent. `file` is set for the
    nodes from a shared file.
    """

    line: int
    value: object = None
    raw: str | None = None
    children: dict[str | int, Node] = field(default_factory=dict)
    key: int = 0
    start: int = 0
    end: int = 0
    flow: bool = False
    file: str | None = None

    def find(self, loc: Loc) -> tuple[int, Node | None]:
        """Return the line nearest to `loc`, and the node at `loc` or None."""
        node = self
        for part in loc:
            child = node.children.get(part)
            if child is None:
                return node.line, None
            node = child
        return node.line, node

    def nearest(self, loc: Loc) -> Node:
        """Return the node at `loc`, or else its closest ancestor."""
        return self.find(loc)[1] or self.nearest(loc[:-1])

    def problem_at(self, loc: Loc, text: str) -> InventoryProblem:
        node = self.nearest(loc)
        return InventoryProblem(node.line, loc, text, node.file)

    def walk(self, loc: Loc = ()) -> Iterator[tuple[Loc, Node]]:
        yield loc, self
        for key, child in self.children.items():
            yield from child.walk((*loc, key))


def parse_yaml(data: bytes | str) -> tuple[Node, list[InventoryProblem]]:
    """Parse one YAML document; return its root and the errors for duplicate keys. Raises DocumentError."""
    text = decode_inventory(data) if isinstance(data, bytes) else data
    if control := _CONTROL.search(text):
        line = text.count("\n", 0, control.start()) + 1
        raise DocumentError(line, f"the control character U+{ord(control[0]):04X} is not allowed")
    try:
        return _Composer(text).compose()
    except yaml.MarkedYAMLError as exc:
        mark = exc.problem_mark or exc.context_mark
        where = f" (column {mark.column + 1})" if mark else ""
        what = ", ".join(part for part in (exc.context, exc.problem) if part)
        line = mark.line if mark else 0
        raise _diagnose_syntax_error(text, line) or DocumentError(
            line + 1, f"invalid YAML: {what}{where}"
        ) from exc


def _diagnose_syntax_error(text: str, number: int) -> DocumentError | None:
    """Return a clearer error for a common mistake in line `number` (0-based) or the line before it."""
    lines = text.splitlines()
    for at in (number, number - 1):
        line = lines[at] if 0 <= at < len(lines) else ""
        if line.startswith("```"):
            return DocumentError(
                at + 1,
                "``` is a Markdown code fence, probably copied from a chat or a README: remove the line",
            )
        if re.match(" *\t", line):
            return DocumentError(at + 1, "line is indented with a tab: use spaces")
        if found := _SPECIAL_SPACES.search(line.partition(" #")[0]):
            return DocumentError(at + 1, _describe_special_space(found[0]))
    return None


def _describe_special_space(character: str) -> str:
    return f"contains the special space U+{ord(character):04X}, perhaps pasted from a web page: use a plain space"


def decode_inventory(data: bytes) -> str:
    """Decode the content of an inventory file. Raises DocumentError."""
    if len(data) > MAX_BYTES:
        raise DocumentError(1, f"too large for an inventory, the limit is {MAX_BYTES} bytes")
    try:
        return decode_text(data)
    except EncodingError as exc:
        raise DocumentError(exc.line, str(exc)) from exc


class _Composer:
    """Builds nodes from YAML events, limiting the depth so that Python's stack cannot overflow."""

    def __init__(self, text: str) -> None:
        self._events: Iterator[yaml.Event] = yaml.parse(text, Loader=_LOADER)
        self._problems: list[InventoryProblem] = []
        self._count = 0

    def compose(self) -> tuple[Node, list[InventoryProblem]]:
        root: Node | None = None
        for event in self._events:
            if isinstance(event, yaml.DocumentStartEvent):
                if root is not None:
                    raise DocumentError(
                        _line_number(event), "a second YAML document starts here: only one is allowed"
                    )
                root = self._compose_node(next(self._events), ())
        if root is None:
            raise DocumentError(1, "the file is empty: expected cluster:, db: and proxies:")
        return root, self._problems

    def _compose_node(self, event: yaml.Event, loc: Loc) -> Node:
        self._reject_unsupported(event, loc)
        if isinstance(event, yaml.MappingStartEvent):
            return self._compose_mapping(event, loc)
        if isinstance(event, yaml.SequenceStartEvent):
            return self._compose_sequence(event, loc)
        assert isinstance(event, yaml.ScalarEvent)  # noqa: S101 - the grammar has no other node
        node = Node(_line_number(event), event.value, start=_start_offset(event), end=_end_offset(event))
        if not event.style:
            _reject_typographic_characters(event)
            node.value = parse_plain_scalar(event.value)
            node.raw = event.value
        return node

    def _reject_unsupported(self, event: yaml.Event, loc: Loc) -> None:
        self._count += 1
        if isinstance(event, yaml.AliasEvent) or getattr(event, "anchor", None):
            raise DocumentError(
                _line_number(event), "anchors and aliases (& and *) are not supported: write the value out"
            )
        if tag := getattr(event, "tag", None):
            raise DocumentError(_line_number(event), f"tags are not supported: {tag}")
        if len(loc) > MAX_DEPTH or self._count > MAX_NODES:
            raise DocumentError(_line_number(event), "nested too deeply or too long for an inventory")

    def _compose_mapping(self, event: yaml.MappingStartEvent, loc: Loc) -> Node:
        node = Node(_line_number(event), start=_start_offset(event), flow=bool(event.flow_style))
        values: dict[str, object] = {}
        while not isinstance(start := next(self._events), yaml.MappingEndEvent):
            self._reject_unsupported(start, loc)
            if not isinstance(start, yaml.ScalarEvent):
                raise DocumentError(_line_number(start), "a key must be text, not a list or a mapping")
            if not start.style:
                _reject_typographic_characters(start)
            key = start.value
            if key == "<<" and not start.style:
                raise DocumentError(
                    _line_number(start), "merge keys (<<) are not supported: write the values out"
                )
            child = self._compose_node(next(self._events), (*loc, key))
            child.line, child.key = _line_number(start), _start_offset(start)
            if key in values:
                first = node.children[key].line
                self._problems.append(
                    InventoryProblem(child.line, (*loc, key), f"duplicate key, first given in line {first}")
                )
                continue
            node.children[key] = child
            values[key] = child.value
        node.value, node.end = values, _end_offset(start)
        return node

    def _compose_sequence(self, event: yaml.Event, loc: Loc) -> Node:
        node = Node(_line_number(event), start=_start_offset(event))
        values: list[object] = []
        while not isinstance(start := next(self._events), yaml.SequenceEndEvent):
            child = self._compose_node(start, (*loc, len(values)))
            node.children[len(values)] = child
            values.append(child.value)
        node.value, node.end = values, _end_offset(start)
        return node


def _reject_typographic_characters(event: yaml.ScalarEvent) -> None:
    """Raise DocumentError for typographic quotes and special spaces, which YAML would treat as part of the value."""
    if found := _SPECIAL_SPACES.search(event.value):
        raise DocumentError(_line_number(event), _describe_special_space(found[0]))
    if event.value[:1] and event.value[0] in _TYPOGRAPHIC_QUOTES:
        raise DocumentError(
            _line_number(event), f"{event.value[0]} is not a valid quote in YAML: use \" or '"
        )


def _line_number(event: yaml.Event) -> int:
    return event.start_mark.line + 1 if event.start_mark else 1


def _start_offset(event: yaml.Event) -> int:
    return event.start_mark.index if event.start_mark else 0


def _end_offset(event: yaml.Event) -> int:
    return event.end_mark.index if event.end_mark else 0


def parse_plain_scalar(raw: str) -> object:
    """Convert a plain scalar to None, a boolean, a number, a `Yaml11Boolean` or a string."""
    if raw in {"", "~", "null", "Null", "NULL"}:
        return None
    if raw in {"true", "True", "TRUE"}:
        return True
    if raw in {"false", "False", "FALSE"}:
        return False
    if raw.lower() in _YAML11_BOOLEANS:
        return Yaml11Boolean(raw)
    if _INT.fullmatch(raw) and len(raw) < 20:
        return int(raw)
    if _PADDED.fullmatch(raw):
        return ZeroPaddedNumber(raw)
    if _FLOAT.fullmatch(raw):
        return float(raw)
    return raw


# --- Formatting values ---


SIZE_UNITS = {"kB": 1024, "MB": 1024**2, "GB": 1024**3, "TB": 1024**4}
"""Size units in bytes, spelled and defined as in PostgreSQL (kB is 1024 bytes)."""


def format_value(value: object) -> str:
    """Format `value` for a message, in YAML notation, cut to 60 characters and with control characters escaped."""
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
    return f'"{escape_unprintable(text[:60])}"' + ("…" if len(text) > 60 else "")


def format_exact_size(size: int) -> str:
    """Return `size` bytes in the largest unit that divides it: 16777216 is `16MB`."""
    for unit in ("TB", "GB", "MB", "kB"):
        if size and size % SIZE_UNITS[unit] == 0:
            return f"{size // SIZE_UNITS[unit]}{unit}"
    return str(size)


# --- Validators for single values ---
# Each returns the value, or raises `ValueError` saying what was expected; `load.py` adds the line and path.


SHARED_DIRECTORIES = frozenset({"home", "media", "mnt", "opt", "root", "srv", "var"})
SYSTEM_DIRECTORIES = frozenset(
    {"bin", "boot", "dev", "etc", "lib", "lib64", "proc", "run", "sbin", "sys", "tmp", "usr"}
)

_NUMERIC = re.compile(r"[0-9.]+|(?=.*:)[0-9a-fA-F:.]+")
"""Matches what can only be intended as an IPv4 or IPv6 address."""


def validate_text(value: Any) -> Any:
    """Validate one non-empty line of text. Other types are left to pydantic's type check."""
    if isinstance(value, Yaml11Boolean):
        raise ValueError(f'write "{value}" in quotes: many YAML parsers read {value} as a boolean')  # noqa: TRY004
    if isinstance(value, str):
        if not value.strip():
            raise ValueError("must not be empty")
        return validate_printable(value)
    return value


def validate_text_or_empty(value: Any) -> Any:
    return value if value == "" else validate_text(value)


def validate_printable(value: str) -> str:
    bad = next((c for c in value if not c.isprintable()), None)
    if bad is not None:
        what = "a line break" if bad in "\r\n\u2028\u2029" else f"the control character U+{ord(bad):04X}"
        raise ValueError(f"expected one line of printable text, got {what} in {format_value(value)}")
    return value


def validate_identifier(value: str) -> str:
    if len(value.encode()) > 63:
        length = len(value.encode())
        raise ValueError(
            f"expected at most 63 bytes (PostgreSQL truncates longer names), got {length}: {format_value(value)}"
        )
    if not re.fullmatch(r"[a-z_][a-z0-9_]*", value):
        raise ValueError(
            "expected lower-case letters, digits and _, not starting with a digit (such names mean the same with and "
            f"without quotes in SQL, psql, pg_hba.conf and pgbouncer.ini), got {format_value(value)}"
        )
    if value.startswith("pg_"):
        raise ValueError(f"names that start with pg_ are reserved by PostgreSQL: {format_value(value)}")
    return value


def validate_host_name(value: str) -> str:
    """Require one lower-case RFC 1123 label, so that no two hosts get the same replication slot name."""
    if not re.fullmatch(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", value):
        raise ValueError(
            "expected 1 to 63 lower-case letters, digits and -, not starting or ending with - (it becomes the "
            f"Patroni member name and, with _ for -, a replication slot name), got {format_value(value)}"
        )
    return value


def validate_address(value: str) -> str:
    try:
        parsed = ipaddress.ip_address(value)
    except ValueError:
        raise ValueError(_describe_invalid_address(value)) from None
    if parsed.version != 4:
        raise ValueError(f"expected an IPv4 address (IPv6 is not supported yet), got {format_value(value)}")
    return _require_routable_unicast(value, parsed)


def _require_routable_unicast(value: str, parsed: ipaddress.IPv4Address | ipaddress.IPv6Address) -> str:
    for refused, what in (
        (parsed.is_loopback, "a loopback address, which other hosts cannot reach"),
        (parsed.is_unspecified, "the unspecified address, which does not identify a host"),
        (parsed.is_multicast, "a multicast address, which does not identify a single host"),
        (value == "255.255.255.255", "the broadcast address, which does not identify a single host"),
        (parsed.is_link_local, "a link-local address, which is not routed"),
    ):
        if refused:
            raise ValueError(f"{format_value(value)} is {what}")
    return value


def _describe_invalid_address(value: str) -> str:
    if value == "localhost":
        return '"localhost" cannot be used: give the address at which the other hosts reach this one'
    if re.search(r"[a-zA-Z]", value) and ":" not in value and "/" not in value:
        return (
            f"expected an IP address, not a host name: {format_value(value)} (Raft compares addresses as strings, "
            "and a name may resolve differently on each host)"
        )
    return f"not an IP address: {format_value(value)}"


def validate_endpoint(value: str) -> str:
    """Validate an IP address or DNS name; a value of only digits and dots must be an address."""
    if _NUMERIC.fullmatch(value):
        try:
            ipaddress.ip_address(value)
        except ValueError:
            raise ValueError(f"not an IP address: {format_value(value)}") from None
        return value
    label = r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
    if len(value) > 253 or not re.fullmatch(rf"{label}(\.{label})*\.?", value):
        raise ValueError(f"expected an IP address or a host name, got {format_value(value)}")
    return value


def validate_client_endpoint(value: str) -> str:
    validate_endpoint(value)
    if value.rstrip(".").lower() == "localhost":
        raise ValueError('"localhost" cannot be used: give an address or name that clients can reach')
    if _NUMERIC.fullmatch(value):
        return _require_routable_unicast(value, ipaddress.ip_address(value))
    return value


def validate_base_dir(value: str) -> str:
    """Validate a directory on the hosts, which is used in shell commands and configuration files."""
    if not re.fullmatch(r"(/[A-Za-z0-9._-]+)+", value) or {".", ".."} & set(value.split("/")):
        raise ValueError(
            "expected an absolute path of letters, digits and . _ - (no spaces or other special characters, no .., "
            f"no trailing /), got {format_value(value)}"
        )
    first = value.split("/")[1]
    if value.count("/") == 1 and first in SHARED_DIRECTORIES:
        raise ValueError(
            f"{value} is shared with other software: use a dedicated directory such as {value}/keybuzz"
        )
    if first in SYSTEM_DIRECTORIES:
        raise ValueError(
            f"/{first} is a system directory or is emptied at boot: use a path such as /opt/keybuzz"
        )
    return value


def paths_overlap(one: str, other: str) -> bool:
    """Return whether two directories are the same, or one is inside the other."""
    return f"{one}/".startswith(f"{other}/") or f"{other}/".startswith(f"{one}/")


def validate_local_path(value: str) -> str:
    if value.startswith("~") and not value.startswith("~/"):
        raise ValueError(f"only ~/ is expanded, not another user's home directory: {format_value(value)}")
    return value


def validate_login_name(value: str) -> str:
    if not re.fullmatch(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,31}", value):
        raise ValueError(f"expected a login name, got {format_value(value)}")
    return value


def validate_jump_host(value: str) -> str:
    split_jump_host(value)
    return value


def split_jump_host(value: str) -> tuple[str | None, str, int | None]:
    """Split `[user@]host[:port]`; omitted parts are None. An IPv6 address must be in brackets."""
    match = re.fullmatch(r"(?:([^@\s:]+)@)?(\[[0-9a-fA-F:.]+\]|[^@\s:]+)(?::(\d{1,5}))?", value)
    if not match or not 1 <= int(match[3] or 22) <= 65535:
        raise ValueError(f"expected user@host or user@host:port, got {format_value(value)}")
    return (
        validate_login_name(match[1]) if match[1] else None,
        validate_endpoint(match[2].strip("[]")),
        int(match[3]) if match[3] else None,
    )


def validate_fingerprints(value: Any) -> Any:
    """Validate one host key fingerprint, a list of them or null, and return a tuple."""
    if value is None:
        return ()
    return tuple(map(_validate_fingerprint, value if isinstance(value, list | tuple) else [value]))


def _validate_fingerprint(value: Any) -> str:
    """Validate a fingerprint as ssh-keygen prints it: a 32-byte SHA-256 digest in base64, without padding."""
    digest = value.removeprefix("SHA256:") if isinstance(value, str) else ""
    try:
        whole = base64.b64decode(f"{digest}=", validate=True)
        # The last character has two spare bits; a non-canonical encoding would never match a real fingerprint
        if len(digest) == 43 and base64.b64encode(whole).decode() == f"{digest}=" and digest != value:
            return f"SHA256:{digest}"
    except ValueError:
        pass
    raise ValueError(
        "expected a host key fingerprint, SHA256: followed by 43 characters of base64 (the second field of "
        f"ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub on that host), got {format_value(value)}"
    )


def reject_numeric_version(value: Any) -> Any:
    """Reject a version with only two components, which YAML reads as a number."""
    if isinstance(value, (int, float)):
        raise ValueError("expected a full version such as 4.1.5, got a number")  # noqa: TRY004
    return value


def validate_image_reference(value: str) -> str:
    name, pinned, digest = value.partition("@")
    if not re.fullmatch(r"[a-z0-9]([a-zA-Z0-9._/:-]*[a-zA-Z0-9])?", name):
        raise ValueError(f"expected an image reference such as debian:trixie-slim, got {format_value(value)}")
    if pinned and not re.fullmatch(r"sha256:[0-9a-f]{64}", digest):
        raise ValueError(f"expected sha256: and 64 hexadecimal digits after @, got {format_value(value)}")
    return value


def version_tuple(value: str) -> tuple[int, ...]:
    """Convert `4.1.5` to (4, 1, 5) for comparison."""
    return tuple(int(part) for part in value.split("."))


def is_patroni_4_or_newer(version: str) -> bool:
    """Return whether this is Patroni 4.0 or newer, which has quorum commit and slots that outlive a member's key."""
    return version_tuple(version) >= (4, 0, 0)
