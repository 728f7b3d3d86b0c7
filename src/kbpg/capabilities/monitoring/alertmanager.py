"""Alertmanager's configuration: the user's receivers, plus kbpg's default route and inhibition rules."""

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml

from kbpg.capabilities.monitoring import heartbeat
from kbpg.capabilities.monitoring.alerts import INHIBITIONS
from kbpg.common.errors import UsageError, describe_os_error
from kbpg.credentials import storage
from kbpg.engine.context import Context
from kbpg.inventory.document import DocumentError, Node, format_value, parse_yaml

CONFIGURATION = "alertmanager.yml"
LOG_DELIVERIES = "--log.level=debug"
"""Alertmanager logs a successful delivery only at this level."""

ALLOWED_KEYS = ("receivers", "route", "global", "time_intervals", "inhibit_rules")
"""The keys allowed in the receivers file. `templates` is not, because it refers to files that the proxy lacks."""
DEFAULT_ROUTE: Mapping[str, Any] = {
    "group_by": ["alertname", "cluster"],
    "group_wait": "15s",
    "group_interval": "1m",
    "repeat_interval": "12h",
}
"""Defaults for the user's route. A single group for all alerts would resend the whole list at each change."""
NULL_RECEIVER = "nobody"
"""The receiver if the inventory names none: alerts are displayed, but not sent."""


class _UnquotedScalar(str):
    """An unquoted scalar in the user's file. It stays so, since quotes would change its type in Alertmanager."""

    __slots__ = ()


def render_alertmanager_config(context: Context) -> bytes:
    """Return Alertmanager's configuration, which holds secrets. Raises `UsageError` for an invalid receivers file."""
    monitoring = context.inventory.monitoring
    desired: dict[str, Any] = {"receivers": [{"name": NULL_RECEIVER}]}
    if monitoring and monitoring.receivers:
        desired = _node_to_python(_load_receivers_file(context.inventory.resolve_path(monitoring.receivers)))
    first = desired["receivers"][0].get("name", "")
    desired["route"] = {"receiver": first, **DEFAULT_ROUTE, **(desired.get("route") or {})}
    # A file from kbpg recover is a rendered configuration, and already has kbpg's rules
    own_rules = [rule for rule in desired.get("inhibit_rules") or () if rule not in INHIBITIONS]
    desired["inhibit_rules"] = [*INHIBITIONS, *own_rules]
    _set_heartbeat(desired, enabled=bool(monitoring and monitoring.heartbeat))
    return yaml.dump(desired, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=1000).encode()


def _set_heartbeat(config: dict[str, Any], *, enabled: bool) -> None:
    """Its route is the first, so no other receiver gets it. A file from kbpg recover may already have it."""
    route = config["route"]
    others = [each for each in config["receivers"] if each["name"] != heartbeat.RECEIVER_NAME]
    routes = route.get("routes") or []
    if heartbeat.ROUTE in routes:
        routes.remove(heartbeat.ROUTE)
    elif others != config["receivers"]:
        raise UsageError(
            f"the receiver name {heartbeat.RECEIVER_NAME} is reserved",
            hint="rename that receiver in the file named by monitoring.receivers",
        )
    config["receivers"] = others
    if enabled:
        config["receivers"].append(heartbeat.RECEIVER)
        route["routes"] = [heartbeat.ROUTE, *routes]


def user_receivers(content: bytes) -> dict[str, Mapping[str, Any]]:
    """Return the receivers in a rendered configuration by name, without the heartbeat's."""
    receivers = _parse_as_text(content)["receivers"]
    return {each["name"]: each for each in receivers if each["name"] != heartbeat.RECEIVER_NAME}


def _parse_as_text(content: bytes) -> Any:
    return yaml.load(content, Loader=yaml.BaseLoader)  # noqa: S506 (constructs only strings)


def _load_receivers_file(file: Path) -> Node:
    """Read the receivers file and check its structure. Raises `UsageError`."""
    hint = "correct the file named by monitoring.receivers in the inventory; docs/monitoring.md has examples"
    try:
        root, problems = parse_yaml(storage.read(file))
    except OSError as error:
        raise UsageError(f"{file}: {describe_os_error(error)}", hint=hint) from error
    except DocumentError as error:
        raise UsageError(f"{file}:{error.problem.line}: {error.problem.text}", hint=hint) from error
    found = [f"{file}:{problem.line}: {problem.text}" for problem in problems]
    found += [f"{file}:{line}: {text}" for line, text in _structure_errors(root)]
    if found:
        raise UsageError("\n".join(found), hint=hint)
    return root


def _structure_errors(root: Node) -> Iterator[tuple[int, str]]:
    """Yield the line and message of each structural error. Alertmanager validates the rest."""
    if not isinstance(root.value, dict):
        yield root.line, "expected receivers: followed by a list"
        return
    for key, node in root.children.items():
        if key not in ALLOWED_KEYS:
            yield (
                node.line,
                f"{format_value(key)} is not supported: expected one of {', '.join(ALLOWED_KEYS)}",
            )
    receivers = root.children.get("receivers")
    if receivers is None or not isinstance(receivers.value, list) or not receivers.value:
        yield (receivers or root).line, "receivers: expected a list of receivers, each with a name"
    elif not all(isinstance(each, dict) and each.get("name") for each in receivers.value):
        yield receivers.line, "receivers: every receiver needs a name"
    for parent, key, kind, what in (
        (root, "route", dict, "a mapping"),
        (root.children.get("route"), "routes", list, "a list"),
        (root, "inhibit_rules", list, "a list"),
    ):
        given = parent.children.get(key) if parent else None
        if given is not None and given.value is not None and not isinstance(given.value, kind):
            yield given.line, f"{key}: expected {what}"


def _node_to_python(node: Node) -> Any:
    """Convert a node to Python values, keeping unquoted scalars exactly as written."""
    if isinstance(node.value, dict):
        return {str(key): _node_to_python(child) for key, child in node.children.items()}
    if isinstance(node.value, list):
        return [_node_to_python(child) for child in node.children.values()]
    return node.value if node.raw is None else _UnquotedScalar(node.raw)


class _Dumper(yaml.SafeDumper):
    def ignore_aliases(self, data: Any) -> bool:
        return True


def _represent_unquoted(dumper: yaml.SafeDumper, word: _UnquotedScalar) -> yaml.ScalarNode:
    tag = dumper.resolve(yaml.ScalarNode, str(word), (True, False))
    return yaml.ScalarNode(tag, str(word))


_Dumper.add_representer(_UnquotedScalar, _represent_unquoted)


# --- Masking secrets in errors ---


_SECRET = re.compile("url|pass|key|token|secret|credential|auth|header|user|chat|sid")
_QUOTED = re.compile(r'"((?:[^"\\]|\\.)*)"|`([^`]*)`')


def mask_secrets(lines: Sequence[str], content: bytes) -> list[str]:
    """Mask the configuration's secrets in amtool's output, which quotes them in whole or in part."""
    secrets = list(_find_secret_values(_parse_as_text(content)))

    def mask_match(found: re.Match[str]) -> str:
        text = (found[1] or found[2] or "").removesuffix("...")
        return "…" if text and any(text in each or each in text for each in secrets) else found[0]

    return [_QUOTED.sub(mask_match, line) for line in lines]


def mask_error(error: str, content: bytes, *other_secrets: str) -> str:
    """Mask and shorten a receiver's error. It may repeat any part of a URL; the server's name stays readable."""
    secrets = [*_find_secret_values(_parse_as_text(content)), *other_secrets]
    for secret in sorted(secrets, key=len, reverse=True):
        without_server = re.sub(r"^\w+://([^/]*@)?[^/?]*", r"\1", secret)
        for part in (secret, *re.findall(r"[^/?&=:@]{6,}", without_server)):
            error = error.replace(part, "…")
    return error.strip(": ")[:300]


def _find_secret_values(value: Any, within: bool = False) -> Iterator[str]:
    if isinstance(value, Mapping):
        for key, each in value.items():
            yield from _find_secret_values(each, within or bool(_SECRET.search(str(key))))
    elif isinstance(value, list):
        for each in value:
            yield from _find_secret_values(each, within)
    elif within and value:
        yield str(value)
