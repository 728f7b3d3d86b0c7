"""Connect to all hosts of an inventory in parallel."""

import dataclasses
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING

from kbpg.common.errors import CommandTimeout, HostError, KbpgError, LoginTimeout
from kbpg.common.parallel import run_in_background
from kbpg.common.prompts import YesNoPrompt
from kbpg.engine.transport.options import FULL_DEADLINE, ConnectDeadline, ConnectOptions
from kbpg.engine.transport.prompt_relay import PromptRelay
from kbpg.engine.transport.settings import Recorder
from kbpg.engine.transport.trust import Trust
from kbpg.inventory.hosts import Ssh
from kbpg.inventory.model import Inventory
lazy from kbpg.engine.transport.ssh import connect

if TYPE_CHECKING:
    from kbpg.engine.transport.ssh import SshHost

SLOW_LOGIN_SECONDS = 2.0


@dataclasses.dataclass(frozen=True)
class Logins:
    connected: dict[str, SshHost]
    failed: dict[str, HostError]
    pending: list[str]


def _ssh_settings_for_host(inventory: Inventory, name: str, connect_timeout: float | None) -> Ssh:
    """Return the inventory's SSH settings for a host. Unset values are left to `~/.ssh/config`."""
    host = inventory.host(name)
    ssh = inventory.ssh_settings_for(host)
    if connect_timeout is None or inventory.has_explicit_connect_timeout(host):
        return ssh
    return dataclasses.replace(ssh, connect_timeout=connect_timeout)


def _log_in_or_retry(log_in: Callable[[Ssh], SshHost], settings: Ssh, slow_login_timeout: float) -> SshHost:
    started = time.monotonic()
    try:
        return log_in(settings)
    except LoginTimeout, CommandTimeout:  # the latter while testing sudo
        if slow_login_timeout <= settings.connect_timeout:
            raise
    host = log_in(dataclasses.replace(settings, connect_timeout=slow_login_timeout))
    host.late_login_seconds = time.monotonic() - started
    return host


def connect_all(
    inventory: Inventory,
    options: ConnectOptions,
    journal: Recorder,
    ask: YesNoPrompt | None,
    stack: ExitStack,
    only: Collection[str] = (),
    connected: Callable[[SshHost], object] = lambda host: None,
    deadline: ConnectDeadline = FULL_DEADLINE,
    while_waiting: Callable[[Logins], object] = lambda logins: None,
) -> tuple[dict[str, SshHost], dict[str, HostError]]:
    """Connect to all hosts (or `only` these) in parallel. Return the connected hosts, and the errors of the others.

    Prompts run in the caller's thread, where Ctrl-C does not wait for any host. `connected` is called with each
    connected host in the thread that connected it, and its exceptions are raised here. `while_waiting` is called
    once, in the caller's thread, if a login takes longer than `SLOW_LOGIN_SECONDS`.
    """
    trust = Trust.from_inventory(inventory)

    def try_connect(name: str, address: str, ask: YesNoPrompt | None) -> SshHost | HostError:
        log_in = partial(
            connect,
            name,
            address,
            journal=journal,
            ask=ask,
            accept_new=options.accept_new_host_keys,
            passwords=options.passwords,
        )
        settings = _ssh_settings_for_host(inventory, name, deadline.seconds)
        try:
            host = _log_in_or_retry(log_in, settings, deadline.slow_login)
        except HostError as error:
            return error
        host.trust = trust
        try:
            connected(host)
        except BaseException:
            host.close()
            raise
        return host

    relay = PromptRelay()
    relayed_ask = relay.wrap_prompt(ask) if ask else None
    logins: dict[str, Future[SshHost | HostError]] = {}
    try:
        for host in inventory.hosts:
            if not only or host.name in only:
                logins[host.name] = run_in_background(try_connect, host.name, str(host.address), relayed_ask)
        if not relay.prompt_until_done(logins.values(), SLOW_LOGIN_SECONDS):
            while_waiting(_sort_logins(logins))
            relay.prompt_until_done(logins.values())
        finished = _sort_logins(logins)
    except BaseException:
        relay.cancel_all()
        for login in logins.values():
            login.add_done_callback(_close_if_connected)
        raise
    for each in finished.connected.values():
        stack.callback(each.close)
    return finished.connected, finished.failed


def _sort_logins(logins: Mapping[str, Future[SshHost | HostError]]) -> Logins:
    found = Logins({}, {}, [])
    for name, login in logins.items():
        if not login.done():
            found.pending.append(name)
        elif isinstance(result := login.result(), HostError):
            found.failed[name] = result
        else:
            found.connected[name] = result
    return found


def _close_if_connected(login: Future[SshHost | HostError]) -> None:
    if not login.exception() and not isinstance(host := login.result(), HostError):
        host.close()


def raise_if_unreachable(
    unreachable: Mapping[str, HostError],
    limit: frozenset[str],
    more_details: Callable[[], Sequence[str]] = tuple,
) -> None:
    """Raise a single error for all required hosts that are unreachable.

    In that case `more_details` is called for further problems, which are added as detail lines.
    """
    needed = [error for name, error in unreachable.items() if not limit or name in limit]
    if not needed:
        return
    more = tuple(more_details())
    if len(needed) == 1:
        needed[0].detail += more
        raise needed[0]
    detail = [line for error in needed for line in (str(error), *(f"  {line}" for line in error.detail))]
    hints = list(dict.fromkeys(error.hint for error in needed if error.hint))
    raise KbpgError(
        f"could not connect to {len(needed)} hosts", detail=[*detail, *more], hint="; ".join(hints) or None
    )
