"""Patroni's maintenance mode, set in its dynamic configuration and seen on every node.

A pause that kbpg asks for has a mark beside it until every node that answers has confirmed it. So everybody can tell
one that Raft made later, after `kbpg pause` had failed, and that nobody knows of.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import NoReturn

from kbpg.cluster.patroni_change import SETTLING, OutcomeUnknown, configure
from kbpg.engine.facts import Facts, NotKnown
from kbpg.engine.model import INTERVAL, Site
from kbpg.errors import ConnectionLost, KbpgError, NotConverged
from kbpg.local import poll
from kbpg.resources.patroni import RELOAD_MARGIN
from kbpg.services.patroni import UNCONFIRMED_PAUSE, ConfigFact, NodeFact

# --- Signals to Patroni itself, past the container's first process: shell scripts to run inside the container ---


# What Patroni starts for a moment has its name too, and is its child.
_PATRONI = r"""
for status in /proc/[0-9]*/status; do
  awk '/^Name:/ { name = $2 } /^Pid:/ { pid = $2 } /^PPid:/ { parent = "/proc/" $2 "/comm" }
       END { getline above <parent; if (name == "patroni" && above != "patroni") print pid }' "$status" 2>/dev/null
done
"""
FREEZE = f"kill -STOP $({_PATRONI.strip()})"
CONTINUE = f'pids=$({_PATRONI.strip()}); [ -z "$pids" ] || kill -CONT $pids'
CRASH = f"kill -KILL $({_PATRONI.strip()})"


# --- The pause set and ended, and seen on every node ---


NO_PAUSE = {"pause": None, UNCONFIRMED_PAUSE: None}
"""What ends a pause, in Patroni's dynamic configuration."""


@dataclass(frozen=True)
class PauseObservation:
    """What the nodes say: `confirmed` are those that are as wanted, `silent` those that do not answer, and why.

    A silent node reads the consensus when it comes back, and then does as the others do.
    """

    paused: bool
    changed: bool
    confirmed: tuple[str, ...]
    silent: Mapping[str, str]


def pause(site: Site) -> PauseObservation:
    """Switch automatic failover off and wait until every node that answers says so.

    Raises `HostError`; `NotConverged` where one says otherwise at the deadline, or none says anything.
    """
    return _set(site, paused=True)


def resume(site: Site) -> PauseObservation:
    """Switch automatic failover on again and wait until every node that answers says so. Raises like `pause`."""
    return _set(site, paused=False)


def _set(site: Site, *, paused: bool) -> PauseObservation:
    """Change it through any node that answers: whichever it is, the consensus passes it on."""
    port = site.context.inventory.ports.patroni
    names, node, config = site.context.db_names, NodeFact(port), ConfigFact(port)
    facts = site.look(dict.fromkeys(names, (node, config)))
    answering = [name for name in names if facts.known(node, name)]
    if not answering:
        raise NotConverged(
            "Patroni answers on no host, so none can be told",
            detail=tuple(_said(facts, node, names).values()),
        )
    changed = any(facts.get(node, name).paused is not paused for name in answering)
    marked = any(UNCONFIRMED_PAUSE in (facts.known(config, name) or ()) for name in answering)
    if changed:
        _change(site, answering[0], paused=paused)
    for _ in poll(2 * site.context.inventory.timers.loop_wait + RELOAD_MARGIN, INTERVAL):
        odd, silent = differing(site, node, paused)
        # Who answered before may be busy with just this
        if not (odd or silent.keys() & {*answering}):
            break
    confirmed = tuple(name for name in names if name not in odd and name not in silent)
    wanted = "paused" if paused else "not paused"
    if odd or not confirmed:
        doubt = f"{', '.join(odd)} does not say" if odd else "no node says"
        error = NotConverged(
            f"{doubt} that Patroni is {wanted}",
            detail=() if odd else tuple(silent.values()),
            hint="kbpg raft status",
        )
        if changed and paused:
            _take_back(site, answering[0], error)
        raise error
    if marked or (changed and paused):
        configure(site, confirmed[0], {UNCONFIRMED_PAUSE: None})
    return PauseObservation(paused, changed, confirmed, silent)


def _change(site: Site, host: str, *, paused: bool) -> None:
    """Ask for it. A pause whose outcome is not known is taken back."""
    if not paused:
        configure(site, host, NO_PAUSE)
        return
    try:
        configure(site, host, {"pause": True, UNCONFIRMED_PAUSE: _now()}, insist=False)
    except (OutcomeUnknown, ConnectionLost) as unknown:
        _take_back(site, host, unknown)


def _take_back(site: Site, host: str, cause: KbpgError) -> NoReturn:
    """End a pause that not every node has confirmed, because of `cause`. Raises what became of it.

    A leader that is cut off steps down, and nobody takes over in a paused cluster.
    """
    try:
        # A value that was not there before comes after what Raft still has in its log, and proves that it is done
        mark = {"pause": False, UNCONFIRMED_PAUSE: f"{_now()}, taken back"}
        configure(site, host, mark, patience=SETTLING)
        configure(site, host, NO_PAUSE)
    except KbpgError as error:
        cause.detail = (f"it could not be taken back: {error.message}", *error.detail)
        cause.hint = "once Raft has a quorum again: kbpg resume"
        raise cause from error
    raise NotConverged(
        "not paused: not every node confirmed it, and the pause was taken back",
        detail=[cause.message, *cause.detail],
        hint="kbpg status",
    ) from cause


def _now() -> str:
    return f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"


def differing(site: Site, node: NodeFact, paused: bool) -> tuple[list[str], dict[str, str]]:
    """Look, and return which nodes say that Patroni is paused, or is not, other than `paused`; and which say nothing,
    with the reason. Those agree with nobody."""
    names = site.context.db_names
    facts = site.look(dict.fromkeys(names, (node,)))
    odd = [name for name in names if (found := facts.known(node, name)) and found.paused is not paused]
    return odd, _said(facts, node, names)


def _said(facts: Facts, node: NodeFact, names: list[str]) -> dict[str, str]:
    """Return why a node says nothing, by host."""
    found = {}
    for name in names:
        try:
            facts.get(node, name)
        except NotKnown as reason:
            found[name] = f"{name}: {reason.reason}"
    return found
