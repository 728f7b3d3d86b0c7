"""From `tls: off` to `require`, or back, without an outage: whether the hosts still speak the other mode.

First everything is made to accept both, then everything to want the new one (docs/adr/0020-tls-modes.md). Each file
of configuration says for which mode it was written, so a change that was broken off goes on where it was.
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
"""What a file says that says nothing: it was written by a kbpg that did not know TLS."""


@dataclass(frozen=True)
class TlsFact(ShellFact[frozenset[str]]):
    """For which modes those of `paths` that exist were written."""

    paths: tuple[str, ...]
    live = True

    @property
    def script(self) -> str:
        """Return the fragment."""
        names = " ".join(map(shlex.quote, self.paths))
        return (
            f'for file in {names}; do [ -e "$file" ] || continue; '
            "sed -n 's/^[#;] tls: /is /p;5q' \"$file\" | grep . || echo is; done"
        )

    def parse(self, output: Output) -> frozenset[str]:
        """Read the answer: a line a file."""
        if not output.ok:
            raise NotKnown("the configuration cannot be read")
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
    """Return what tells for which modes the files on each host were written."""
    return {host.name: [_fact(context)] for host in context.inventory.hosts}


def _ask(fact: TlsFact, host: Reader) -> frozenset[str]:
    try:
        return fact.parse(host.read([fact])[fact.key])
    except NotKnown as error:
        raise HostError(host.name, error.reason) from error


def changes(context: Context, hosts: Mapping[str, Reader], known: Knowledge) -> bool:
    """Return whether some host is still as the other mode wants it. Raises `HostError`.

    Who is `known` to have been asked is not asked again.
    While any host is not yet as this mode wants it, what the hosts trust says that `tls` is changing.
    """
    mode, fact, found = context.inventory.tls.mode, _fact(context), list[frozenset[str]]()
    gather(hosts, known, asked(context))
    for name in hosts:
        try:
            found.append(Facts(known, name).get(fact))
        except NotKnown as error:
            raise HostError(name, error.reason) from error
    # A cluster that is taken over may have its files elsewhere, and knows nothing of this authority
    foreign = context.adopting and not all(found) and mode != BEFORE
    for trust in [host.trust for host in hosts.values() if host.trust]:
        trust.changing = foreign or any(each - {mode} for each in found)
    return foreign or any(other(mode) in each for each in found)


def in_clear(context: Context, host: Reader) -> bool:
    """Return whether Patroni on `host` may rightly not speak TLS, so that a password may go to it in clear.

    So it is while this run changes `tls`, and where its configuration was not yet written for the new mode. Raises
    `HostError`.
    """
    if host.trust and host.trust.changing:
        return True
    fact = TlsFact((_patroni(context),))
    return bool(_ask(fact, host) - {context.inventory.tls.mode})


def refuse_part(context: Context, part: str) -> None:
    """Raise `Refused`: a change of `tls` is made everywhere, or nowhere."""
    raise Refused(
        f"tls: {context.inventory.tls.mode} is new to these hosts: {part} would change a part of them",
        hint="kbpg apply-all",
    )
