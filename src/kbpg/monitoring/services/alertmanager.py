"""What Alertmanager reads: the user's receivers in its own words, and when they are told."""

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
"""What a file of receivers may hold. `templates` are files, which are not on the proxy."""
ROUTE: Mapping[str, Any] = {
    "group_by": ["alertname", "cluster"],
    "group_wait": "15s",
    "group_interval": "1m",
    "repeat_interval": "12h",
}
"""Where the user's route says nothing else. One group for all alarms would repeat the whole list at each change."""
NOBODY = "nobody"
"""The receiver where the inventory names none: alarms are shown only."""


class _Plain(str):
    """A word that stands without quotes in the user's file, so that Alertmanager reads it as it would there."""

    __slots__ = ()


def configuration(context: Context) -> bytes:
    """Return Alertmanager's configuration, which holds secrets. Raises `UsageError` where receivers are no use."""
    monitoring = context.inventory.monitoring
    wanted: dict[str, Any] = {"receivers": [{"name": NOBODY}]}
    if monitoring and monitoring.receivers:
        wanted = _words(_document(context.inventory.resolve(monitoring.receivers)))
    first = wanted["receivers"][0].get("name", "")
    wanted["route"] = {"receiver": first, **ROUTE, **(wanted.get("route") or {})}
    wanted["inhibit_rules"] = [*INHIBITIONS, *(wanted.get("inhibit_rules") or ())]
    return yaml.dump(wanted, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=1000).encode()


def _document(file: Path) -> Node:
    """Return the user's file, once it has the form that the rest needs. Raises `UsageError`."""
    hint = (
        "correct the file that monitoring.receivers of the inventory names; docs/monitoring.md has examples"
    )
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
    """Yield where the file has another form. The rest is Alertmanager's to judge."""
    if not isinstance(root.value, dict):
        yield root.line, "wanted receivers:, with a list below it"
        return
    for key, node in root.children.items():
        if key not in KEYS:
            yield node.line, f"{shown(key)} is not taken: wanted {', '.join(KEYS)}"
    receivers = root.children.get("receivers")
    if receivers is None or not isinstance(receivers.value, list) or not receivers.value:
        yield (receivers or root).line, "receivers: wanted a list of them, each with a name"
    elif not all(isinstance(each, dict) and each.get("name") for each in receivers.value):
        yield receivers.line, "receivers: each wants a name"
    for key, kind, what in (("route", dict, "keys and values"), ("inhibit_rules", list, "a list")):
        given = root.children.get(key)
        if given is not None and given.value is not None and not isinstance(given.value, kind):
            yield given.line, f"{key}: wanted {what}"


def _words(node: Node) -> Any:
    """Return what is below a node, with plain words as they are written."""
    if isinstance(node.value, dict):
        return {str(key): _words(child) for key, child in node.children.items()}
    if isinstance(node.value, list):
        return [_words(child) for child in node.children.values()]
    return node.value if node.raw is None else _Plain(node.raw)


class _Dumper(yaml.SafeDumper):
    """Writes each value out, and plain words without quotes."""

    def ignore_aliases(self, data: Any) -> bool:
        """Return that nothing is written as a reference to what was before."""
        return True


def _plain(dumper: yaml.SafeDumper, word: _Plain) -> yaml.ScalarNode:
    tag = dumper.resolve(yaml.ScalarNode, str(word), (True, False))  # type: ignore[no-untyped-call]
    return yaml.ScalarNode(tag, str(word))


_Dumper.add_representer(_Plain, _plain)


# --- What may be shown of a refusal ---


_SECRET = re.compile("url|pass|key|token|secret|credential|auth|header|user|chat|sid")
_QUOTED = re.compile(r'"((?:[^"\\]|\\.)*)"|`([^`]*)`')


def without_secrets(said: Sequence[str], content: bytes) -> list[str]:
    """Return what amtool says of a configuration without the secrets in it, which it quotes whole or in part."""
    secrets = list(_secrets(yaml.load(content, Loader=yaml.BaseLoader)))  # noqa: S506 (makes nothing but text)

    def hide(found: re.Match[str]) -> str:
        text = (found[1] or found[2] or "").removesuffix("...")
        return "…" if text and any(text in each or each in text for each in secrets) else found[0]

    return [_QUOTED.sub(hide, line) for line in said]


def _secrets(value: Any, within: bool = False) -> Iterator[str]:
    """Yield the texts below keys that may name a secret."""
    if isinstance(value, Mapping):
        for key, each in value.items():
            yield from _secrets(each, within or bool(_SECRET.search(str(key))))
    elif isinstance(value, list):
        for each in value:
            yield from _secrets(each, within)
    elif within and value:
        yield str(value)
