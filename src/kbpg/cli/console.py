"""Terminal output: styled lines, a spinner, JSON. The only module that uses rich.

All output is masked here, because a quoted log or server message may contain a password. Text that must be printed
verbatim, such as a password that the user asked for, bypasses the mask (`print_unmasked`).
Data goes to standard output, progress and logs to standard error. Colour never carries information on its own. It is
off if the stream is not a terminal, with --no-color, and if $NO_COLOR is set (https://no-color.org).
"""

import io
import json
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path
from typing import Any, TextIO
lazy import getpass

import typer
lazy from rich.console import Console as RichConsole
lazy from rich.live import Live
lazy from rich.spinner import Spinner
lazy from rich.text import Text

from kbpg.common.errors import CredentialsError, Exit, InventoryError, KbpgError, Refused, describe_os_error
from kbpg.common.local import create_state_directory
from kbpg.common.prompts import Prompter, running_spinners
from kbpg.common.secret import Mask, Secret, mask_json_strings
from kbpg.common.text import escape_controls
from kbpg.engine.options import Options

# --- Error reporting and exit codes ---


EXIT_INTERRUPTED = 130
"""128 + SIGINT, as shells report it."""


def print_stderr(*lines: str) -> None:
    """Print lines on standard error, ignoring a closed stream."""
    try:
        print(*map(escape_controls, lines), sep="\n", file=sys.stderr, flush=True)
    except OSError:
        sys.stderr = Path(os.devnull).open("w")  # noqa: SIM115 (the interpreter flushes it at exit)


def report_error(error: KbpgError, options: Options) -> int:
    lines = error.lines()
    if not isinstance(error, InventoryError | CredentialsError):
        # Errors in files already begin with the file name and line
        lines[0] = f"error: {lines[0]}"
    options.run.ending = options.mask_secrets(error.message.partition("\n")[0])
    print_stderr(*(options.mask_secrets(line) for line in lines))
    return int(error.exit_code)


def report_usage_error(error: Exception) -> int:
    if type(error).__name__ == "NoArgsIsHelpError":
        print_stderr(str(getattr(error, "message", "")))
        return int(Exit.INPUT)
    text = str(getattr(error, "format_message", error.__str__)())
    message = (text[:1].lower() + text[1:]).rstrip(".").replace("\n", " ")
    message, _, guess = message.partition(". Did you mean ")
    if message.startswith("no such command") and ("@" in message or "=" in message):
        message = "expected a command before the connection string"  # which may contain a password
    path = getattr(getattr(error, "ctx", None), "command_path", "kbpg")
    print_stderr(f"error: {message}", f"hint: did you mean {guess}" if guess else f"hint: {path} --help")
    return int(Exit.INPUT)


def report_interrupt(options: Options) -> int:
    if not options.run.ending:  # otherwise the command has reported it
        options.run.ending = "interrupted"
        print_stderr("interrupted; completed changes are kept, run the same command again to continue")
    return EXIT_INTERRUPTED


def report_abort(options: Options) -> int:
    options.run.ending = "aborted"
    print_stderr("aborted")
    return int(Exit.FAILED)


def record_exit_code(code: int, options: Options) -> None:
    """Write the exit code to the journals. A failure to do so does not change the exit code."""
    for journal in options.run.journals:
        try:
            journal.record_exit(code, options.run.ending)
        except KbpgError as problem:
            print_stderr(f"error: {problem}")


def report_crash(error: BaseException, options: Options) -> int:
    options.run.ending = _print_and_save_crash(error, options)
    return int(Exit.FAILED)


def report_thread_error(options: Options, failure: threading.ExceptHookArgs) -> None:
    """For `threading.excepthook`. The command continues, and its exit code does not change."""
    error = failure.exc_value
    if isinstance(error, KbpgError):
        print_stderr(options.mask_secrets(f"warning: {error.message}"))
    elif isinstance(error, Exception):
        _print_and_save_crash(error, options, file_suffix=f"-{threading.get_native_id()}")


def _print_and_save_crash(error: BaseException, options: Options, file_suffix: str = "") -> str:
    """Save the traceback to a file, and return the summary that was printed.

    The traceback contains no variable values, and known secrets are masked.
    """
    text = options.mask_secrets("".join(traceback.format_exception(error)))
    directory = options.run.crash_directory or options.state_directory
    path = directory / f"crash-{time.strftime('%Y%m%d-%H%M%S')}{file_suffix}.log"
    last = options.mask_secrets(str(error)).partition("\n")[0]
    lines = [f"internal error: {type(error).__name__}: {last}"]
    try:
        create_state_directory(directory)
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            file.write(text)
    except OSError as problem:
        lines.append(f"hint: could not save the traceback to {path}: {(problem.strerror or '').lower()}")
    else:
        lines.append(f"hint: please report this bug and attach {path}")
    print_stderr(*lines)
    return lines[0]


# --- Verbatim output, for passwords and paths ---


def print_unmasked(text: str) -> None:
    """Print a line verbatim. Raises `KbpgError`, without quoting the text, if the stream cannot encode it."""
    encoding = sys.stdout.encoding or "utf-8"
    try:
        text.encode(encoding)
    except UnicodeEncodeError:
        # Not chained: the original exception contains the text
        raise KbpgError(
            f"the output contains a character that cannot be encoded as {encoding}",
            hint="run it again with PYTHONIOENCODING=utf-8",
        ) from None
    typer.echo(text)


# --- Console ---


class Style(StrEnum):
    """Line styles; the values are rich's style names."""

    PLAIN = ""
    TITLE = "bold"
    QUIET = "dim"
    GOOD = "green"
    WARNING = "yellow"
    BAD = "bold red"
    ADDED = "green "
    REMOVED = "red"
    HINT = "cyan"


@dataclass(frozen=True)
class Line:
    text: str = ""
    style: Style = Style.PLAIN


def to_plain_text(lines: Iterable[Line]) -> str:
    return "".join(f"{line.text.rstrip()}\n" for line in lines)


class Console(AbstractContextManager["Console"]):
    """Prints a command's output. Use it as a context manager, which stops the spinner on exit.

    `mask` hides secrets in all output. `color` allows colour on streams that are terminals.
    """

    def __init__(
        self,
        *,
        mask: Mask,
        color: bool = True,
        as_json: bool = False,
        out: TextIO | None = None,
        err: TextIO | None = None,
    ) -> None:
        self._mask = mask
        self._as_json = as_json
        self._out, self._err = out or sys.stdout, err or sys.stderr
        dumb = os.environ.get("TERM") == "dumb"
        self._color = color and not dumb and not os.environ.get("NO_COLOR")
        self._terminal = self._err.isatty() and not dumb
        self._rich: dict[int, RichConsole] = {}
        self._live: Live | None = None
        self._doing = ""
        self._since = 0.0
        # Each host is handled in its own thread, and all of them print
        self._lock = threading.RLock()

    @classmethod
    def from_options(cls, options: Options) -> Console:
        return cls(mask=options.mask_secrets, color=options.color, as_json=options.json)

    def __exit__(self, *exc: object) -> None:
        self.stop_spinner()

    def log(self, lines: Iterable[Line]) -> None:
        """Print progress, logs and errors on standard error."""
        self._write_lines(self._err, lines)

    def log_line(self, text: str, style: Style = Style.PLAIN) -> None:
        self.log([Line(text, style)])

    def report(self, document: Any, lines: Iterable[Line]) -> None:
        """Print the command's result: `document` with `--json`, otherwise `lines`."""
        if self._as_json:
            self.print_json(document)
        else:
            self.print_result(lines)

    def print_result(self, lines: Iterable[Line]) -> None:
        """Print the command's result on standard output."""
        self.stop_spinner()
        self._write_lines(self._out, lines)

    def print_json(self, document: Any) -> None:
        """Print a JSON document, which must be the only thing on standard output."""
        self.stop_spinner()
        print(
            json.dumps(mask_json_strings(document, self._mask), indent=2, ensure_ascii=False), file=self._out
        )

    def confirm(self, question: str) -> bool:
        """Ask a yes/no question on the terminal; any answer other than yes means no."""
        self.stop_spinner()
        self._err.write(f"{escape_controls(self._mask(question))} [y/N] ")
        self._err.flush()
        return sys.stdin.readline().strip().lower() in ("y", "yes")

    def prompt(self, question: str) -> str | None:
        """Prompt for a line of text; return None at end of input (Ctrl-D)."""
        self.stop_spinner()
        self._err.write(f"{self._mask(question)}: ")
        self._err.flush()
        try:
            line = sys.stdin.readline()
        except UnicodeDecodeError:
            return "\N{REPLACEMENT CHARACTER}"  # the line is lost; the caller's validation rejects this
        if not line:
            self._err.write("\n")
        return line.strip() if line else None

    def prompt_secret(self, question: str) -> Secret | None:
        """Prompt for text without echo; return None if nothing is entered."""
        self.stop_spinner()
        try:
            return Secret(getpass.getpass(f"{self._mask(question)} ")) or None
        except EOFError:
            return None

    @property
    def prompter(self) -> Prompter | None:
        """Return the interactive prompts, or None if standard input is not a terminal."""
        return Prompter(self.confirm, self.prompt_secret) if sys.stdin.isatty() else None

    def show_spinner(self, doing: str) -> None:
        """On a terminal, show a spinner with the current activity and its elapsed time."""
        with self._lock:
            self._doing, self._since = escape_controls(self._mask(doing)), time.monotonic()
            if self._terminal and self._live is None:
                self._live = self._create_spinner()
                self._live.start()
                running_spinners.add(self.stop_spinner)

    def stop_spinner(self) -> None:
        with self._lock:
            live = self._live
            self._live = None
            running_spinners.discard(self.stop_spinner)
        if live:
            live.stop()

    def _write_lines(self, stream: TextIO, lines: Iterable[Line]) -> None:
        lines = [replace(line, text=escape_controls(self._mask(line.text).rstrip())) for line in lines]
        with self._lock:
            spinning = stream is self._err and self._live is not None
            if not spinning and not (self._color and stream.isatty()):
                stream.write(to_plain_text(lines))
                stream.flush()
                return
            styled = (Text(line.text.rstrip(), line.style.strip() if self._color else "") for line in lines)
            if lines:
                # In one call: the spinner is redrawn after every print
                self._rich_console(stream).print(Text("\n").join(styled), soft_wrap=True)

    def _rich_console(self, stream: TextIO) -> RichConsole:
        key = id(stream)
        if key not in self._rich:
            self._rich[key] = RichConsole(
                file=stream, highlight=False, no_color=not self._color, force_terminal=True
            )
        return self._rich[key]

    def _create_spinner(self) -> Live:
        spinner = Spinner("dots")

        def render_spinner() -> Spinner:
            seconds = time.monotonic() - self._since
            spinner.update(text=Text(f"{self._doing}  {seconds:.0f} s", overflow="ellipsis", no_wrap=True))
            return spinner

        return Live(
            get_renderable=render_spinner,
            console=self._rich_console(self._err),
            refresh_per_second=8,
            transient=True,
            redirect_stdout=False,
            redirect_stderr=False,
        )


def require_confirmation(
    options: Options, console: Console, question: str, refusal: str = "nothing was changed"
) -> None:
    """Ask for confirmation unless `--yes` was given. Raises `Refused(refusal)` without it."""
    console.stop_spinner()
    if not options.yes and not (sys.stdin.isatty() and console.confirm(question)):
        raise Refused(refusal, hint="use --yes to proceed without confirmation")


# --- Live screen ---


@contextmanager
def live_screen(*, color: bool) -> Iterator[Callable[[Iterable[Line]], None]]:
    """Redraw the area below the cursor on standard output, which must be a terminal. The last frame stays.

    Output that is wider or taller than the terminal is cropped.
    """
    console = RichConsole(file=sys.stdout, highlight=False, no_color=not color)
    with Live(console=console, auto_refresh=False, vertical_overflow="crop") as live:

        def draw(lines: Iterable[Line]) -> None:
            styled = (Text(escape_controls(line.text), line.style.strip() if color else "") for line in lines)
            text = Text("\n", no_wrap=True, overflow="ellipsis").join(styled)
            live.update(text, refresh=True)

        yield draw


# --- Standard streams, which may be closed or have a limited encoding ---


class _StdoutWrapper(io.TextIOWrapper):
    """Standard output with errors that name it: a bare `OSError` could come from any file."""

    def write(self, text: str) -> int:
        try:
            return super().write(text)
        except OSError as problem:
            raise _handle_stdout_error(problem) from problem

    def flush(self) -> None:
        try:
            super().flush()
        except OSError as problem:
            raise _handle_stdout_error(problem) from problem


def _handle_stdout_error(problem: OSError) -> Exception:
    """Redirect standard output to /dev/null, so that the error is reported once, and return what to raise."""
    # The interpreter's flush at exit must not fail either
    sys.stdout = sys.__stdout__ = Path(os.devnull).open("w", encoding="utf-8")  # type: ignore[misc]  # noqa: SIM115
    if isinstance(problem, BrokenPipeError):
        # The reader has exited, which is not an error
        return problem
    return KbpgError(f"could not write to standard output: {describe_os_error(problem)}")


def set_up_standard_streams() -> None:
    """Replace closed standard streams with /dev/null, and substitute characters that a stream cannot encode.

    Text in which nothing may be substituted, such as a password, is printed by `print_unmasked`.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, Path(os.devnull).open(mode, encoding="utf-8"))  # noqa: SIM115
    out, err = sys.stdout, sys.stderr
    if isinstance(err, io.TextIOWrapper):
        err.reconfigure(errors="replace")
    if isinstance(out, io.TextIOWrapper):
        sys.stdout = _StdoutWrapper(
            out.detach(), encoding=out.encoding, errors="replace", line_buffering=out.line_buffering
        )
        # The interpreter restores this stream at exit
        sys.__stdout__ = sys.stdout  # type: ignore[misc]


@contextmanager
def until_pipe_closes() -> Iterator[None]:
    """Treat a reader that closed the pipe, as `head` does, as a normal exit."""
    try:
        yield
    except BrokenPipeError:
        # The interpreter's flush at exit must not fail
        sys.stdout = Path(os.devnull).open("w")  # noqa: SIM115


def flush_stdout() -> int:
    """Flush standard output. Return 1 if that fails, otherwise 0."""
    try:
        sys.stdout.flush()
    except BrokenPipeError:
        return 0
    except KbpgError as error:
        print_stderr(f"error: {error}")
        return 1
    return 0


# --- Column layout and wrapping ---


WIDTH = 100
"""Maximum line width, in columns."""
COLUMN_GAP = "  "

Row = tuple[Style, tuple[str, ...]]


def align_columns(rows: Sequence[Row], most: float = WIDTH) -> list[Line]:
    """Return rows as aligned lines, truncating the widest column until they fit in `most` characters."""
    widths = [max(map(len, column)) for column in zip(*(cells for _, cells in rows), strict=True)]
    while sum(widths) + len(COLUMN_GAP) * (len(widths) - 1) > most:
        widths[widths.index(max(widths))] -= 1
    return [
        Line(
            COLUMN_GAP.join(
                truncate(cell, width).ljust(width) for cell, width in zip(cells, widths, strict=True)
            ).rstrip(),
            style,
        )
        for style, cells in rows
    ]


def with_leading_blank_line(shown: list[Line]) -> list[Line]:
    return [Line(), *shown] if shown else []


def join_and_wrap(parts: Sequence[str]) -> list[str]:
    found = [parts[0]]
    for part in parts[1:]:
        if len(found[-1]) + len(part) + 2 <= WIDTH:
            found[-1] += f", {part}"
        else:
            found.append(part)
    return [truncate(text) for text in found]


def truncate(text: str, width: int = WIDTH) -> str:
    return text if len(text) <= width else f"{text[: width - 1]}…"
