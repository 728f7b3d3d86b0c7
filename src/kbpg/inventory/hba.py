"""One record of pg_hba.conf or of PgBouncer's HBA file: its text, and the connections that it matches."""

import ipaddress
import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

from kbpg.inventory.document import format_value

SCRAM, CERT, LDAP, REJECT = "scram-sha-256", "cert", "ldap", "reject"
ALL, REPLICATION = "all", "replication"
EVERYWHERE = "0.0.0.0/0"
OWN_CERTIFICATE = "clientcert=verify-full"

_TYPES = ("hostssl", "host", "hostnossl")
_METHODS = (SCRAM, CERT, LDAP, REJECT)
_NAME = r"[A-Za-z0-9_][A-Za-z0-9_.@$-]{0,62}"


@dataclass(frozen=True)
class Connection:
    """A login as a server sees it. The database `replication` means physical replication."""

    role: str
    database: str
    address: str
    tls: bool
    groups: frozenset[str] = frozenset()


@dataclass(frozen=True)
class HbaRecord:
    """`origin` is the inventory key that the record comes from."""

    type: str
    databases: tuple[str, ...]
    roles: tuple[str, ...]
    network: str
    method: str
    options: str = ""
    origin: str = "built-in"

    def __str__(self) -> str:
        names = (",".join(self.databases), ",".join(self.roles))
        return " ".join((self.type, *names, self.network, self.method, self.options)).rstrip()

    def covers(self, address: str) -> bool:
        return ipaddress.ip_address(address) in ipaddress.ip_network(self.network)

    def matches_role(self, role: str, groups: Iterable[str]) -> bool:
        return not {ALL, role, *(f"+{group}" for group in (role, *groups))}.isdisjoint(self.roles)

    def matches(self, login: Connection) -> bool:
        databases = {login.database}
        if login.database != REPLICATION:
            databases |= {ALL, "sameuser"} if login.database == login.role else {ALL}
        return (
            self.type in ("host", "hostssl" if login.tls else "hostnossl")
            and not databases.isdisjoint(self.databases)
            and self.matches_role(login.role, login.groups)
            and self.covers(login.address)
        )


def first_match(records: Iterable[HbaRecord], login: Connection) -> HbaRecord | None:
    return next((record for record in records if record.matches(login)), None)


def read_records(text: str) -> tuple[HbaRecord, ...]:
    """Return the records of a file for TCP over IPv4. Lines in a form that kbpg never writes may be left out."""
    found = []
    for line in text.splitlines():
        with suppress(ValueError):
            kind, databases, roles, address, method, *options = line.partition("ldapbindpasswd")[0].split()
            network = EVERYWHERE if address == ALL else str(ipaddress.IPv4Network(address))
            if kind in _TYPES and method[:1].isalpha():
                names = tuple(databases.split(",")), tuple(roles.split(","))
                method = SCRAM if method in ("md5", "password") else method
                found.append(HbaRecord(kind, *names, network, method, " ".join(options)))
    return tuple(found)


def parse_record(line: str) -> HbaRecord:
    """Parse a custom line, in the part of pg_hba.conf's syntax whose effect kbpg can tell. Raises ValueError."""
    fields = re.sub(r", +", ",", line.partition("#")[0]).split()
    if fields and fields[0] not in _TYPES:
        raise ValueError(f"expected one of the types {', '.join(_TYPES)}, got {format_value(fields[0])}")
    if len(fields) < 5:
        raise ValueError("expected TYPE DATABASE USER ADDRESS METHOD")
    kind, databases, roles, address, method, *options = fields
    network = _parse_network(address)
    if method not in _METHODS:
        raise ValueError(f"expected one of the methods {', '.join(_METHODS)}, got {format_value(method)}")
    if options not in ([], [OWN_CERTIFICATE]):  # not quoted, since an option may be a password
        raise ValueError(f"the only supported option is {OWN_CERTIFICATE}; access.ldap sets those of ldap")
    if kind != "hostssl" and (options or method in (CERT, LDAP)):
        raise ValueError(f"{options[0] if options else method} requires the type hostssl")
    names = _parse_names(databases, _NAME), _parse_names(roles, rf"\+?{_NAME}")
    return HbaRecord(kind, *names, network, method, " ".join(options))


def _parse_network(text: str) -> str:
    if text == ALL:
        return EVERYWHERE
    try:
        network = ipaddress.IPv4Network(text)
    except ValueError:
        network = None
    if str(network) != text or network is None:
        raise ValueError(
            f"expected all or an IPv4 network such as 10.20.0.0/16 or 10.20.0.7/32, got {format_value(text)}"
        )
    return text


def _parse_names(text: str, pattern: str) -> tuple[str, ...]:
    for name in text.split(","):
        if not re.fullmatch(pattern, name) or name in ("samerole", "samegroup"):
            raise ValueError(
                f"expected a name, got {format_value(name)}: quotes, regular expressions, @files and samerole are "
                "not supported"
            )
    return tuple(text.split(","))
