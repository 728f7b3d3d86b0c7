"""What a support bundle may contain. A key, log or command that is not listed here is withheld."""

import re
from collections.abc import Mapping

from kbpg.common.secret import MASK, Mask, Secret, may_be_secret
from kbpg.common.text import escape_unprintable
from kbpg.inventory.model import Inventory
from kbpg.inventory.types import Section, field_choices
from kbpg.on_host.log_parsing.entries import Entry
from kbpg.on_host.log_parsing.formats import OWN_PREFIX, Level
from kbpg.on_host.log_parsing.masking import mask_passwords
from kbpg.services import layout

WITHHELD = "[withheld]"
MAX_LINE_LENGTH = 600

# --- The inventory ---

_PUBLIC_KEYS = {
    *("name", "address", "zone", "host", "server", "load_balancer", "virtual_ip", "base_dir", "mounts"),
    *("database", "databases", "superuser", "app_user", "owner", "member_of", "locale", "extensions"),
    *("patroni", "pgvector", "pgbackrest", "python", "debian", "packages", "region", "at", "days", "start"),
    *("allowed_clients", "direct_from", "scrape_from", "networks", "tasks", "parameters", "settings", "path"),
}
_WORD_OR_ADDRESS = re.compile(r".{0,7}|[a-z]+|[\d.]+")
"""Masking such a value in messages would hide ordinary text."""


def public_values(value: object, withheld: list[Secret], *, is_public: bool = False) -> object:
    """Return an inventory's numbers, fixed choices and public keys. Its other values are added to `withheld`."""
    if isinstance(value, Section):
        choices = field_choices(type(value))
        section = {}
        for key in type(value).model_fields:
            each = getattr(value, key)
            is_public = key in _PUBLIC_KEYS or each in choices.get(key, ())
            section[key] = public_values(each, withheld, is_public=is_public)
        return section
    if isinstance(value, Mapping):
        return {
            name: public_values(str(each), withheld, is_public=is_public and _is_plain_setting(name, each))
            for name, each in value.items()
        }
    if isinstance(value, list | tuple):
        return [public_values(each, withheld, is_public=is_public) for each in value]
    if value is None or isinstance(value, int | float):
        return value
    if is_public:
        return str(value)
    if not _WORD_OR_ADDRESS.fullmatch(str(value)):
        withheld.append(Secret(str(value)))
    return WITHHELD


def _is_plain_setting(name: str, value: object) -> bool:
    return bool(re.fullmatch(r"[\w.,-]*", str(value))) and not may_be_secret(name)


# --- The journal ---

COMMANDS_WITH_PUBLIC_ERRORS = (
    *("plan", "apply-all", "step", "validate", "drill", "backup", "images"),
    *("switchover", "failover", "restart", "reboot", "reinit", "consensus"),
)
"""These handle no application's rows."""
_PUBLIC_COMMAND = re.compile(
    r"(docker|systemctl|write|etcd|Raft|PgBouncer|POST|PUT|PATCH|DELETE) [\w./-]+|[\w./-]*"
)


def public_command(command: str) -> str:
    """Return the program, and for some the action."""
    found = _PUBLIC_COMMAND.match(command)
    return found[0] if found else ""


# --- Messages ---

_NEVER_SEE_SQL = (layout.HAPROXY, layout.KEEPALIVED, layout.ETCD)
PUBLIC_LOGS = (
    *_NEVER_SEE_SQL,
    *(layout.PATRONI, layout.PGBOUNCER, layout.PGBACKREST, layout.PGBACKREST_SERVER, layout.WAL_STREAM),
)
_KNOWN_PHRASES = (
    r"the database system is (starting up|shutting down|in recovery mode|not yet accepting connections)",
    r"(terminating connection|canceling statement) due to (administrator command|conflict with recovery)",
    r"terminating walsender process due to replication timeout",
    r"canceling (the )?wait for synchronous replication",
    r"is now a (candidate for quorum )?synchronous standby",
    r"requested WAL segment [0-9A-F]{24} has already been removed",
    r"in a read-only transaction|(statement|lock) timeout|deadlock detected",
    r"(password|SASL|LDAP|certificate) authentication failed|no pg_hba\.conf entry",
    r"too many clients|remaining connection slots|could not accept SSL connection",
    r"No space left on device|Input/output error|out of (shared )?memory|invalid page in block",
    r"Connection refused|Connection reset|No route to host|timed out|Permission denied|No such file",
    r"query_wait_timeout|server conn crashed|server login has been failing|no more connections allowed",
)
_KNOWN_PHRASE = re.compile("|".join(_KNOWN_PHRASES))
"""All that is kept of text that may contain a value."""
_TOOL_OUTPUT = re.compile(r"kbpg\b|(pg_rewind|pg_basebackup|pg_ctl|initdb|exec)\b|Traceback ")
"""Any other line without a level in Patroni's container may come from a program that a session has started."""
_PEER_STATUS = ("Got response from ", "Request failed to ", "Request to server ")
_CAUSE = re.compile(r"[\w.]+(Error|Exception|Failed): | +repo\d: ")
"""The line that explains a traceback, or an error of pgBackRest."""

_FAILED_COMMAND = re.compile(r"(?<=`).*?(?=` failed|` timed out)", re.DOTALL)
_URL = re.compile(r"(?<=://)(?P<server>[^\s/\"]*)[^\s\"]*")
_TOKEN = re.compile(
    r"\b(?=\w*[a-z])(?=\w*[A-Z])[^\W_]{24,}+(?<!Error)(?<!Exception)|(?<=patroni-)[0-9a-f]{8}"
)
"""A generated password that may have been replaced since, or the hash of one in the name of an etcd user."""
_POSSIBLE_VALUE = re.compile(
    r"""(?: " | (?<!\w) [Eb]? ' ) (?: (?P<quoted> [^"']* ) ["'] (?![\w"']) )?
      | (?<= \s=\s ) | (?<= \sis\sset\sto\s ) | (?<= ERROR:\s\s )
      | \b (?: DETAIL | CONTEXT | STATEMENT | QUERY | LINE\s\d+ ) :""",
    re.VERBOSE,
)
_SERVER_FILE = re.compile(
    r"(/var/lib|/var/run|/run|/etc|/repository|pg_\w+|base|global)/[\w./-]+|[0-9A-F]{24}"
)


class MessageFilter:
    def __init__(self, inventory: Inventory, mask: Mask) -> None:
        self._mask = mask
        self._names = {"127.0.0.1", inventory.cluster.superuser, layout.REPLICATION_USER, layout.REWIND_USER}
        for host in inventory.hosts:
            self._names |= {host.name, str(host.address)}

    def message(self, text: str) -> str:
        """Return the first line, up to the first value that is not a known name: its end cannot be recognized."""
        line = self._masked_line(_FAILED_COMMAND.sub(lambda found: public_command(found[0]), text))
        for found in _POSSIBLE_VALUE.finditer(line):
            before = line[: found.start()]
            quoted = found["quoted"] or ""
            is_parameter = quoted and before.endswith("parameter ")
            if not (is_parameter or quoted in self._names or _SERVER_FILE.fullmatch(quoted)):
                return before + _withhold(line[found.start() :])
        return line

    def log_message(self, entry: Entry, container: str) -> str | None:
        """Return None for an entry that is left out."""
        heading = entry.heading
        first, *others = entry.text[heading.message_start :].split("\n")
        if _may_have_client_text(entry, container):
            text = _withhold(first[:MAX_LINE_LENGTH])
            return text if heading.level >= Level.WARNING or text != WITHHELD else None
        if container in _NEVER_SEE_SQL or first.startswith(_PEER_STATUS):
            return self._masked_line(first)
        causes = [line.strip() for line in others if _CAUSE.match(line)]
        return " | ".join(map(self.message, [first, *causes[-1:]]))

    def _masked_line(self, text: str) -> str:
        line = self._mask(mask_passwords(text)).partition("\n")[0]
        line = _TOKEN.sub(MASK, _URL.sub(self._mask_url, line))
        return escape_unprintable(line.replace("\t", " "))[:MAX_LINE_LENGTH]

    def _mask_url(self, found: re.Match[str]) -> str:
        host, _, port = found["server"].partition(":")
        return found["server"] if host in self._names and port.isdigit() else MASK


def _withhold(text: str) -> str:
    found = _KNOWN_PHRASE.search(text)
    return f"{WITHHELD} {found[0]}" if found else WITHHELD


def _may_have_client_text(entry: Entry, container: str) -> bool:
    heading = entry.heading
    if container == layout.PATRONI and heading.label is None:
        return not _TOOL_OUTPUT.match(entry.text)
    if heading.is_postgresql and not OWN_PREFIX.match(entry.text):
        return True
    return heading.has_client_text or heading.level is Level.DEBUG
