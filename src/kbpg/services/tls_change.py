"""Detect a change between `tls: off` and `require`, which is made without an outage.

First every service is configured to accept both modes, then to require the new one (docs/adr/0020-tls-modes.md). Each
configuration file records the mode that it was written for, so an interrupted change can be resumed.
"""

import shlex
from collections.abc import Mapping
from dataclasses import dataclass

from kbpg.common.errors import HostError, Refused
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, FactStore, NotKnown, ShellFact
from kbpg.engine.gather import gather
from kbpg.engine.transport.host import Output, Reader
from kbpg.engine.transport.trust import TlsState, opposite_tls_mode
from kbpg.services.layout import host_paths
from kbpg.services.node_roles import patroni_config_fact

LEGACY_MODE = "off"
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
        if not output.ok:
            raise NotKnown("could not read the configuration files")
        return frozenset(
            line[2:].strip() or LEGACY_MODE for line in output.stdout.splitlines() if line[:2] == "is"
        )


def _tls_mode_fact(context: Context) -> TlsFact:
    paths = host_paths(context)
    return TlsFact(
        (
            patroni_config_fact(context).path,
            f"{paths.haproxy_dir}/haproxy.cfg",
            f"{paths.pgbouncer_dir}/pgbouncer.ini",
        )
    )


def tls_mode_facts(context: Context) -> dict[str, list[Fact[object]]]:
    return {host.name: [_tls_mode_fact(context)] for host in context.inventory.hosts}


def is_tls_mode_changing(
    context: Context, hosts: Mapping[str, Reader], known: FactStore, *, adopting: bool = False
) -> bool:
    """Return whether any service may still accept only the other mode. Raises `HostError`.

    Facts that are already in `known` are not read again. While any host is not yet fully configured for the new
    mode, this sets `trust.changing` on every host.
    """
    mode = context.inventory.tls.mode
    fact = _tls_mode_fact(context)
    found = list[frozenset[str]]()
    gather(hosts, known, tls_mode_facts(context))
    for name in hosts:
        try:
            found.append(Facts(known, name).get(fact))
        except NotKnown as error:
            raise HostError(name, error.reason) from error
    # An adopted cluster may have its files elsewhere, and does not know kbpg's CA
    foreign = adopting and not all(found) and mode != LEGACY_MODE
    for trust in [host.trust for host in hosts.values() if host.trust]:
        trust.changing = foreign or any(each - {mode} for each in found)
    modes = set().union(*found)
    # A transitional file may not have been loaded yet; only a file for the final mode shows that all of them were
    unconfirmed = TlsState(mode, between=True).config_comment in modes and mode not in modes
    return foreign or opposite_tls_mode(mode) in modes or unconfirmed


def is_plaintext_allowed(context: Context, host: Reader) -> bool:
    """Return whether Patroni on `host` may legitimately lack TLS, so that a password may be sent to it unencrypted.

    That is the case while this run changes `tls`, and if its configuration has not been written for the new mode yet.
    Raises `HostError`.
    """
    if host.trust and host.trust.changing:
        return True
    fact = TlsFact((patroni_config_fact(context).path,))
    try:
        modes = fact.parse(host.read([fact])[fact.key])
    except NotKnown as error:
        raise HostError(host.name, error.reason) from error
    return bool(modes - {context.inventory.tls.mode})


def refuse_partial_tls_change(context: Context, part: str) -> None:
    """Raise `Refused`: `tls` must be changed on all hosts and services in one run."""
    raise Refused(
        f"changing to tls: {context.inventory.tls.mode} affects the whole cluster, but {part} would change only "
        "part of it",
        hint="kbpg apply-all",
    )
