"""Turn Patroni's maintenance mode (pause) on or off, and confirm it on every node.

A pause requested by kbpg carries a marker until every responding node has confirmed it. The marker identifies an
unexpected pause that Raft applied late, after `kbpg pause` had already failed.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import NoReturn

from kbpg.cluster.patroni_change import UNKNOWN_OUTCOME_TIMEOUT, OutcomeUnknown, patch_dynamic_config
from kbpg.common.errors import ConnectionLost, HostError, KbpgError, NotConverged
from kbpg.common.wait import Poll
from kbpg.engine.facts import Facts
from kbpg.engine.model import POLL_INTERVAL, Runtime
from kbpg.services.patroni import UNCONFIRMED_PAUSE_KEY, ConfigFact, NodeFact
from kbpg.steps.resources.patroni import RELOAD_MARGIN

# --- Scripts that signal Patroni itself, not the container's first process; run them inside the container ---


# Patroni's short-lived child processes have the same name, and are excluded by their parent.
_PATRONI_PID_SCRIPT = r"""
for status in /proc/[0-9]*/status; do
  awk '/^Name:/ { name = $2 } /^Pid:/ { pid = $2 } /^PPid:/ { parent = "/proc/" $2 "/comm" }
       END { getline above <parent; if (name == "patroni" && above != "patroni") print pid }' "$status" 2>/dev/null
done
"""
FREEZE = f"kill -STOP $({_PATRONI_PID_SCRIPT.strip()})"
CONTINUE = f'pids=$({_PATRONI_PID_SCRIPT.strip()}); [ -z "$pids" ] || kill -CONT $pids'
CRASH = f"kill -KILL $({_PATRONI_PID_SCRIPT.strip()})"


# --- Pause and resume ---


CLEAR_PAUSE_PATCH = {"pause": None, UNCONFIRMED_PAUSE_KEY: None}
"""The patch to Patroni's dynamic configuration that ends a pause."""


@dataclass(frozen=True)
class PauseObservation:
    """`confirmed` are the nodes in the requested state; `silent` those that did not respond, with the reason.

    An unresponsive node picks the state up from the consensus store when it comes back.
    """

    paused: bool
    changed: bool
    confirmed: tuple[str, ...]
    silent: Mapping[str, str]


def pause(runtime: Runtime) -> PauseObservation:
    """Turn automatic failover off and wait until every responding node confirms it.

    Raises `HostError`, or `NotConverged` if at the timeout a node disagrees or none responds.
    """
    return _set_pause_and_confirm(runtime, paused=True)


def resume(runtime: Runtime) -> PauseObservation:
    """Turn automatic failover back on and wait until every responding node confirms it. Raises like `pause`."""
    return _set_pause_and_confirm(runtime, paused=False)


def _set_pause_and_confirm(runtime: Runtime, *, paused: bool) -> PauseObservation:
    """Make the change through any responding node; the consensus store passes it on to the others."""
    port = runtime.context.inventory.ports.patroni
    names = runtime.context.db_names
    node = NodeFact(port)
    config = ConfigFact(port)
    facts = runtime.refresh_facts(dict.fromkeys(names, (node, config)))
    answering = [name for name in names if facts.get_or_none(node, name)]
    if not answering:
        raise NotConverged(
            "could not change maintenance mode: Patroni is not responding on any host",
            detail=tuple(_unresponsive_node_errors(facts, node, names).values()),
        )
    changed = any(facts.get(node, name).paused is not paused for name in answering)
    marked = any(UNCONFIRMED_PAUSE_KEY in (facts.get_or_none(config, name) or ()) for name in answering)
    if changed and paused:
        _request_pause(runtime, answering[0])
    elif changed:
        _request_resume(runtime, answering)
    for _ in Poll(2 * runtime.context.inventory.timers.loop_wait + RELOAD_MARGIN, POLL_INTERVAL):
        odd, silent = find_pause_mismatches(runtime, paused)
        # A node that responded earlier may be busy applying this very change
        if not (odd or silent.keys() & {*answering}):
            break
    confirmed = tuple(name for name in names if name not in odd and name not in silent)
    expected = "paused" if paused else "not paused"
    if odd or not confirmed:
        doubt = f"{', '.join(odd)} did not confirm" if odd else "no node confirmed"
        error = NotConverged(
            f"{doubt} that Patroni is {expected}",
            detail=() if odd else tuple(silent.values()),
            hint="kbpg consensus status",
        )
        if changed and paused:
            _roll_back_pause(runtime, answering[0], error)
        raise error
    if marked or (changed and paused):
        try:
            patch_dynamic_config(runtime, confirmed[0], {UNCONFIRMED_PAUSE_KEY: None})
        except KbpgError as failure:
            if changed and paused:
                _roll_back_pause(runtime, confirmed[-1], failure)
            raise
    return PauseObservation(paused, changed, confirmed, silent)


def _request_resume(runtime: Runtime, hosts: list[str]) -> None:
    """Request it from one node after another: one that rejects it must not keep failover disabled."""
    for host in hosts:
        try:
            patch_dynamic_config(runtime, host, CLEAR_PAUSE_PATCH)
            return
        except HostError as error:
            if host == hosts[-1] or isinstance(error, OutcomeUnknown):
                raise


def _request_pause(runtime: Runtime, host: str) -> None:
    """A pause whose outcome is unknown is rolled back."""
    try:
        patch_dynamic_config(
            runtime, host, {"pause": True, UNCONFIRMED_PAUSE_KEY: _utc_timestamp()}, insist=False
        )
    except (OutcomeUnknown, ConnectionLost) as unknown:
        _roll_back_pause(runtime, host, unknown)


def _roll_back_pause(runtime: Runtime, host: str, cause: KbpgError) -> NoReturn:
    """Roll back a pause that not every node confirmed because of `cause`, and raise an error with the result.

    An isolated primary demotes itself, and a paused cluster would not replace it.
    """
    try:
        # A new value is applied after whatever is still in the Raft log, so it proves that the log has been drained
        mark = {"pause": False, UNCONFIRMED_PAUSE_KEY: f"{_utc_timestamp()}, taken back"}
        patch_dynamic_config(runtime, host, mark, quorum_timeout=UNKNOWN_OUTCOME_TIMEOUT)
        patch_dynamic_config(runtime, host, CLEAR_PAUSE_PATCH)
    except KbpgError as error:
        cause.detail = (f"could not roll the pause back: {error.message}", *error.detail)
        cause.hint = "once there is a quorum again, run kbpg resume"
        raise cause from error
    raise NotConverged(
        "could not pause Patroni: not every node confirmed the pause, so it was rolled back",
        detail=[cause.message, *cause.detail],
        hint="kbpg status",
    ) from cause


def _utc_timestamp() -> str:
    return f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"


def find_pause_mismatches(runtime: Runtime, paused: bool) -> tuple[list[str], dict[str, str]]:
    """Return the nodes whose pause state differs from `paused`, and the unresponsive nodes with the reason."""
    names = runtime.context.db_names
    node = NodeFact(runtime.context.inventory.ports.patroni)
    facts = runtime.refresh_facts(dict.fromkeys(names, (node,)))
    odd = [name for name in names if (found := facts.get_or_none(node, name)) and found.paused is not paused]
    return odd, _unresponsive_node_errors(facts, node, names)


def _unresponsive_node_errors(facts: Facts, node: NodeFact, names: list[str]) -> dict[str, str]:
    found = {}
    for name in names:
        if error := facts.get_error(node, name):
            found[name] = f"{name}: {error.reason}"
    return found
