"""Load an inventory file into an `Inventory`, or report all its errors at once."""

import copy
import difflib
import os
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, get_type_hints

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from kbpg.common.errors import InventoryError, describe_os_error
from kbpg.common.local import DEFAULT_INVENTORY, expand_tilde, format_kbpg_command
from kbpg.common.text import escape_unprintable
from kbpg.inventory import document
from kbpg.inventory.compat_keys import resolve_key_aliases
from kbpg.inventory.document import (
    DocumentError,
    InventoryProblem,
    Loc,
    Node,
    Yaml11Boolean,
    ZeroPaddedNumber,
    format_exact_size,
    format_value,
)
from kbpg.inventory.model import PLACEHOLDER_NAME_PREFIX, Inventory
from kbpg.inventory.rules.run import find_violations
from kbpg.inventory.rules.sites import find_mismatches, find_pairing_errors, find_unsupported_settings
from kbpg.inventory.site import SiteSettings
from kbpg.inventory.sources import SHARED_KEY, Sources, merge_shared
from kbpg.inventory.types import LocalPath, Section, digit_separator_hint, section_model_of

# --- Translating pydantic's errors ---


MAX_REPORTED_PROBLEMS = 200
"""The maximum number of errors reported for one file."""

_EXPECTED_TYPES = {
    "string_type": "text",
    "int_type": "a whole number",
    "int_from_float": "a whole number",
    "float_type": "a number",
    "bool_type": "true or false",
    "tuple_type": "a list, with a - in front of each entry",
    "dict_type": "keys and values",
    "model_type": "keys and values",
    "model_attributes_type": "keys and values",
}
_LIMITS = {
    "greater_than_equal": ("ge", "{} or more"),
    "greater_than": ("gt", "more than {}"),
    "less_than_equal": ("le", "{} or less"),
    "less_than": ("lt", "less than {}"),
}


def format_key_path(loc: Loc) -> str:
    """Format ("proxies", 0, "address") as `proxies[0].address`."""
    text = ""
    for part in loc:
        name = f"[{part}]" if isinstance(part, int) else part if len(part) <= 80 else f"{part[:80]}…"
        text += f".{name}" if text and isinstance(part, str) else name
    return text


def format_problems(file: str, problems: Iterable[InventoryProblem]) -> list[str]:
    """Return `file:line: path: problem` for each problem, in the file's order, at most `MAX_REPORTED_PROBLEMS`."""
    lines = []
    ordered = sorted(set(problems), key=lambda p: (p.file or "", p.line, format_key_path(p.loc), p.text))
    for problem in ordered[:MAX_REPORTED_PROBLEMS]:
        where = (problem.file or file) + (f":{problem.line}" if problem.line else "")
        path = f"{format_key_path(problem.loc)}: " if problem.loc else ""
        lines.append(escape_unprintable(f"{where}: {path}{problem.text}"))
    if len(ordered) > MAX_REPORTED_PROBLEMS:
        lines.append(f"{file}: and {len(ordered) - MAX_REPORTED_PROBLEMS} more")
    return lines


def resolve_shorthand_path(loc: Loc, root: Node) -> Loc:
    """Return the section's path if the section is written in shorthand (`tls: require`), otherwise `loc`."""
    model = model_at(loc[:-1]) if loc else None
    if model and model.word == loc[-1]:
        node = root.find(loc[:-1])[1]
        if node is not None and not node.children and node.value is not None:
            return loc[:-1]
    return loc


def translate_pydantic_error(error: ErrorDetails, root: Node) -> InventoryProblem:
    # pydantic appends this marker to the location of an invalid mapping key
    loc = error["loc"][:-1] if error["loc"][-1:] == ("[key]",) else error["loc"]
    loc = resolve_shorthand_path(loc, root)
    if loc[-1:] == (0,) and root.find(loc)[1] is None:  # a single entry without brackets
        loc = loc[:-1]
    return root.problem_at(loc, _format_error_message(error, loc, root.find(loc)[1]))


def _format_error_message(error: ErrorDetails, loc: Loc, node: Node | None) -> str:
    kind = error["type"]
    context: dict[str, Any] = error.get("ctx", {})
    if kind == "missing":
        return f"missing ({_field_description(loc)})"
    if kind == "extra_forbidden":
        return _describe_unknown_key(loc)
    if kind == "value_error":
        return str(context["error"])
    if kind == "literal_error":
        return f"expected {str(context['expected']).replace(chr(39), '')}, got {_format_source_value(node)}"
    if kind in _LIMITS:
        name, phrase = _LIMITS[kind]
        description = _field_description(loc)
        limit = (
            format_exact_size(context[name]) if description.startswith("bytes") else f"{context[name]:.12g}"
        )
        return f"expected {phrase.format(limit)}, got {_format_source_value(node)} ({description})"
    if kind in _EXPECTED_TYPES:
        return f"expected {_EXPECTED_TYPES[kind]}, got {_format_source_value(node)}{_syntax_hint(kind, node)}"
    return str(error["msg"])


def _format_source_value(node: Node | None) -> str:
    """Format a value as written in the file, with strings in quotes."""
    if node is None or node.value is None:
        return "nothing"
    plain = node.raw and (isinstance(node.value, Yaml11Boolean) or not isinstance(node.value, str))
    return escape_unprintable(node.raw[:60]) if plain and node.raw else format_value(node.value)


def _syntax_hint(kind: str, node: Node | None) -> str:
    if node is not None and kind in ("int_type", "float_type") and isinstance(node.value, ZeroPaddedNumber):
        return f": write {node.value:.0f}, because some YAML parsers read a leading 0 as octal"
    if node is not None and kind in ("int_type", "float_type") and isinstance(node.value, str):
        return digit_separator_hint(node.value)
    if kind != "string_type" or node is None or not isinstance(node.value, (bool, int, float)):
        return ""
    what = "true or false" if isinstance(node.value, bool) else f"the number {node.value:.12g}"
    return f', which YAML reads as {what}: write "{node.raw}" in quotes'


def _describe_unknown_key(loc: Loc) -> str:
    model = model_at(loc[:-1])
    keys = list(model.model_fields) if model else []
    close = difflib.get_close_matches(str(loc[-1]), keys, n=1, cutoff=0.6)
    if close:
        return f"unknown key, did you mean {close[0]}?"
    sections = {name: model_at((name,)) for name in Inventory.model_fields}
    elsewhere = [name for name, inner in sections.items() if inner and loc[-1] in inner.model_fields]
    if elsewhere and not set(elsewhere) & {loc[0]}:
        return f"unknown key here, it belongs under {' or '.join(elsewhere)}"
    return f"unknown key, expected one of {', '.join(keys)}"


def model_at(loc: Loc) -> type[Section] | None:
    model: type[Section] | None = Inventory
    for part in loc:
        if isinstance(part, int):
            continue
        field = model.model_fields.get(part) if model else None
        model = section_model_of(field.annotation) if field else None
    return model


def is_local_path(loc: Loc) -> bool:
    """Return whether the key names a file or directory on the controller."""
    model = model_at(loc[:-1]) if loc else None
    hints = get_type_hints(model, include_extras=True) if model else {}
    return bool(hints) and hints.get(str(loc[-1])) in (LocalPath, LocalPath | None)


def local_paths(root: Node) -> dict[Loc, str]:
    return {
        loc: node.value for loc, node in root.walk() if isinstance(node.value, str) and is_local_path(loc)
    }


def _field_description(loc: Loc) -> str:
    model = model_at(loc[:-1])
    field = model.model_fields.get(str(loc[-1])) if model and loc else None
    return (field.description or "").partition(" (null")[0] if field else ""


# --- Loading and validation ---


_CHECK_HINT = "correct the file, then: kbpg inventory check"
UNKNOWN_SITE = "unknown"
"""The name of a site whose inventory is missing."""

Unsaved = Mapping[Path, bytes]
"""Contents to use instead of those on disk, by real path."""


def load(path: str | os.PathLike[str]) -> Inventory:
    """Return the inventory in the file `path`; raises InventoryError with all its problems.

    No host is contacted, and no other file is read but the shared one and the other site's inventory. A problem with
    the latter is left in `pair_error`, so that a site can be operated after the other's files were lost.
    """
    return parse_site(read_inventory_bytes(path), path)


def read_inventory_bytes(path: str | os.PathLike[str]) -> bytes:
    """Read the file, up to one byte more than the size limit; raises InventoryError."""
    file = os.fspath(path)
    try:
        with Path(path).open("rb") as stream:
            return stream.read(document.MAX_BYTES + 1)
    except FileNotFoundError as exc:
        raise InventoryError(
            [f"{file}: no such file"], hint="create one with kbpg init, or specify another with -i PATH"
        ) from exc
    except IsADirectoryError as exc:
        raise InventoryError(
            [f"{file}: is a directory"], hint="specify the inventory file with -i PATH"
        ) from exc
    except OSError as exc:
        raise InventoryError([f"{file}: cannot be read: {describe_os_error(exc)}"]) from exc


def parse(data: bytes | str, path: str | os.PathLike[str], unsaved: Unsaved = frozendict()) -> Inventory:
    """Return the inventory in `data` as if it had been read from `path`; raises InventoryError, also `pair_error`."""
    inventory = parse_site(data, path, unsaved)
    if inventory.pair_error:
        raise inventory.pair_error
    return inventory


def parse_site(data: bytes | str, path: str | os.PathLike[str], unsaved: Unsaved = frozendict()) -> Inventory:
    """Like `parse`, but does not raise `pair_error`."""
    inventory = _parse_one_site(data, path, unsaved)
    if inventory.site:
        if found := list(find_unsupported_settings(inventory)):
            raise _violations_error(inventory, found)
        _attach_peer(inventory, inventory.site, unsaved)
    return inventory


def _attach_peer(inventory: Inventory, site: SiteSettings, unsaved: Unsaved) -> None:
    file = _real_location(inventory.resolve_path(site.peer))
    unknown = site.model_copy(update={"name": UNKNOWN_SITE})
    inventory._peer = stand_in = inventory.model_copy(update={"site": unknown, "db": (), "proxies": ()})
    stand_in._path, stand_in._sources = file, Sources()
    try:
        peer = _parse_one_site(_read(file, unsaved), file, unsaved)
    except InventoryError as error:
        pull = format_kbpg_command(inventory.path, "inventory", "pull")
        remedy = (
            "correct it" if os.path.lexists(file) else f"restore it from git, or from the hosts with {pull}"
        )
        error.hint = f"site.peer in {inventory.path} names the other site's inventory: {remedy}"
        inventory._pair_error = error
        return
    found = list(find_pairing_errors(inventory, peer))
    if not found:
        inventory._peer = peer
    if found := [*found, *find_mismatches(inventory, peer)]:
        inventory._pair_error = _violations_error(inventory, found)


def _violations_error(inventory: Inventory, found: Iterable[tuple[Loc, str]]) -> InventoryError:
    problems = [inventory.sources.root.problem_at(loc, text) for loc, text in found]
    return InventoryError(format_problems(os.fspath(inventory.path), problems), hint=_CHECK_HINT)


def _real_location(file: Path) -> Path:
    return Path(os.path.realpath(file.parent), file.name)


def _read(file: Path, unsaved: Unsaved) -> bytes:
    content = unsaved.get(Path(os.path.realpath(file)))
    return read_inventory_bytes(file) if content is None else content


def _parse_one_site(data: bytes | str, path: str | os.PathLike[str], unsaved: Unsaved) -> Inventory:
    inventory, problems = parse_and_validate(data, Path(path), unsaved)
    if problems or inventory is None:
        raise InventoryError(format_problems(os.fspath(path), problems), hint=_CHECK_HINT)
    inventory = inventory.with_metrics_role()
    inventory._path = Path(path)
    return inventory


def parse_and_validate(
    data: bytes | str, path: Path = DEFAULT_INVENTORY, unsaved: Unsaved = frozendict()
) -> tuple[Inventory | None, list[InventoryProblem]]:
    """Return the inventory in `data` (None if it cannot be built) and all its errors."""
    root, problems = _parse_mapping(data)
    if root is None:
        return None, problems
    sources = Sources(data if isinstance(data, bytes) else data.encode(errors="replace"), root)
    if errors := _add_shared_file(sources, path, unsaved):
        return None, problems + errors
    try:
        inventory = Inventory.model_validate(root.value)
        errors = []
        inventory._sources = sources
    except ValidationError as exc:
        inventory = None
        errors = [translate_pydantic_error(error, root) for error in exc.errors()]
    wrong = [error.loc for error in errors]
    if draft := inventory or _build_partial_inventory(root.value, wrong):
        errors += [root.problem_at(loc, text) for loc, text in find_violations(draft, wrong)]
    return inventory, problems + errors


def _parse_mapping(data: bytes | str) -> tuple[Node | None, list[InventoryProblem]]:
    try:
        root, problems = document.parse_yaml(data)
    except DocumentError as exc:
        return None, [exc.problem]
    if not isinstance(root.value, dict):
        what = (
            "is empty"
            if root.value is None
            else "expected keys and values such as cluster:, db: and proxies:"
        )
        return None, [InventoryProblem(1, (), what)]
    return root, problems + resolve_key_aliases(root)


def _add_shared_file(sources: Sources, path: Path, unsaved: Unsaved) -> list[InventoryProblem]:
    """Merge the file that `site.shared` names into `sources`, and return the errors."""
    named = sources.root.find(SHARED_KEY)[1]
    name = named.value if named else None
    if not (isinstance(name, str) and name.strip() and name.isprintable()):
        return []  # the model rejects an invalid name
    file = sources.shared_path = _real_location(path.absolute().parent / expand_tilde(name))
    try:
        sources.shared = _read(file, unsaved)
    except InventoryError as error:
        advice = "restore it from git, or run kbpg recover in an empty directory"
        return [sources.root.problem_at(SHARED_KEY, f"{error.problems[0]}; {advice}")]
    shared, problems = _parse_mapping(sources.shared)
    problems = [replace(each, file=str(file)) for each in problems]
    if shared is None:
        return problems
    for loc, node in shared.walk():
        node.file = str(file)
        if isinstance(node.value, str) and node.value[:1] not in ("", "~") and is_local_path(loc):
            section = shared.nearest(loc[:-1]).value
            assert isinstance(section, dict)  # noqa: S101 (the key is in it)
            section[loc[-1]] = node.value = str(Path(name).parent / node.value)
    return problems + merge_shared(sources.root, shared)


def _build_partial_inventory(value: Any, wrong: list[Loc]) -> Inventory | None:
    """Build an inventory in which defaults and placeholders replace invalid values, so that the rules can run."""
    data = copy.deepcopy(value)
    # An error inside an entry's list drops the whole list; the rest of the entry can still be checked
    whole = {loc[:3] if loc[:1] in (("databases",), ("roles",)) else loc for loc in wrong}
    whole = {loc[:2] if loc[:2] == ("prepare", "allowed_clients") else loc for loc in whole}
    # `backup` cannot be checked without the repository list, an entry of it, or its type
    essential = {
        loc for loc in whole if loc and (isinstance(loc[-1], int) or loc[-1] in ("repositories", "type"))
    }
    whole = {loc[:1] if loc in essential and loc[0] == "backup" else loc for loc in whole}
    for loc in sorted(whole, key=len, reverse=True):
        _remove_value_at(data, loc)
    cluster = data.setdefault("cluster", {})
    if isinstance(cluster, dict):
        cluster.setdefault("name", "unnamed")
    for key in ("databases", "roles"):
        entries = data.get(key)
        for i, entry in enumerate(entries if isinstance(entries, list) else ()):
            entries[i] = {"name": f"{PLACEHOLDER_NAME_PREFIX}{key}_{i}", **(entry or {})}
    stand_ins = 0
    for key in ("db", "proxies"):
        hosts = data.setdefault(key, [])
        for i, host in enumerate(hosts):
            stand_ins += 1
            hosts[i] = {"name": f"x{stand_ins}", "address": f"192.0.2.{stand_ins % 255}", **(host or {})}
    try:
        return Inventory.model_validate(data)
    except ValidationError:
        return None


def _remove_value_at(data: Any, loc: Loc) -> None:
    for part in loc[:-1]:
        try:
            data = data[part]
        except KeyError, IndexError, TypeError:
            return
    if isinstance(data, dict):
        data.pop(loc[-1], None)
    elif isinstance(data, list) and isinstance(loc[-1], int) and loc[-1] < len(data):
        data[loc[-1]] = {}
