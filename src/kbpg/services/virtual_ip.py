"""Which proxy has the virtual IP address, and whether clients can reach it."""

import shlex
from collections.abc import Mapping
from dataclasses import dataclass, replace

lazy import psycopg

from kbpg.engine.context import Context
from kbpg.engine.facts import CallFact, Fact, Facts, NotConnected, NotKnown, ShellFact
from kbpg.engine.gather import POOLED_TIMEOUT
from kbpg.engine.transport import sql
from kbpg.engine.transport.host import Output, Reader
from kbpg.engine.transport.sql import Login
from kbpg.services.connectivity import is_listening
from kbpg.services.layout import KEEPALIVED

CONNECT_TIMEOUT = 1.5


@dataclass(frozen=True)
class AddressesFact(ShellFact[Mapping[str, str]]):
    live = True
    script = "PATH=$PATH:/usr/sbin:/sbin ip -o -4 addr show"

    def parse(self, output: Output) -> Mapping[str, str]:
        if not output.ok:
            raise NotKnown(
                f"could not list the addresses with `ip`: {output.stderr.strip() or output.status}"
            )
        lines = (line.split() for line in output.stdout.splitlines())
        return {words[3].partition("/")[0]: words[1] for words in lines if len(words) > 3}


@dataclass(frozen=True)
class ReachableFact(CallFact[bool]):
    """Whether the host can connect to a port at another address."""

    address: str
    port: int
    live = True

    def fetch(self, reader: Reader) -> bool:
        return is_listening(reader, self.address, self.port, CONNECT_TIMEOUT)


@dataclass(frozen=True)
class ClientQueryFact(CallFact[str]):
    """Why a query from the host to PgBouncer at `address` fails, or "" if it works."""

    address: str
    login: Login
    live = True

    def fetch(self, reader: Reader) -> str:
        try:
            with (
                reader.forward_port(self.login.port, address=self.address) as port,
                sql.connect_via_local_port(reader, self.login, port, named=False) as connection,
                sql.disconnect_after(connection, max(POOLED_TIMEOUT, reader.min_timeout)),
            ):
                connection.execute(sql.PING)
        except (psycopg.Error, OSError) as error:
            if self.login.former and sql.AUTHENTICATION_FAILED in str(error):
                former = replace(self.login, password=self.login.former, former=None)
                return replace(self, login=former).fetch(reader)
            return sql.short_error_message(error)
        return ""


@dataclass(frozen=True)
class Machine:
    """A machine on the proxies' network. `address` is its own, or "" if the proxy does not know it."""

    mac: str
    address: str = ""

    def __str__(self) -> str:
        return f"{self.address} ({self.mac})" if self.address else self.mac


@dataclass(frozen=True)
class OtherHolderFact(ShellFact[Machine | None]):
    """On the proxy that has `address`: another machine that has it too."""

    address: str
    live = True
    asks_docker = True

    @property
    def script(self) -> str:
        """Return the script. An older supervise.sh would ignore the argument, and start a second keepalived."""
        inside = 'command -v arping >/dev/null && grep -q other-holder "$0" && bash "$0" "$1" other-holder'
        probe = ["docker", "exec", KEEPALIVED, "sh", "-c", inside, "/etc/kbpg/supervise.sh", self.address]
        return (
            f'PATH=$PATH:/usr/sbin:/sbin; [ -n "$(ip -o addr show to {shlex.quote(self.address)})" ] || exit 0; '
            f'mac=$({shlex.join(probe)}) && echo "$mac" && ip -4 neigh show'
        )

    def parse(self, output: Output) -> Machine | None:
        if not output.ok:
            raise NotKnown(f"the container {KEEPALIVED} is stopped or outdated")
        mac, *neighbors = output.stdout.split("\n")
        own = (words[0] for words in map(str.split, neighbors) if mac in words and words[0] != self.address)
        return Machine(mac, next(own, "")) if mac else None


def _client_query(context: Context) -> ClientQueryFact:
    inventory = context.inventory
    return ClientQueryFact(str(inventory.cluster.virtual_ip), context.pooled_login())


def virtual_ip_queries(context: Context, host: str, *, login: bool = True) -> list[Fact[object]]:
    """Return a host's queries for `foreign_holder` and, with `login`, for `client_errors`."""
    address = context.inventory.cluster.virtual_ip
    found = list[Fact[object]]()
    if address and host in context.proxy_names:
        found.append(OtherHolderFact(address))
    if address and login and host in context.db_names:
        found.append(_client_query(context))
    return found


def client_errors(context: Context, facts: Facts) -> dict[str, str]:
    """Return why the application's query to the address fails, by the db host that sent it."""
    fact = _client_query(context)
    errors = {}
    for name in (each for each in context.db_names if facts.was_queried(fact, each)):
        try:
            errors[name] = facts.get(fact, name)
        except NotConnected:
            continue
        except NotKnown as error:
            errors[name] = error.reason
    return {name: why for name, why in errors.items() if why}


def foreign_holder(context: Context, facts: Facts) -> Machine | None:
    """Return the machine that has the address besides the one proxy that is known to have it."""
    found = holders(context, facts)
    fact = OtherHolderFact(str(context.inventory.cluster.virtual_ip))
    return facts.get_or_none(fact, found[0]) if len(found) == 1 else None


def holders(context: Context, facts: Facts) -> list[str]:
    address = context.inventory.cluster.virtual_ip
    return [
        name for name in context.proxy_names if address in (facts.get_or_none(AddressesFact(), name) or {})
    ]
