"""Stop psql on its host when kbpg is interrupted or loses its reader, and report what became of the statement."""

import os
import signal
import sys
import termios
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import typer

from kbpg.cli.console import print_stderr
from kbpg.common.errors import Exit, HostError
from kbpg.engine.context import Context
from kbpg.engine.options import Options
from kbpg.engine.transport.host import Writer
from kbpg.operations.psql_stop import StopOutcome, new_application_name, stop_psql

_READ_SIZE = 1 << 15
_END_OF_INPUT_DELAY = 0.1
"""Seconds. Ctrl-C also kills the program that writes the input, and psql would run a statement that is cut short."""
_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_REPORTS = {
    StopOutcome.EXITED: "psql was not running, so nothing was cancelled",
    StopOutcome.IDLE: "psql was stopped between statements; its last one may have completed without showing a result",
    StopOutcome.ABORTED: "psql was stopped, and its current transaction was cancelled; earlier commits are kept",
    StopOutcome.COMMITTED: "psql was stopped, but its current transaction had already committed",
    StopOutcome.IN_PROGRESS: "psql was stopped, but its statement may still be running; see kbpg top",
    StopOutcome.UNKNOWN: "psql was stopped, but the outcome of its last statement is unknown; see kbpg top",
}


class PsqlInterrupt:
    """For one psql, which must be started with the application name `application`."""

    def __init__(self, options: Options, context: Context, host: Writer) -> None:
        self.application = new_application_name()
        self._options = options
        self._context = context
        self._host = host
        self._signal: int = signal.SIGINT
        self._is_stopping = threading.Event()
        self._has_stopped = threading.Event()

    def read_input(self) -> Iterator[bytes]:
        """Yield kbpg's standard input. After an interrupt, psql gets neither more of it nor its end."""
        while (data := os.read(sys.stdin.fileno(), _READ_SIZE)) and not self._is_stopping.is_set():
            yield data
        if self._is_stopping.wait(_END_OF_INPUT_DELAY):
            self._has_stopped.wait()

    @contextmanager
    def stopping_psql(self) -> Iterator[None]:
        """Raises `typer.Exit` after a signal. A closed pipe is an error only if it cost a running statement."""
        with ExitStack() as stack:
            for number in _SIGNALS:
                if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
                    stack.callback(signal.signal, number, signal.signal(number, self._handle_signal))
            try:
                yield
            except KeyboardInterrupt, termios.error:  # a terminal that has hung up cannot be restored
                outcome = self._stop(has_started=False)
                self._options.run.ending = "interrupted"
                print_stderr(f"interrupted: {_REPORTS[outcome]}")
                raise typer.Exit(128 + self._signal) from None
            except BrokenPipeError:
                outcome = self._stop(has_started=True)
                if outcome is not StopOutcome.EXITED:
                    print_stderr(f"output closed: {_REPORTS[outcome]}")
                if outcome in (StopOutcome.ABORTED, StopOutcome.IN_PROGRESS):
                    raise typer.Exit(int(Exit.FAILED)) from None
                raise

    def _handle_signal(self, number: int, frame: object) -> None:
        """A second Ctrl-C must not leave the statement running."""
        if not self._is_stopping.is_set():
            self._is_stopping.set()
            self._signal = number
            raise KeyboardInterrupt

    def _stop(self, *, has_started: bool) -> StopOutcome:
        self._is_stopping.set()
        try:
            return stop_psql(self._context, self._host, self.application, has_started=has_started)
        except HostError as error:
            raise HostError(
                self._host.name,
                "could not stop psql, so its statements may still run",
                detail=[error.reason],
                hint="kbpg top",
            ) from error
        finally:
            self._has_stopped.set()
