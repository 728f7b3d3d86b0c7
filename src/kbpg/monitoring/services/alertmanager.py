"""Alertmanager's configuration: the user's receivers, plus kbpg's default route and inhibition rules."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import yaml

from kbpg.errors import UsageError
from kbpg.inventory.document import DocumentError, Node, read, shown
from kbpg.monitoring.services.alerts import INHIBITIONS

if TYPE_CHECKING:
    from pathlib import Path

    from kbpg.engine.context import Context

CONFIGURATION = "alertmanager.yml"

KEYS = ("receivers", "route", "global", "time_intervals", "inhibit_rules")
"""The keys allowed in the receivers file. `templates` is not, because it refers to files that the proxy lacks."""
ROUTE: Mapping[str, Any] = {
    "group_by": ["alertname", "cluster"],
    "group_wait": "15s",
    "group_interval": "1m",
    "repeat_interval": "12h",
}
"""Defaults for the user's route. A single group for all alerts would resend the whole list at each change."""
NOBODY = "nobody"
"""The receiver if the inventory names none: alerts are displayed, but not sent."""


class _Plain(str):
    """An unquoted scalar in the user's file. It stays so, since quotes would change its type in Alertmanager."""

    __slots__ = ()


def configuration(context: Context) -> bytes:
    """Return Alertmanager's configuration, which holds secrets. Raises `UsageError` for an invalid receivers file."""
    monitoring = context.inventory.monitoring
    wanted: dict[str, Any] = {"receivers": [{"name": NOBODY}]}
    if monitoring and monitoring.receivers:
        wanted = _words(_document(context.inventory.resolve(monitoring.receivers)))
    first = wanted["receivers"][0].get("name", "")
    wanted["route"] = {"receiver": first, **ROUTE, **(wanted.get("route") or {})}
    wanted["inhibit_rules"] = [*INHIBITIONS, *(wanted.get("inhibit_rules") or ())]
    return yaml.dump(wanted, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=1000).encode()


def _document(file: Path) -> Node:
    """Read the receivers file and check its structure. Raises `UsageError`."""
    hint = "correct the file named by monitoring.receivers in the inventory; docs/monitoring.md has examples"
    try:
        root, problems = read(file.read_bytes())
    except OSError as error:
        raise UsageError(f"{file}: {(error.strerror or str(error)).lower()}", hint=hint) from error
    except DocumentError as error:
        raise UsageError(f"{file}:{error.problem.line}: {error.problem.text}", hint=hint) from error
    found = [f"{file}:{problem.line}: {problem.text}" for problem in problems]
    found += [f"{file}:{line}: {text}" for line, text in _misfits(root)]
    if found:
        raise UsageError("\n".join(found), hint=hint)
    return root


def _misfits(root: Node) -> Iterator[tuple[int, str]]:
    """Yield the line and message of each structural error. Alertmanager validates the rest."""
    if not isinstance(root.value, dict):
        yield root.line, "expected receivers: followed by a list"
        return
    for key, node in root.children.items():
        if key not in KEYS:
            yield node.line, f"{shown(key)} is not supported: expected one of {', '.join(KEYS)}"
    receivers = root.children.get("receivers")
    if receivers is None or not isinstance(receivers.value, list) or not receivers.value:
        yield (receivers or root).line, "receivers: expected a list of receivers, each with a name"
    elif not all(isinstance(each, dict) and each.get("name") for each in receivers.value):
        yield receivers.line, "receivers: every receiver needs a name"
    for key, kind, what in (("route", dict, "a mapping"), ("inhibit_rules", list, "a list")):
        given = root.children.get(key)
        if given is not None and given.value is not None and not isinstance(given.value, kind):
            yield given.line, f"{key}: expected {what}"


def _words(node: Node) -> Any:
    """Convert a node to Python values, keeping unquoted scalars exactly as written."""
    if isinstance(node.value, dict):
        return {str(key): _words(child) for key, child in node.children.items()}
    if isinstance(node.value, list):
        return [_words(child) for child in node.children.values()]
    return node.value if node.raw is None else _Plain(node.raw)


class _Dumper(yaml.SafeDumper):
    """Writes no YAML aliases, and leaves unquoted scalars unquoted."""

    def ignore_aliases(self, data: Any) -> bool:
        return True


def _plain(dumper: yaml.SafeDumper, word: _Plain) -> yaml.ScalarNode:
    tag = dumper.resolve(yaml.ScalarNode, str(word), (True, False))  # type: ignore[no-untyped-call]
    return yaml.ScalarNode(tag, str(word))


_Dumper.add_representer(_Plain, _plain)


# --- Masking secrets in amtool's errors ---


_SECRET = re.compile("url|pass|key|token|secret|credential|auth|header|user|chat|sid")
_QUOTED = re.compile(r'"((?:[^"\\]|\\.)*)"|`([^`]*)`')


def without_secrets(said: Sequence[str], content: bytes) -> list[str]:
    """Mask the configuration's secrets in amtool's output, which quotes them in whole or in part."""
    secrets = list(_secrets(yaml.load(content, Loader=yaml.BaseLoader)))  # noqa: S506 (constructs only strings)

    def hide(found: re.Match[str]) -> str:
        text = (found[1] or found[2] or "").removesuffix("...")
        return "…" if text and any(text in each or each in text for each in secrets) else found[0]

    return [_QUOTED.sub(hide, line) for line in said]


def _secrets(value: Any, within: bool = False) -> Iterator[str]:
    """Yield the values below any key whose name suggests a secret."""
    if isinstance(value, Mapping):
        for key, each in value.items():
            yield from _secrets(each, within or bool(_SECRET.search(str(key))))
    elif isinstance(value, list):
        for each in value:
            yield from _secrets(each, within)
    elif within and value:
        yield str(value)
