"""Asking one Patroni for a change, as kbpg or, where it was not kbpg that configured it, as it wants to be asked."""

from __future__ import annotations

import http.client
import re
import ssl
import time
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from kbpg.cluster.raft_members import look
from kbpg.engine.context import Context
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import INTERVAL, Site
from kbpg.errors import ConnectionLost, HostError, LockLost, NotConverged
from kbpg.hosts import rest
from kbpg.hosts.host import Reader
from kbpg.hosts.rest import Response
from kbpg.local import poll
from kbpg.secret import Secret
from kbpg.services.layout import layout
from kbpg.services.patroni import REST_USER
from kbpg.services.running_config import PatroniInUseFact
from kbpg.services.tls_change import in_clear

if TYPE_CHECKING:
    from kbpg.services.raft import Consensus


UNAUTHORIZED = 401
UNCERTAIN = (409, 503)
"""What Patroni also answers where Raft has not told in time whether it took a change: the change stays in Raft's log,
and is carried out once there is a quorum (`KVStoreTTL.retry` and `set`, patroni/dcs/raft.py)."""
CERTAIN = re.compile(
    "already in progress|already scheduled|not satisfied|(switch|fail)over failed|can not reinitialize", re.I
)
"""What it says with 503 where it has not done, and will not do, what it was asked for (patroni/api.py and ha.py)."""
NO_TLS = "see on the host who listens there; a change of tls that was broken off is ended by kbpg apply-all"


class PatroniRefused(HostError):
    """Patroni answered, with an HTTP status that says that it does not do what it was asked for."""


class NotLetIn(PatroniRefused):
    """Patroni takes none of the passwords that kbpg knows."""


class OutcomeUnknown(HostError):
    """Patroni was asked, and may do it, now or later, though it has not said so."""


def ask(
    context: Context,
    host: Reader,
    method: str,
    path: str,
    body: Any,
    timeout: float = 30.0,
    *,
    anyway: bool = False,
) -> Response:
    """Return Patroni's answer to a request that changes something.

    While a rotation of passwords is not ended, the one of before is tried too: Patroni goes on with it from a reload
    until its next round. A node that is about to be adopted may have another user for its REST API: it is asked again
    with its own. `anyway` also without the lock. Raises `OSError`, `http.client.HTTPException` or `HostError`, as
    `rest.request` does.
    """
    port = context.inventory.ports.patroni

    def asked(login: tuple[str, Secret]) -> Response:
        return rest.request(
            host,
            method,
            port,
            path,
            body,
            login=login,
            in_clear=partial(in_clear, context, host),
            timeout=timeout,
            anyway=anyway,
        )

    login = (REST_USER, context.credentials.rest_password)
    former = (REST_USER, context.former.rest_password) if context.former else login
    answer = asked(login)
    if answer.status == UNAUTHORIZED and former != login:
        answer = asked(former)
    if answer.status != UNAUTHORIZED:
        return answer
    own = _own_login(context, host)
    return answer if own is None or own in (login, former) else asked(own)


def _own_login(context: Context, host: Reader) -> tuple[str, Secret] | None:
    """Return whom this node's own configuration lets in, None where it does not tell."""
    fact = PatroniInUseFact(f"{layout(context).patroni}/secrets.yml")
    try:
        found = fact.parse(host.read([fact])[fact.key])
    except NotKnown:
        return None
    return found.rest if found else None


def change_by_rest(
    context: Context,
    host: Reader,
    method: str,
    path: str,
    body: Any,
    timeout: float = 30.0,
    *,
    anyway: bool = False,
) -> None:
    """Ask Patroni on `host` for a change, `anyway` also without the lock.

    Raises `PatroniRefused` with its answer when it refuses, `NotLetIn` for 401, `LockLost` where it was not asked,
    `OutcomeUnknown` where it may do it all the same, and another `HostError` where it could not be asked.
    """
    asked = f"{method} {path}"
    try:
        answer = ask(context, host, method, path, body, timeout, anyway=anyway)
    except (rest.NoTls, ssl.SSLCertVerificationError, ConnectionRefusedError) as error:
        hint = NO_TLS if isinstance(error, rest.NoTls) else None
        raise HostError(host.name, f"Patroni did not answer {asked}: {error}", hint=hint) from error
    except (OSError, http.client.HTTPException) as error:
        why = f"Patroni did not answer {asked}: {error}; it may do it all the same"
        raise OutcomeUnknown(host.name, why) from error
    if answer.status < 300:
        return
    said = words_of(answer)
    if answer.status in UNCERTAIN and not CERTAIN.search(said):
        why = said or "Raft did not confirm it in time"
        raise OutcomeUnknown(host.name, f"Patroni has not done {asked} yet, and may do it later: {why}")
    kind = NotLetIn if answer.status == UNAUTHORIZED else PatroniRefused
    raise kind(host.name, f"Patroni refused {asked} with {answer.status}{said and f': {said}'}")


def words_of(answer: Response) -> str:
    """Return what Patroni says in an answer; "" for a page of HTML, which repeats the status (`send_error`)."""
    text = str(answer.body or "").strip()
    return "" if text.startswith("<") else text


def wake(context: Context, host: Reader) -> None:
    """Let Patroni on `host` look at the cluster now, and not in its next round. Raises `HostError`.

    With Raft nothing wakes a replica when somebody else gets the lock (`Raft._on_set`, patroni/dcs/raft.py, compares
    a path with a time), so it would follow a new leader up to loop_wait later, and commits would wait for it. A PATCH
    that changes nothing wakes it (`do_PATCH_config`, patroni/api.py): there is no such key to remove. So it is done
    without the lock, too: clients may be waiting for it.
    """
    change_by_rest(context, host, "PATCH", "/config", {"kbpg_wakes_patroni": None}, 5.0, anyway=True)


# --- Patroni's dynamic configuration is changed only where Raft has a quorum ---
# A change that Raft does not confirm in time stays in the log of Raft's leader, and is made when the quorum is back
# (`KVStoreTTL.retry`, patroni/dcs/raft.py): minutes after a command may have said that it failed.


SETTLING = 40.0
"""Seconds to wait for an outcome that is not known. A leader of Raft that has lost the others steps down after 30 s
(leaderFallbackTimeout, pysyncobj/config.py), and an election takes under 2 s."""
ELECTION = 6.0
"""Seconds without a quorum before it counts as lost: an election takes under 2 s."""
ANSWER = 20.0
"""Seconds for Patroni's answer besides `retry_timeout`, for which it asks Raft."""


def configure(
    site: Site, host: str, body: Mapping[str, Any], *, insist: bool = True, patience: float | None = None
) -> None:
    """Ask Patroni on `host`, or on another where that one sees no quorum, for a PATCH of the configuration.

    Where the outcome is not known it is asked for again, unless told not to `insist`: a change that is there already
    is confirmed too. Raises `NotConverged` where there is no quorum for `patience` seconds (`ELECTION`), and nothing
    was asked; `PatroniRefused`; and, after `SETTLING` seconds, the `HostError` that says that it may still be made.
    """
    seen = require_quorum(site, patience)
    unknown: HostError | None = None
    ends = time.monotonic() + SETTLING
    while True:
        names = seen.with_quorum if seen.answering else [host]
        if names:
            try:
                _patch(site, host if host in names else names[0], body)
            except (PatroniRefused, LockLost):
                raise
            except HostError as error:
                if unknown is None and not isinstance(error, (OutcomeUnknown, ConnectionLost)):
                    raise
                unknown = unknown or error
            else:
                return
        if unknown and (not insist or time.monotonic() >= ends):
            unknown.detail = (*unknown.detail, "Raft makes the change once it has a quorum again")
            unknown.hint = unknown.hint or "kbpg raft status"
            raise unknown
        time.sleep(INTERVAL)
        seen = look(site)


def _patch(site: Site, host: str, body: Mapping[str, Any]) -> None:
    seconds = site.context.inventory.timers.retry_timeout + ANSWER
    try:
        change_by_rest(site.context, site.hosts[host], "PATCH", "/config", dict(body), seconds)
    except HostError as error:
        error.hint = error.hint or "kbpg raft status"
        raise


def require_quorum(site: Site, patience: float | None = None) -> Consensus:
    """Look, and return what the members of Raft say.

    Raises `NotConverged` where those that answer see no quorum for `patience` seconds (`ELECTION`). Where none
    answers, Patroni has to tell.
    """
    for _ in poll(ELECTION if patience is None else patience, INTERVAL):
        seen = look(site)
        if seen.with_quorum or not seen.answering:
            return seen
    raise NotConverged("nothing was changed: Raft has no quorum", detail=seen.apart, hint="kbpg raft status")
