"""Host connections that are reopened after they are lost."""

import threading
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack

from kbpg.common.errors import HostError, Unreachable
from kbpg.common.parallel import run_in_background
from kbpg.common.wait import Poll
from kbpg.engine.transport.connect import connect_all
from kbpg.engine.transport.host import Writer
from kbpg.engine.transport.options import FULL_DEADLINE, ConnectDeadline, ConnectOptions
from kbpg.engine.transport.settings import Recorder
from kbpg.inventory.model import Inventory
lazy from kbpg.engine.transport.ssh import SshHost

RECONNECT_INTERVAL = 0.5
"""Seconds between connection attempts while waiting for a host."""


def connect_one(
    inventory: Inventory,
    options: ConnectOptions,
    journal: Recorder,
    name: str,
    deadline: ConnectDeadline = FULL_DEADLINE,
) -> SshHost:
    """Connect to one host, without prompting for its host key. The caller closes it. Raises `HostError`."""
    with ExitStack() as stack:
        hosts, errors = connect_all(inventory, options, journal, None, stack, (name,), deadline=deadline)
        if name in errors:
            raise errors[name]
        stack.pop_all()
        return hosts[name]


class ReconnectingHosts(AbstractContextManager["ReconnectingHosts"]):
    """A connection to every host. As a context manager, it closes the connections that it opened itself.

    `connect` connects to a host by name, or raises `HostError`. `lost` has the errors of the hosts that are not
    connected now. Only one thread at a time connects to a given host.
    """

    def __init__(
        self,
        connect: Callable[[str], SshHost],
        hosts: Mapping[str, Writer],
        lost: Mapping[str, HostError] | None = None,
    ) -> None:
        self._connect = connect
        self._hosts = dict(hosts)
        self._lost = dict(lost or {})
        self._trust = next((host.trust for host in hosts.values()), None)
        self._locks: dict[str, threading.Lock] = {}
        self._stack = ExitStack()
        self._closing = threading.Lock()
        self._closed = False

    def __exit__(self, *exc: object) -> None:
        with self._closing:
            self._closed = True
            self._stack.close()

    @property
    def connected_hosts(self) -> dict[str, Writer]:
        """Return the hosts that are connected, as far as is known."""
        return dict(self._hosts)

    def call_on_host[Result](self, name: str, question: Callable[[Writer], Result]) -> Result:
        """Return the result of `question` for the host. A `HostError` is raised, and the next call reconnects."""
        with self._mutex_for_host(name):
            host = self._hosts.get(name) or self._reconnect(name)
        try:
            return question(host)
        except HostError:
            self.discard_connection(name)
            raise

    def call_with_retries[Result](
        self, name: str, seconds: float, question: Callable[[Writer], Result]
    ) -> Result:
        """Retry `question` for up to `seconds` until the host responds. Raises the last `HostError`."""
        return Poll(seconds, RECONNECT_INTERVAL).retry(lambda: self.call_on_host(name, question), HostError)

    def discard_connection(self, name: str) -> None:
        """Make the next call for this host reconnect."""
        self._hosts.pop(name, None)

    def connected_and_lost_hosts(self) -> tuple[dict[str, Writer], dict[str, HostError]]:
        """Return the connected hosts and the errors of the others, which are reconnected in the background."""
        for name, host in self.connected_hosts.items():
            if error := host.connection_error():
                self._lost[name] = error
                self.discard_connection(name)
        hosts = self.connected_hosts
        lost = {name: error for name, error in dict(self._lost).items() if name not in hosts}
        for name in lost:
            if self._mutex_for_host(name).acquire(blocking=False):
                run_in_background(self._reconnect_and_release_mutex, name, unattended=True)
        return hosts, lost

    def _mutex_for_host(self, name: str) -> threading.Lock:
        return self._locks.setdefault(name, threading.Lock())

    def _reconnect_and_release_mutex(self, name: str) -> None:
        """Connect to a host whose mutex the caller has acquired, then release the mutex."""
        try:
            self._reconnect(name)
        except HostError as error:
            self._lost[name] = error
        finally:
            self._mutex_for_host(name).release()

    def _reconnect(self, name: str) -> Writer:
        host = self._connect(name)
        if self._trust and host.trust:
            host.trust.renewed_client = self._trust.renewed_client
        with self._closing:
            if self._closed:
                host.close()
                raise Unreachable(name, "not connected")
            self._stack.callback(host.close)
        self._hosts[name] = host
        return host
