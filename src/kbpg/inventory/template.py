"""Generate a new cluster's inventory: the shipped template, with the user's hosts in place of the examples."""

import json
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from kbpg.common.errors import KbpgError, UsageError, describe_os_error
from kbpg.common.local import bundled_file_path
from kbpg.common.text import escape_unprintable
from kbpg.inventory import document
from kbpg.inventory.consensus import NewConsensus
from kbpg.inventory.document import InventoryProblem
from kbpg.inventory.edit import remove_key, replace_scalars, set_string_value, set_value, to_yaml_string
from kbpg.inventory.load import parse_and_validate
from kbpg.inventory.majors import NEW_CLUSTER_MAJOR, NEW_CLUSTER_PYTHON

COMBINED_POSTGRESQL_PORT = 5434
"""PostgreSQL's port on a host whose HAProxy has 5432 and 5433."""


class NamedAddress(NamedTuple):
    """A host's name and address, as the user entered them."""

    name: str
    address: str

    def __str__(self) -> str:
        return f"{self.name}={self.address}"


@dataclass(frozen=True)
class Answers:
    """The user's answers to `kbpg init`. None means not answered yet; an empty string means "none"."""

    name: str | None = None
    db: tuple[NamedAddress, ...] | None = None
    proxies: tuple[NamedAddress, ...] | None = None
    user: str | None = None
    load_balancer: str | None = None
    virtual_ip: str | None = None
    consensus: NewConsensus = NewConsensus.ETCD

    @property
    def implied_settings(self) -> dict[tuple[str, str], str | int]:
        """Return the settings without which these answers would conflict, by inventory path."""
        found: dict[tuple[str, str], str | int] = {}
        if set(self.db or ()) & set(self.proxies or ()):
            found["ports", "postgresql"] = COMBINED_POSTGRESQL_PORT
        if self.virtual_ip:
            found["cluster", "proxy_listen"] = "any"
        return found

    @property
    def combined_proxies(self) -> tuple[NamedAddress, ...]:
        """Return the db hosts that are also proxies in a combined layout. Each proxy adds to max_connections."""
        return (self.db or ())[:3]


_ANSWER_PATHS: dict[str, tuple[str, ...]] = {
    "name": ("cluster", "name"),
    "db": ("db",),
    "proxies": ("proxies",),
    "user": ("ssh", "user"),
    "load_balancer": ("cluster", "load_balancer"),
    "virtual_ip": ("cluster", "virtual_ip"),
}
"""The inventory path of each answer."""


# --- Parsing host lists ---


_EQUALS = re.compile(r"\s*=\s*|(?<=\w):\s+")
_ADDRESS = re.compile(r"\d+(\.\d+)+|.*:.*")
"""Matches what looks like an address; inventory validation decides whether it is valid."""


def parse_hosts(text: str, prefix: str) -> tuple[NamedAddress, ...]:
    """Parse a list of hosts: `db1=192.0.2.11 db2=192.0.2.12`, `db1 192.0.2.11, …`, or bare addresses.

    Bare addresses are named `prefix`-1, `prefix`-2 and so on, by position. Raises `UsageError` for a name without an
    address.
    """
    found: list[NamedAddress] = []
    name = ""
    for word in re.split(r"[\s,;]+", _EQUALS.sub("=", text.strip(" \t\r\n,;"))):
        before, equals, after = word.partition("=")
        if name and (equals or not _ADDRESS.fullmatch(word)):
            break
        if equals:
            found.append(NamedAddress(before, after))
        elif _ADDRESS.fullmatch(word):
            found.append(NamedAddress(name or f"{prefix}-{len(found) + 1}", word))
            name = ""
        else:
            name = word
    if name:
        raise UsageError(escape_unprintable(f"{name} has no address: write {name}=ADDRESS"))
    return tuple(found)


# --- Validating the answers ---


_HOST_REFERENCE = re.compile(r"(?<= of )(db|proxies)\[(\d+)\](?=$|:)")


def validate_answers(answers: Answers) -> list[str]:
    """Return the validation errors in the answers given so far; unanswered questions are ignored."""
    given = {name: value for name in _ANSWER_PATHS if (value := getattr(answers, name)) is not None}
    _, problems = parse_and_validate(_answers_to_yaml(given, answers.implied_settings))
    general = [escape_unprintable(problem.text) for problem in problems if not problem.loc]
    reported = list(given)
    if answers.proxies and answers.proxies == answers.combined_proxies:
        reported.remove("proxies")  # their problems repeat those of the db hosts
    return general + [
        _format_problem(problem, name, given)
        for name in reported
        for problem in problems
        if problem.loc[: len(_ANSWER_PATHS[name])] == _ANSWER_PATHS[name]
    ]


def _answers_to_yaml(answers: dict[str, Any], implied: dict[tuple[str, str], str | int]) -> str:
    tree: dict[str, Any] = {section: {key: value} for (section, key), value in implied.items()}
    for name, value in answers.items():
        *sections, key = _ANSWER_PATHS[name]
        section = tree
        for each in sections:
            section = section.setdefault(each, {})
        section[key] = [host._asdict() for host in value] if isinstance(value, tuple) else value or None
    # JSON is YAML, except for characters that YAML accepts only when escaped, and users paste anything. YAML accepts
    # no lone surrogates at all; they come from command-line arguments that are not UTF-8.
    text = re.sub("[\ud800-\udfff]", "\N{REPLACEMENT CHARACTER}", json.dumps(tree, ensure_ascii=False))
    return "".join(c if c.isprintable() else f"\\U{ord(c):08x}" for c in text)


def _format_problem(problem: InventoryProblem, name: str, answers: dict[str, Any]) -> str:
    """Format a problem, naming hosts as the user entered them instead of by their index in the inventory."""
    text = _HOST_REFERENCE.sub(lambda match: str(answers[match[1]][int(match[2])]), problem.text)
    loc = problem.loc
    subject = str(answers[name][loc[1]]) if len(loc) > 1 and isinstance(loc[1], int) else _ANSWER_LABELS[name]
    return escape_unprintable(f"{subject}: {text}")


_ANSWER_LABELS = {
    "name": "cluster name",
    "db": "db hosts",
    "proxies": "proxies",
    "user": "SSH user",
    "load_balancer": "load balancer",
    "virtual_ip": "virtual IP address",
}


# --- Filling in the template ---


def template_path() -> Path:
    return bundled_file_path("inventory.yaml")


def render_inventory(answers: Answers) -> str:
    """Return the shipped inventory with the answers filled in. They must have passed `validate_answers`."""
    path = template_path()
    try:
        text = document.decode_inventory(path.read_bytes())
    except OSError as error:
        raise KbpgError(
            f"{path}: could not read kbpg's inventory template: {describe_os_error(error)}",
            hint="reinstall kbpg",
        ) from error
    for name in ("name", "user", "load_balancer", "virtual_ip"):
        value = getattr(answers, name)
        text = (
            set_string_value(text, _ANSWER_PATHS[name], value)
            if value
            else remove_key(text, _ANSWER_PATHS[name])
        )
    text = set_value(text, ("consensus",), answers.consensus.value)
    text = set_value(text, ("versions", "postgresql"), str(NEW_CLUSTER_MAJOR))
    text = set_string_value(text, ("versions", "python"), NEW_CLUSTER_PYTHON)
    text = set_value(text, ("pgbouncer", "superuser_access"), "false")  # only KeyBuzz needs it
    for place, setting in answers.implied_settings.items():
        text = set_value(text, place, str(setting))
    for key, hosts in (("db", answers.db), ("proxies", answers.proxies)):
        text = _replace_hosts(text, key, hosts or ())
    if answers.proxies:  # the default is the last proxy, which changes when one is added
        text = replace_scalars(text, {("backup", "repositories", 0, "host"): answers.proxies[-1].name})
    return text


def _replace_hosts(text: str, key: str, hosts: tuple[NamedAddress, ...]) -> str:
    node = last = document.parse_yaml(text)[0].children[key]
    while last.children and not last.flow:  # a block ends where its last value ends
        last = list(last.children.values())[-1]
    end = text.find("\n", last.end)
    entries = "".join(
        f"\n  - name: {to_yaml_string(host.name)}\n    address: {host.address}" for host in hosts
    )
    return text[: node.key] + f"{key}:{entries}" + (text[end:] if end >= 0 else "\n")
