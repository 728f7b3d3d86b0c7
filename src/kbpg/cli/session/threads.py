"""Load code while the hosts are being connected, and release waiting threads on Ctrl-C."""

import contextlib
import importlib
import signal
from collections.abc import Sequence

from kbpg.common.parallel import Task, run_in_background, signal_handler
from kbpg.engine.context import Context
from kbpg.engine.preparation import Preparation
lazy from kbpg.engine.transport.ssh import SshHost


def start_preload_thread(preparation: Preparation, context: Context) -> Task[None]:
    """Start a thread that imports psycopg and then preloads what the command needs.

    No other thread may import psycopg until it finishes: Python fails if one thread imports a package while another
    starts with a module that this package imports. The connecting threads import other packages.
    """
    importlib.import_module("kbpg.engine.transport.ssh")  # needed before any connection can start

    def preload() -> None:
        with contextlib.suppress(Exception):  # raised again where it is needed
            importlib.import_module("psycopg")
            preparation.preload(context)

    return run_in_background(preload)


def close_on_interrupt(hosts: Sequence[SshHost]) -> contextlib.AbstractContextManager[None]:
    """Close the connections on Ctrl-C, so that threads waiting for a host finish and kbpg can exit."""

    def close_connections() -> None:
        for host in hosts:
            host.close()

    def handle_sigint(signum: int, frame: object) -> None:
        # In a thread: the interrupted one may hold a lock that closing needs
        run_in_background(close_connections, unattended=True)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        raise KeyboardInterrupt

    return signal_handler(signal.SIGINT, handle_sigint)
