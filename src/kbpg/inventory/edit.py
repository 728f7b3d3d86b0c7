"""Edit the text of an inventory: set, replace or remove a value and leave every other character unchanged.

A round trip through a YAML library would impose its own indentation, quoting and line width, and would move the
comments of sections that have only comments, as in the shipped inventory. So the text is edited at the positions that
`document.py` found, and then parsed again to verify that nothing else changed. A commented default (`#ttl: 20`) is
replaced by the new line for its key.
"""

import copy
import difflib
import json
import os
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from kbpg.common import local
from kbpg.common.durable import fsync
from kbpg.common.errors import InventoryError, UsageError, describe_os_error
from kbpg.inventory import document
from kbpg.inventory.document import Loc, Node, Yaml11Boolean
from kbpg.inventory.load import parse, read_inventory_bytes
from kbpg.inventory.model import Inventory
from kbpg.inventory.services import Timers, validate_parameter_name
from kbpg.inventory.types import normalize_parameter_units, parse_integer

# --- Parsing KEY=VALUE arguments ---


PARAMETERS = ("postgresql", "parameters")
_DEDICATED_KEYS = {
    "failover": ("failover",),
    "max_connections": ("postgresql", "max_connections"),
    **{name: ("timers", name) for name in Timers.model_fields},
}
"""Settings with a dedicated inventory key; any other name is a PostgreSQL setting under `parameters`."""
_PREFIXES = ("postgresql.parameters.", "postgresql.", "timers.")


@dataclass(frozen=True)
class SettingChange:
    """A PostgreSQL or Patroni setting, its inventory path and its new value; None removes it."""

    name: str
    path: tuple[str, ...]
    value: str | None

    @property
    def is_postgresql_setting(self) -> bool:
        """Whether this is a PostgreSQL setting, rather than one for Patroni or the proxies."""
        return self.path[0] == "postgresql"

    def __str__(self) -> str:
        return f"{self.name}={self.value}" if self.value is not None else f"{self.name} unset"


def parse_assignments(words: Sequence[str], unset: Sequence[str] = ()) -> tuple[SettingChange, ...]:
    """Parse `KEY=VALUE` arguments and the names to unset. Raises `UsageError` listing every mistake."""
    found: list[SettingChange] = []
    problems: list[str] = []
    for word in words:
        name, equals, value = word.partition("=")
        if not equals or not name:
            problems.append(f"expected KEY=VALUE, got {word}")
        elif not value:
            problems.append(
                f"{name}: has no value; use kbpg config unset {name} to remove it from the inventory"
            )
        else:
            found.append(_parse_assignment(name, value, problems))
    found += [_parse_assignment(name, None, problems) for name in unset]
    names = [each.name for each in found]
    problems += [f"{name}: given twice" for name in dict.fromkeys(names) if names.count(name) > 1]
    raise_if_problems(problems)
    if not found:
        raise UsageError("nothing to set", hint="kbpg config set KEY=VALUE …, or kbpg config unset KEY")
    return tuple(found)


def raise_if_problems(problems: Sequence[str], summary: str = "") -> None:
    if len(problems) == 1:
        raise UsageError(problems[0])
    if problems:
        raise UsageError(summary or f"{len(problems)} settings cannot be set", detail=problems)


def _parse_assignment(name: str, value: str | None, problems: list[str]) -> SettingChange:
    for prefix in _PREFIXES:
        name = name.removeprefix(prefix)
    if name in _DEDICATED_KEYS:
        number = parse_integer(value) if value else None
        return SettingChange(name, _DEDICATED_KEYS[name], value if number is None else str(number))
    try:
        validate_parameter_name(name)
        value = value and normalize_parameter_units(value)
    except ValueError as error:
        problems.append(f"{name}: {error}")
    return SettingChange(name, (*PARAMETERS, name), value)


def suggest_similar_name(name: str, known: Sequence[str]) -> str:
    """Return a "did you mean" suffix for an unknown name; empty if there is no close match."""
    close = difflib.get_close_matches(name, [*known, *_DEDICATED_KEYS], n=1)
    return f", did you mean {close[0]}?" if close else ""


# --- Editing the text ---


INDENT = 2
"""Indentation of a key within its section, if no sibling key shows what the file uses."""
_PLAIN = re.compile(r"[A-Za-z0-9_./][A-Za-z0-9_./%+-]*( [A-Za-z0-9_./%+-]+)*|[-+][0-9.]+")
"""Matches scalars that need no quotes, even in flow style."""


def set_value(text: str, path: Sequence[str], value: str) -> str:
    """Set `path` to `value` as typed, which may be a number or boolean. Raises `UsageError` if that fails."""
    scalar = to_yaml_scalar(value)
    return _set_scalar(
        text, path, value, scalar, document.parse_plain_scalar(value) if scalar == value else value
    )


def set_string_value(text: str, path: Sequence[str], value: str) -> str:
    """Set `path` to the string `value`, quoting it if needed, as for `on`. Raises `UsageError`."""
    return _set_scalar(text, path, value, to_yaml_string(value), value)


def replace_scalars(text: str, values: Mapping[Loc, str | None]) -> str:
    """Return `text` with new strings, or null, for keys that it has. They may be in lists."""
    nodes = [(node, values[loc]) for loc, node in _parse_document(text).walk() if loc in values]
    for node, value in reversed(nodes):
        scalar = "null" if value is None else to_yaml_string(value)
        end = node.start + len(text[node.start : node.end].rstrip())
        text = f"{text[: node.start]}{' ' if node.start == end else ''}{scalar}{text[end:]}"
    return text


def append_list_entry(text: str, key: str, entry: Mapping[str, str]) -> str:
    """Return `text` with `entry` appended to the top-level list `key`.

    Raises `UsageError` if the text cannot be edited.
    """
    shown = f"{{{', '.join(f'{name}: {to_yaml_string(value)}' for name, value in entry.items())}}}"
    root = _parse_document(text)
    entries = root.children[key].value if key in root.children else None
    if entries is not None and not isinstance(entries, list):
        raise _cannot_edit_error((key,), "a list")
    expected = _copy_with_value(root.value, (key,), [*(entries or ()), dict(entry)])
    if root.find((key,))[1] is None:
        text = _insert_key(text, root, (key,), "[]")
        root = _parse_document(text)
    node = root.children[key]
    if text[node.start : node.start + 1] == "[" and (node.children or root.flow):
        comma = ", " if node.children else ""
        found = text[: node.end].rstrip("] \t\r\n,") + f"{comma}{shown}]" + text[node.end :]
    else:
        found = _append_block_item(text, node, shown)
    return _verify_edit(found, expected, (key,), shown)


def _append_block_item(text: str, node: Node, shown: str) -> str:
    """Return `text` with a line for a new entry at the end of the list, which may be empty."""
    last = node
    column = INDENT
    behind = node.key
    if node.children:
        column = _column(text, text.rfind("-", 0, node.children[0].start))
        while last.children and text[last.start] not in "[{":
            last = list(last.children.values())[-1]
        behind = last.end
    else:
        text = text[: node.start].rstrip(" ") + text[node.end :]
    end = text.find("\n", behind) + 1
    if not end:
        text, end = f"{text}\n", len(text) + 1
    return f"{text[:end]}{'':{column}}- {shown}\n{text[end:]}"


def _set_scalar(text: str, path: Sequence[str], value: str, scalar: str, meant: object) -> str:
    root = _parse_document(text)
    node = root.find(tuple(path))[1]
    if node is None:
        found = _insert_key(text, root, path, scalar)
    elif isinstance(node.value, (dict, list)):
        raise _cannot_edit_error(path, value)
    else:
        space = " " if node.start == node.end else ""
        found = text[: node.start] + space + scalar + text[node.end :]
    return _verify_edit(found, _copy_with_value(root.value, path, meant), path, value)


def remove_key(text: str, path: Sequence[str]) -> str:
    """Return `text` without the key at `path`, if present. Raises `UsageError` if the text cannot be edited."""
    root = _parse_document(text)
    node = root.find(tuple(path))[1]
    parent = root.find(tuple(path[:-1]))[1]
    if node is None or parent is None:
        return text
    if len(path) > 2 and len(parent.children) == 1:  # `parameters` would be left empty
        return remove_key(text, path[:-1])
    found = _remove_flow_key(text, parent, node) if parent.flow else _remove_block_key(text, node)
    return _verify_edit(found, _copy_with_value(root.value, path, None), path, None)


def to_yaml_scalar(value: str) -> str:
    """Format `value` as a YAML scalar, quoted only if parsing would not preserve what was typed."""
    meant = document.parse_plain_scalar(value)
    same = isinstance(meant, (Yaml11Boolean, bool)) or (meant is not None and str(meant) == value)
    return value if same and _PLAIN.fullmatch(value) else json.dumps(value, ensure_ascii=False)


def to_yaml_string(value: str) -> str:
    """Format `value` as a YAML string, quoted if it would otherwise parse as something else."""
    plain = type(document.parse_plain_scalar(value)) is str and _PLAIN.fullmatch(value)
    return value if plain else json.dumps(value, ensure_ascii=False)


def _insert_key(text: str, root: Node, path: Sequence[str], scalar: str) -> str:
    """Return `text` with a new key, creating any missing sections on its path."""
    depth = 0
    section = root
    while depth < len(path) and path[depth] in section.children:
        section = section.children[path[depth]]
        depth = depth + 1
    rest = path[depth:]
    if section.flow or (section is not root and section.value is None and section.start != section.end):
        inner = f"{rest[-1]}: {scalar}"
        for key in reversed(rest[:-1]):
            inner = f"{key}: {{{inner}}}"
        before = text[section.start : section.end].rstrip("} \t\r\n") if section.flow else "{"
        comma = ", " if section.children else ""
        return text[: section.start] + f"{before}{comma}{inner}}}" + text[section.end :]
    return _insert_block_key(text, root, section, rest, scalar)


def _insert_block_key(text: str, root: Node, section: Node, rest: Sequence[str], scalar: str) -> str:
    """Return `text` with a line for the key, in place of its commented default or at the end of its section."""
    lines = text.splitlines(keepends=True)
    end = "\r\n" if lines and lines[0].endswith("\r\n") else "\n"
    top = section is root
    outer = -1 if top else _column(text, section.key)
    column = next((_column(text, c.key) for c in section.children.values()), 0 if top else outer + INDENT)
    first = 0 if top else section.line
    last = _section_end(lines, first, outer)
    new = [
        f"{'':{column + INDENT * n}}{key}:{f' {scalar}' if key is rest[-1] else ''}{end}"
        for n, key in enumerate(rest)
    ]
    commented = re.compile(rf" {{{column}}}#{re.escape(rest[0])}:[^#\r\n]*?(?P<note>\s+#.*)?[\r\n]*")
    for number in range(first, last):
        if match := commented.fullmatch(lines[number]):
            new[-1] = new[-1].rstrip("\r\n") + (match["note"] or "").rstrip("\r\n") + end
            return "".join([*lines[:number], *new, *lines[number + 1 :]])
    place = _end_of_content(lines, first, last) if section.children else first
    if place and not lines[place - 1].endswith("\n"):
        lines[place - 1] += end
    return "".join([*lines[:place], *new, *lines[place:]])


def _section_end(lines: Sequence[str], first: int, outer: int) -> int:
    """Return the index of the line after the section that starts at line `first`, with its key at column `outer`."""
    for number in range(first, len(lines)):
        line = lines[number]
        if line.strip() and not line.lstrip().startswith("#") and len(line) - len(line.lstrip()) <= outer:
            return number
    return len(lines)


def _end_of_content(lines: Sequence[str], first: int, last: int) -> int:
    """Return the index after the last line that is neither blank nor a comment."""
    while last > first and (not lines[last - 1].strip() or lines[last - 1].lstrip().startswith("#")):
        last -= 1
    return last


def _remove_flow_key(text: str, section: Node, node: Node) -> str:
    later = [child.key for child in section.children.values() if child.key > node.key]
    if later:
        return text[: node.key] + text[min(later) :]
    return text[: node.key].rstrip(" \t\r\n,") + text[node.end :]


def _remove_block_key(text: str, node: Node) -> str:
    begin = text.rfind("\n", 0, node.key) + 1
    while node.children:  # a block ends where its last value ends
        node = list(node.children.values())[-1]
    end = text.find("\n", node.end)
    return text[:begin] + (text[end + 1 :] if end >= 0 else "")


def _column(text: str, position: int) -> int:
    return position - (text.rfind("\n", 0, position) + 1)


def _copy_with_value(tree: object, path: Sequence[str], value: object) -> object:
    """Return a copy of `tree` with `value` at `path`; None removes the key."""
    found: dict[str, Any] = copy.deepcopy(tree) if isinstance(tree, dict) else {}
    section = found
    for key in path[:-1]:
        if not isinstance(section.get(key), dict):
            section[key] = {}
        section = section[key]
    if value is None:
        section.pop(path[-1], None)
    else:
        section[path[-1]] = value
    return found


def _verify_edit(text: str, expected: object, path: Sequence[str], value: str | None) -> str:
    """Return `text` if it parses to `expected`. Raises `UsageError` otherwise."""
    try:
        same = _normalize_for_comparison(_parse_document(text).value) == _normalize_for_comparison(expected)
    except UsageError:
        same = False
    if not same:
        raise _cannot_edit_error(path, value)
    return text


def _normalize_for_comparison(tree: object) -> object:
    """Normalize for comparison: an empty section equals null, and values of different types stay unequal."""
    if isinstance(tree, dict):
        return {key: _normalize_for_comparison(value) for key, value in tree.items()} or None
    if isinstance(tree, list):
        return [_normalize_for_comparison(value) for value in tree]
    return tree if isinstance(tree, str) or tree is None else (type(tree), tree)


def _parse_document(text: str) -> Node:
    try:
        root, problems = document.parse_yaml(text)
    except document.DocumentError as error:
        raise UsageError(f"line {error.problem.line}: {error.problem.text}") from error
    if problems:
        raise UsageError(f"line {problems[0].line}: {problems[0].text}")
    return root


def _cannot_edit_error(path: Sequence[str], value: str | None) -> UsageError:
    what = "remove it" if value is None else f"set it to {value}"
    return UsageError(
        f"{'.'.join(path)}: kbpg cannot edit this key because of how the inventory is formatted",
        hint=f"{what} by hand, then: kbpg apply-all",
    )


# --- Writing the file ---


TextChange = Callable[[str], str]


@dataclass(frozen=True)
class FileChange:
    path: Path
    before: bytes
    after: bytes

    def reversed(self) -> FileChange:
        return FileChange(self.path, self.after, self.before)

    def write(self) -> None:
        """Raises `UsageError` if the file has changed since it was read."""
        if self.before == self.after:
            return
        try:
            if self.path.read_bytes() != self.before:
                raise UsageError(
                    f"{self.path}: was modified by another process", hint="run the command again"
                )
            replace_content_atomically(self.path, self.after)
        except OSError as error:
            raise UsageError(f"{self.path}: cannot be written: {describe_os_error(error)}") from error


@dataclass(frozen=True)
class Edit:
    """A change to an inventory file: its content before and after, and the resulting inventory.

    With two sites, the file may be the shared one, and `others` may change with it.
    """

    path: Path
    before: bytes
    after: bytes
    inventory: Inventory
    others: tuple[FileChange, ...] = ()

    @property
    def files(self) -> tuple[FileChange, ...]:
        return (FileChange(self.path, self.before, self.after), *self.others)

    @property
    def has_changes(self) -> bool:
        return any(each.before != each.after for each in self.files)

    def write(self) -> None:
        """Write the new contents. Raises `UsageError` if a file has changed since it was read."""
        write_all_or_none(self.files)

    def restore(self) -> None:
        """Restore the old contents. Raises `UsageError` if someone else has changed a file since."""
        write_all_or_none([each.reversed() for each in self.files])


def write_all_or_none(changes: Sequence[FileChange]) -> None:
    with ExitStack() as undo:
        for each in changes:
            each.write()
            undo.callback(each.reversed().write)
        undo.pop_all()


def prepare_settings_edit(path: Path, assignments: Sequence[SettingChange]) -> Edit:
    """Prepare an edit that applies `assignments` to the inventory at `path`; nothing is written.

    A changed file is always UTF-8 with LF line endings. Raises `InventoryError` if the file was already invalid, and
    `UsageError` if the new values make it invalid.
    """
    return prepare_key_edits(path, [(each.path, partial(_apply_setting, each)) for each in assignments])


def _apply_setting(setting: SettingChange, text: str) -> str:
    if setting.value is None:
        return remove_key(text, setting.path)
    return set_value(text, setting.path, setting.value)


def prepare_key_edits(path: Path, changes: Sequence[tuple[Loc, TextChange]]) -> Edit:
    """Like `prepare_settings_edit`, for arbitrary changes. Each is made in all the files that define its key."""
    inventory = parse(read_inventory_bytes(path), path)
    by_file = [(file, change) for loc, change in changes for file in inventory.files_defining(loc)]
    return _prepare(path, by_file)


def prepare_edit(path: Path, change: TextChange) -> Edit:
    """Like `prepare_settings_edit`, for an arbitrary `change` to the text of this file alone."""
    parse(read_inventory_bytes(path), path)
    return _prepare(path, [(path, change)])


def _prepare(path: Path, changes: Sequence[tuple[Path, TextChange]]) -> Edit:
    files = []
    for file in dict.fromkeys(file for file, _ in changes) or [path]:
        before = read_inventory_bytes(file)
        text = read = document.decode_inventory(before)
        for change in (change for each, change in changes if each == file):
            text = change(text)
        files.append(FileChange(file, before, text.encode() if text != read else before))
    first, *others = sorted(files, key=lambda each: each.before == each.after)
    unsaved = {Path(os.path.realpath(each.path)): each.after for each in files}
    own = next((each.after for each in files if each.path == path), None)
    try:
        inventory = parse(read_inventory_bytes(path) if own is None else own, path, unsaved)
    except InventoryError as error:
        problems = [problem.removeprefix(f"{path}:").partition(": ")[2] for problem in error.problems]
        raise UsageError(
            problems[0] if len(problems) == 1 else "the change would make the inventory invalid",
            detail=problems if len(problems) > 1 else (),
            hint="see docs/inventory.md for the allowed values of each key",
        ) from error
    return Edit(first.path, first.before, first.after, inventory, tuple(others))


def replace_content_atomically(path: Path, content: bytes) -> None:
    """Atomically replace the content of `path`, keeping its mode and owner and following a symbolic link.

    Raises OSError; the file is then unchanged.
    """
    file = Path(os.path.realpath(path))
    status = file.stat()
    local.replace_file(file, content, mode=status.st_mode & 0o7777, owner=(status.st_uid, status.st_gid))
    fsync(file.parent)
