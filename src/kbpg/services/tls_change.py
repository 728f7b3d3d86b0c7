"""Detect a change between `tls: off` and `require`, which is made without an outage.

First every service is configured to accept both modes, then to require the new one (docs/adr/0020-tls-modes.md). Each
configuration file records the mode that it was written for, so an interrupted change can be resumed.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from dataclasses import dataclass

from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, Knowledge, NotKnown, ShellFact
from kbpg.engine.gather import gather
from kbpg.errors import HostError, Refused
from kbpg.hosts.host import Output, Reader
from kbpg.hosts.trust import other
from kbpg.services.layout import layout

BEFORE = "off"
"""The mode of a file that records none: it was written by a version of kbpg without TLS support."""


@dataclass(frozen=True)
class TlsFact(ShellFact[frozenset[str]]):
    """The TLS modes that the existing files among `paths` were written for."""

    paths: tuple[str, ...]
    live = True

    @property
    def script(self) -> str:
        names = " ".join(map(shlex.quote, self.paths))
        return (
            f'for file in {names}; do [ -e "$file" ] || continue; '
            "sed -n 's/^[#;] tls: /is /p;5q' \"$file\" | grep . || echo is; done"
        )

    def parse(self, output: Output) -> frozenset[str]:
        """Parse one line per file."""
        if not output.ok:
            raise NotKnown("could not read the configuration files")
        return frozenset(
            line[2:].strip() or BEFORE for line in output.stdout.splitlines() if line[:2] == "is"
        )


def _patroni(context: Context) -> str:
    return f"{layout(context).patroni}/patroni.yml"


def _fact(context: Context) -> TlsFact:
    paths = layout(context)
    return TlsFact(
        (
            _patroni(context),
            f"{paths.haproxy}/haproxy.cfg",
            f"{paths.pgbouncer}/pgbouncer.ini",
        )
    )


def asked(context: Context) -> dict[str, list[Fact[object]]]:
    """Return, by host, the facts that show which TLS modes its files were written for."""
    return {host.name: [_fact(context)] for host in context.inventory.hosts}


def _ask(fact: TlsFact, host: Reader) -> frozenset[str]:
    try:
        return fact.parse(host.read([fact])[fact.key])
    except NotKnown as error:
        raise HostError(host.name, error.reason) from error


def changes(context: Context, hosts: Mapping[str, Reader], known: Knowledge) -> bool:
    """Return whether any host is still configured for the other mode. Raises `HostError`.

    Facts that are already in `known` are not read again. While any host is not yet fully configured for the new
    mode, this sets `trust.changing` on every host.
    """
    mode, fact, found = context.inventory.tls.mode, _fact(context), list[frozenset[str]]()
    gather(hosts, known, asked(context))
    for name in hosts:
        try:
            found.append(Facts(known, name).get(fact))
        except NotKnown as error:
            raise HostError(name, error.reason) from error
    # An adopted cluster may have its files elsewhere, and does not know kbpg's CA
    foreign = context.adopting and not all(found) and mode != BEFORE
    for trust in [host.trust for host in hosts.values() if host.trust]:
        trust.changing = foreign or any(each - {mode} for each in found)
    return foreign or any(other(mode) in each for each in found)


def in_clear(context: Context, host: Reader) -> bool:
    """Return whether Patroni on `host` may legitimately lack TLS, so that a password may be sent to it unencrypted.

    That is the case while this run changes `tls`, and if its configuration has not been written for the new mode yet.
    Raises `HostError`.
    """
    if host.trust and host.trust.changing:
        return True
    fact = TlsFact((_patroni(context),))
    return bool(_ask(fact, host) - {context.inventory.tls.mode})


def refuse_part(context: Context, part: str) -> None:
    """Raise `Refused`: `tls` must be changed on all hosts and services in one run."""
    raise Refused(
        f"changing to tls: {context.inventory.tls.mode} affects the whole cluster, but {part} would change only "
        "part of it",
        hint="kbpg apply-all",
    )
