"""Send write requests to Patroni's REST API, including a Patroni that kbpg did not configure."""

import http.client
import re
import ssl
from collections.abc import Mapping
from functools import partial
from typing import Any

from kbpg.cluster.consensus_members import read_consensus
from kbpg.common.errors import ConnectionLost, HostError, LockLost, NotConverged, Refused
from kbpg.common.secret import Secret
from kbpg.common.wait import Poll
from kbpg.engine.context import Context
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import POLL_INTERVAL, Runtime
from kbpg.engine.transport import rest
from kbpg.engine.transport.host import Reader
from kbpg.engine.transport.rest import Response
from kbpg.services.consensus import consensus_store
from kbpg.services.etcd import NO_SPACE_ALARM
from kbpg.services.layout import host_paths
from kbpg.services.patroni import REST_USER, ConfigFact
from kbpg.services.quorum import Consensus
from kbpg.services.running_config import PatroniInUseFact
from kbpg.services.tls_change import is_plaintext_allowed

UNAUTHORIZED = 401
UNCERTAIN_STATUSES = (409, 503)
"""Statuses that Patroni also returns when Raft did not confirm a change in time. The change stays in the Raft log and
is applied once there is a quorum (`KVStoreTTL.retry` and `set`, patroni/dcs/raft.py)."""
DEFINITE_REJECTION = re.compile(
    "already in progress|already scheduled|not satisfied|(switch|fail)over failed|can not reinitialize", re.I
)
"""Texts of a 503 response which mean that the request was definitely rejected (patroni/api.py and ha.py)."""
NO_TLS_HINT = "check which process listens on that port; kbpg apply-all finishes an interrupted change of tls"


class PatroniRefused(HostError):
    """Patroni rejected the request with an HTTP error status."""


class PatroniUnauthorized(PatroniRefused):
    """Patroni accepts none of the passwords that kbpg knows."""


class OutcomeUnknown(HostError):
    """The request was sent but not confirmed. Patroni may still carry it out."""


def send_patroni_request(
    context: Context,
    host: Reader,
    method: str,
    path: str,
    body: Any,
    timeout: float = 30.0,
    *,
    anyway: bool = False,
) -> Response:
    """Send a write request to Patroni and return the response.

    During a password rotation the old password is tried too, because Patroni keeps it from a reload until its next HA
    cycle. A node that is about to be adopted may have a different REST API user, so its own credentials are tried
    last. With `anyway` the request is sent even if kbpg has lost its lock. Raises `OSError`,
    `http.client.HTTPException` or `HostError`, as `rest.request` does.
    """
    port = context.inventory.ports.patroni

    def send_with_login(login: tuple[str, Secret]) -> Response:
        return rest.request(
            host,
            method,
            port,
            path,
            body,
            login=login,
            in_clear=partial(is_plaintext_allowed, context, host),
            timeout=timeout,
            anyway=anyway,
        )

    login = (REST_USER, context.credentials.rest_password)
    former = (
        (REST_USER, context.credentials.previous.rest_password) if context.credentials.previous else login
    )
    answer = send_with_login(login)
    if answer.status == UNAUTHORIZED and former != login:
        answer = send_with_login(former)
    if answer.status != UNAUTHORIZED:
        return answer
    own = _read_rest_login(context, host)
    return answer if own is None or own in (login, former) else send_with_login(own)


def _read_rest_login(context: Context, host: Reader) -> tuple[str, Secret] | None:
    """Return the REST API credentials from the node's own configuration, or None if they cannot be read."""
    fact = PatroniInUseFact(f"{host_paths(context).patroni_dir}/secrets.yml")
    try:
        found = fact.parse(host.read([fact])[fact.key])
    except NotKnown:
        return None
    return found.rest if found else None


def request_patroni_change(
    context: Context,
    host: Reader,
    method: str,
    path: str,
    body: Any,
    timeout: float = 30.0,
    *,
    anyway: bool = False,
) -> None:
    """Request a change from Patroni on `host`; with `anyway`, even if kbpg has lost its lock.

    Raises `PatroniRefused` if it is rejected (`PatroniUnauthorized` for 401), `LockLost` if it was not sent,
    `OutcomeUnknown` if Patroni may still carry it out, and another `HostError` if Patroni could not be reached.
    """
    request_line = f"{method} {path}"
    try:
        answer = send_patroni_request(context, host, method, path, body, timeout, anyway=anyway)
    except (rest.TlsRequired, ssl.SSLCertVerificationError, ConnectionRefusedError) as error:
        hint = NO_TLS_HINT if isinstance(error, rest.TlsRequired) else None
        raise HostError(host.name, f"could not send {request_line} to Patroni: {error}", hint=hint) from error
    except (OSError, http.client.HTTPException) as error:
        why = f"Patroni did not respond to {request_line}: {error}; the request may still take effect"
        raise OutcomeUnknown(host.name, why) from error
    if answer.status < 300:
        return
    message = response_message(answer)
    if answer.status in UNCERTAIN_STATUSES and not DEFINITE_REJECTION.search(message):
        why = message or f"{consensus_store(context).title} did not confirm it in time"
        raise OutcomeUnknown(
            host.name, f"Patroni has not completed {request_line}, which may take effect later: {why}"
        )
    kind = PatroniUnauthorized if answer.status == UNAUTHORIZED else PatroniRefused
    raise kind(
        host.name, f"Patroni rejected {request_line} with HTTP {answer.status}{message and f': {message}'}"
    )


def response_message(answer: Response) -> str:
    """Return the message in a response; "" for an HTML page, which only repeats the status (`send_error`)."""
    text = str(answer.body or "").strip()
    return "" if text.startswith("<") else text


def wake_patroni(context: Context, host: Reader) -> None:
    """Make Patroni on `host` run its HA cycle now. Raises `HostError`.

    With Raft nothing wakes a replica when another node takes the leader lock (`Raft._on_set`, patroni/dcs/raft.py,
    compares a path with a time), so it would follow a new primary up to loop_wait late, and commits would wait for
    it. A PATCH that removes a nonexistent key wakes it (`do_PATCH_config`, patroni/api.py). As that changes nothing
    and clients may be waiting, it is sent even if kbpg has lost its lock.
    """
    request_patroni_change(context, host, "PATCH", "/config", {"kbpg_wakes_patroni": None}, 5.0, anyway=True)


# --- Dynamic configuration ---
# It is changed only while Raft has a quorum. A change that Raft does not confirm in time stays in the leader's log
# and is applied when the quorum returns (`KVStoreTTL.retry`, patroni/dcs/raft.py), possibly minutes after the command
# reported a failure.


UNKNOWN_OUTCOME_TIMEOUT = 40.0
"""Seconds to wait for an unknown outcome to resolve. An isolated Raft leader steps down after 30 s
(leaderFallbackTimeout, pysyncobj/config.py), and an election takes under 2 s."""
ELECTION_TIMEOUT = 6.0
"""Seconds without a quorum before it counts as lost: an election takes under 2 s."""
STORE_MARGIN = 20.0
"""Seconds, on top of the leader lock's lifetime, for a new primary to store its configuration."""
CONFIG_REFRESH_TIMEOUT = 15.0
"""Seconds for Patroni to report a changed configuration. The PATCH wakes its HA loop, which may be busy."""
RESPONSE_MARGIN = 20.0
"""Seconds allowed for Patroni's response on top of `retry_timeout`, which it may spend waiting for Raft."""


def patch_dynamic_config(
    runtime: Runtime,
    host: str,
    body: Mapping[str, Any],
    *,
    insist: bool = True,
    quorum_timeout: float | None = None,
) -> None:
    """PATCH the dynamic configuration through `host`, or through another node if `host` has no quorum.

    With `insist`, a request whose outcome is unknown is repeated: a change that was already applied is confirmed too.
    Raises `NotConverged`, before sending anything, without a quorum for `quorum_timeout` (`ELECTION_TIMEOUT`);
    `PatroniRefused`; and, after `UNKNOWN_OUTCOME_TIMEOUT`, a `HostError` saying that the change may still be applied.
    """
    seen = require_quorum(runtime, quorum_timeout)
    unknown: HostError | None = None
    for _ in Poll(UNKNOWN_OUTCOME_TIMEOUT if insist else 0, POLL_INTERVAL):
        if unknown:
            seen = read_consensus(runtime)
        names = seen.hosts_with_quorum_and_leader if seen.responding_members else [host]
        if names:
            try:
                _send_config_patch(runtime, host if host in names else names[0], body)
            except PatroniRefused, LockLost:
                raise
            except HostError as error:
                if unknown is None and not isinstance(error, (OutcomeUnknown, ConnectionLost)):
                    raise
                unknown = unknown or error
            else:
                return
    assert unknown  # noqa: S101 (the first attempt has a host to ask)
    unknown.detail = (*unknown.detail, f"{seen.title} will apply the change once it has a quorum again")
    raise unknown


def await_stored_configuration(runtime: Runtime, primary: str) -> bool:
    """Return whether the primary of a store that has started empty stores its dynamic configuration in time.

    Patroni does so one HA cycle after it has taken the leader lock. Until then, kbpg takes the store for one that has
    lost its keys.
    """
    inventory = runtime.context.inventory
    seconds = inventory.timers.ttl + STORE_MARGIN
    return runtime.wait_for(ConfigFact(inventory.ports.patroni), primary, seconds, lambda _: True)


def await_config_refresh(runtime: Runtime, host: str, before: Mapping[str, Any] | None) -> None:
    """After a PATCH, wait until `host` no longer reports the configuration `before`.

    Patroni answers GET /config from a copy that its HA loop refreshes (`do_GET_config`, patroni/api.py). A timeout
    is not an error: the next comparison reports any remaining difference.
    """
    fact = ConfigFact(runtime.context.inventory.ports.patroni)
    runtime.wait_for(fact, host, CONFIG_REFRESH_TIMEOUT, lambda config: config != before)


def _send_config_patch(runtime: Runtime, host: str, body: Mapping[str, Any]) -> None:
    seconds = runtime.context.inventory.timers.retry_timeout + RESPONSE_MARGIN
    try:
        request_patroni_change(runtime.context, runtime.hosts[host], "PATCH", "/config", dict(body), seconds)
    except HostError as error:
        error.hint = error.hint or "kbpg consensus status"
        raise


def require_quorum(runtime: Runtime, timeout: float | None = None) -> Consensus:
    """Return the current status of the consensus store's members.

    Raises `NotConverged` if those that respond have no quorum for `timeout` seconds (`ELECTION_TIMEOUT`). If none
    responds, the decision is left to Patroni.
    """
    for _ in Poll(ELECTION_TIMEOUT if timeout is None else timeout, POLL_INTERVAL):
        seen = read_consensus(runtime)
        if seen.hosts_with_quorum_and_leader or not seen.responding_members:
            return seen
    raise NotConverged(
        f"nothing was changed: {seen.title} has no quorum",
        detail=seen.connectivity_problems,
        hint="kbpg consensus status",
    )


def require_movable_lock(runtime: Runtime) -> None:
    """Like `require_quorum`, but also raises `Refused` during an alarm: no node could take the released lock."""
    seen = require_quorum(runtime)
    if seen.alarms:
        raise Refused(
            f"cannot switch over: {seen.title} has raised the alarm {', '.join(seen.alarms)}",
            detail=("it rejects writes, so no other node could take the leader lock",),
            hint="kbpg diagnose repair" if seen.alarms == [NO_SPACE_ALARM] else "kbpg diagnose",
        )
