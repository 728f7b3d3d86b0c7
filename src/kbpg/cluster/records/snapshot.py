"""An inventory as the hosts record it: its text without secrets, and its settings in a form that can be compared.

Nothing here validates, so it also works on inventories of other kbpg versions.
"""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field

from kbpg.common.secret import MASK, should_mask_setting_value
from kbpg.inventory import build_args
from kbpg.inventory.document import Loc, Node, decode_inventory, parse_yaml
lazy from kbpg.inventory.edit import remove_key

REDACTED = "kbpg-redacted-"
"""The prefix of the placeholder for a value that may be a secret."""
PERSONAL_KEYS = (("ssh", "user"), ("ssh", "key"), ("ssh", "known_hosts"), ("credentials",))
"""Keys that may differ between the members of a team."""
COMMAND_KEYS = (("drills", "power_off"), ("drills", "power_on"))
"""The keys of type `LocalCommand`."""
PRESENT = "present"
RECONSTRUCTED_HEADER = """\
# Reconstructed from the other site's configuration: only the hosts and their ports are known, and the rest is a copy.
# When these hosts are back, replace this file with kbpg inventory pull.
"""

Settings = Mapping[str, str]
"""Values by key, such as `db[db-1].address`."""

_CONTROLLER_ONLY = re.compile(
    r"((db|proxies)\[.*\]\.)?ssh|credentials|drills|build\.(on|network|ca_bundle|wheels)"
)
_FILE_LOCATION = re.compile(
    r"site\.(peer|shared)|backup\.repositories\[.*\]\.(key|ca)|tls\.certificates|access\.ldap\.ca_file"
    r"|monitoring\.(receivers|heartbeat)|(external_etcd|log_shipping)\.(ca|certificate|key)|build\.apt_sources\[.*\]\.key"
)
_USERINFO = re.compile(r"[^\s/@\"']+:[^\s/@]+@(?!sha256:)|(?<=://)[^\s/@]+@")
_SECRET_NAME = re.compile(r"(?i)pass|secret|token|[._]key\b|auth|conninfo|_command|power_o")
_COMMENTED_VALUE = re.compile(r"([\w.]+)[\"']?(?:: +|=)(?!null\b)")
COMMENTED_VARIABLE = re.compile(r"#[# ]*[\"']?[A-Z][A-Z0-9]*_[A-Z0-9_]+[\"']?: +(?=[^\s*])")
COMMENT = re.compile(r"(?<!\S)#.*")


@dataclass(frozen=True)
class Snapshot:
    """`hidden` has the YAML of each secret, by `key_names` and placeholder. `settings` include the shared file's."""

    text: str
    settings: Settings
    hidden: Mapping[tuple[Loc, str], str] = field(repr=False)
    shared_text: str | None = None

    def reveal_in(self, text: str) -> str:
        """Replace those placeholders of another snapshot's `text` for which this one has a value under the same key.

        Anywhere else, the secret would be recorded in plain text. A command that is not known becomes null.
        """
        for loc, node in reversed(list(parse_yaml(text)[0].walk())):
            if node.raw and node.raw.startswith(REDACTED):
                unknown = "null" if loc in COMMAND_KEYS else text[node.start : node.end]
                value = self.hidden.get((key_names(loc), node.raw), unknown)
                text = text[: node.start] + value + text[node.end :]
        return text

    @property
    def is_reconstructed(self) -> bool:
        return self.text.startswith(RECONSTRUCTED_HEADER)

    @property
    def unresolved_keys(self) -> list[str]:
        """The keys that already had a placeholder in the file."""
        known = {placeholder for _, placeholder in self.hidden}
        return [key for key, value in self.settings.items() if REDACTED in value and value not in known]


def command_placeholder(key: Loc) -> str:
    return f"{REDACTED}{key[-1]}"


def without_commands(text: str) -> str:
    """Remove each command that is not its placeholder: kbpg records nothing else. Raises `UsageError`."""
    for key in COMMAND_KEYS:
        node = parse_yaml(text)[0].find(key)[1]
        if node and node.value not in (None, command_placeholder(key)):
            text = remove_key(text, key)
    return text


def take_snapshot(text: str, fingerprint: Callable[[str], str], shared_text: str | None = None) -> Snapshot:
    """Raises `DocumentError` if a text is not YAML."""
    own = _snapshot_of_file(text, fingerprint)
    if shared_text is None:
        return own
    shared = _snapshot_of_file(shared_text, fingerprint)
    return Snapshot(
        own.text, {**shared.settings, **own.settings}, {**shared.hidden, **own.hidden}, shared.text
    )


def snapshot_of_contents(own: bytes, shared: bytes | None, fingerprint: Callable[[str], str]) -> Snapshot:
    return take_snapshot(decode_inventory(own), fingerprint, decode_inventory(shared) if shared else None)


def _snapshot_of_file(text: str, fingerprint: Callable[[str], str]) -> Snapshot:
    root = parse_yaml(text)[0]
    hidden = dict[tuple[Loc, str], str]()
    parts = []
    position = 0
    for loc, node, secret in _leaves(root, ()):
        last = node
        while last.children and text[last.start] not in "[{":  # a block ends with its last value
            last = list(last.children.values())[-1]
        start = node.key if secret else node.start
        end = len(text[: last.end].rstrip())
        parts.append(COMMENT.sub(_redact_comment, text[position:start]))
        position = max(start, end)
        if secret:
            value = json.dumps(node.value, ensure_ascii=False)
            placeholder = (
                command_placeholder(loc) if loc in COMMAND_KEYS else f"{REDACTED}{fingerprint(value)}"
            )
            hidden[key_names(loc), placeholder] = (
                node.raw if node.raw and not isinstance(node.value, str) else value
            )
            node.value = placeholder
            node.children = {}
            parts.append(f"{loc[-1]}: {placeholder}")
        else:
            parts.append(text[start:position])
    parts.append(COMMENT.sub(_redact_comment, text[position:]))
    return Snapshot("".join(parts), without_locations(dict(_flatten(root, ""))), hidden)


def _leaves(node: Node, loc: Loc) -> Iterator[tuple[Loc, Node, bool]]:
    """Yield the scalars and the secrets in the order of the text, and whether each is a secret."""
    secret = may_be_secret(loc, node.value)
    if secret or not node.children:
        yield loc, node, secret
    else:
        for key, child in node.children.items():
            yield from _leaves(child, (*loc, key))


def may_be_secret(loc: Loc, value: object) -> bool:
    section = loc[-2] if len(loc) > 1 else None
    if section not in ("drills", "args", "parameters", "settings") or value is None:
        return False
    name, text = str(loc[-1]), str(value)
    if isinstance(value, bool) or text.startswith(REDACTED):
        return False
    if section == "args":
        return not build_args.is_public(name, text)
    return bool(_USERINFO.search(text) or _SECRET_NAME.search(name)) or should_mask_setting_value(name, text)


def _redact_comment(found: re.Match[str]) -> str:
    """Mask what looks like a secret that was commented out."""
    if variable := COMMENTED_VARIABLE.match(found[0]):
        return f"{variable[0]}{MASK}"
    comment = _USERINFO.sub(f"{MASK}@", found[0])
    key = next((each for each in _COMMENTED_VALUE.finditer(comment) if _SECRET_NAME.search(each[1])), None)
    is_prose = key and re.search(r"\w $", comment[: key.start()]) and not key[0].endswith("=")
    return f"{comment[: key.end()]}{MASK}" if key and not is_prose else comment


def _flatten(node: Node, key: str) -> Iterator[tuple[str, str]]:
    """List entries are keyed by name or value, so that two people's additions to a list are separate changes."""
    if node.value is None or _CONTROLLER_ONLY.fullmatch(key):
        return
    if isinstance(node.value, dict):
        if key in ("monitoring", "query_history"):  # an empty section enables it
            yield key, PRESENT
        for name, child in node.children.items():
            yield from _flatten(child, f"{key}.{name}" if key else str(name))
    elif isinstance(node.value, list) and ".settings." not in key:
        for index, child in node.children.items():
            if isinstance(child.value, dict):
                yield from _flatten(child, f"{key}[{_label(child, index)}]")
            else:
                yield f"{key}[{child.value}]", PRESENT
    else:
        yield key, str(node.value) if isinstance(node.value, str) else json.dumps(node.value)


def _label(entry: Node, index: str | int) -> str:
    return str(next((entry.children[n].value for n in ("name", "type", "on") if n in entry.children), index))


def key_names(loc: Loc) -> Loc:
    return tuple(part for part in loc if isinstance(part, str))


def labelled_key(root: Node, loc: Loc) -> str:
    """Format ("db", 0, "address") as `db[db-1].address`."""
    key = ""
    for depth, part in enumerate(loc, 1):
        key += f"[{_label(root.nearest(loc[:depth]), part)}]" if isinstance(part, int) else f".{part}"
    return key.removeprefix(".")


def all_values(text: str) -> Settings:
    """Return everything in a file but comments: unlike its settings, also paths, nulls and the order of lists."""
    root = parse_yaml(text)[0]
    found: dict[str, str] = {}
    for loc, node in root.walk():
        if isinstance(node.value, list):
            entries = [
                _label(each, index) if each.children else each.value for index, each in node.children.items()
            ]
            value = json.dumps(entries, ensure_ascii=False)
        elif loc and isinstance(loc[-1], str) and not node.children:
            value = node.raw or json.dumps(node.value, ensure_ascii=False)
        else:
            continue
        key = labelled_key(root, loc)
        found[key] = f"{found[key]}; {value}" if key in found else value
    return found


def settings_with_ssh(text: str, shared_text: str | None) -> Settings:
    """Return the settings of a snapshot's texts, with those SSH settings that a team has in common."""
    found: dict[str, str] = {}
    for each in filter(None, (text, shared_text)):
        root = parse_yaml(each)[0]
        found |= without_locations(dict(_flatten(root, "")))
        for loc, node in root.walk():
            if "ssh" in loc and not node.children and node.value is not None and loc not in PERSONAL_KEYS:
                found[".".join(map(str, loc))] = str(node.value)
    return found


def without_locations(settings: Settings) -> dict[str, str]:
    """It matters whether a key names a file, but not where each controller keeps that."""
    return {key: PRESENT if _FILE_LOCATION.fullmatch(key) else value for key, value in settings.items()}


def changed_keys(old: Settings, new: Settings) -> list[str]:
    return [key for key in {**old, **new} if old.get(key) != new.get(key)]
