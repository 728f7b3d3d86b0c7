"""What the user sees: styled lines, a spinner on a terminal, JSON. The only module that knows rich.

All of it is masked here, since a log or a server that is quoted may say a password; what is to be shown exactly, such
as a password that was asked for, goes past it (`echo_exactly`).
Data goes to standard output, progress and logs to standard error. Nothing is said by colour alone; there is
none where a stream is no terminal, with --no-color, or where $NO_COLOR is set (https://no-color.org).
"""

from __future__ import annotations

import io
import json
import os
import sys
import threading
import time
import traceback
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, TextIO

import typer

from kbpg.engine.options import Options
from kbpg.errors import CredentialsError, Exit, InventoryError, KbpgError, Refused
from kbpg.prompts import Asking
from kbpg.secret import Mask, Secret, masked

if TYPE_CHECKING:
    from rich.console import Console as RichConsole
    from rich.live import Live


# --- How a command ends when it does not end well: what is said, and the exit code ---


INTERRUPTED = 130
"""128 + SIGINT, as shells report it."""


def say(*lines: str) -> None:
    """Print lines on standard error; a closed one is nobody's problem any more."""
    try:
        print(*lines, sep="\n", file=sys.stderr, flush=True)
    except OSError:
        sys.stderr = Path(os.devnull).open("w")  # noqa: SIM115 (the interpreter flushes it when it ends)


def failed(error: KbpgError, options: Options) -> int:
    """Say what went wrong and return the exit code."""
    lines = error.lines()
    if not isinstance(error, InventoryError | CredentialsError):
        # Problems of files already begin with file and line
        lines[0] = f"error: {lines[0]}"
    options.ending = options.mask(error.message.partition("\n")[0])
    say(*(options.mask(line) for line in lines))
    return int(error.exit_code)


def misused(error: Exception) -> int:
    """Say what is wrong with the command line and return the exit code; `error` is typer's."""
    if type(error).__name__ == "NoArgsIsHelpError":
        say(str(getattr(error, "message", "")))
        return int(Exit.INPUT)
    text = str(getattr(error, "format_message", error.__str__)())
    message = (text[:1].lower() + text[1:]).rstrip(".").replace("\n", " ")
    message, _, guess = message.partition(". Did you mean ")
    path = getattr(getattr(error, "ctx", None), "command_path", "kbpg")
    say(f"error: {message}", f"hint: did you mean {guess}" if guess else f"hint: {path} --help")
    return int(Exit.INPUT)


def interrupted(options: Options) -> int:
    """Say that nothing is lost and return the exit code."""
    options.ending = "interrupted"
    say("interrupted; what was done stays done, run the same command again to continue")
    return INTERRUPTED


def aborted(options: Options) -> int:
    """Say that a question was not answered and return the exit code."""
    options.ending = "aborted"
    say("aborted")
    return int(Exit.FAILED)


def noted(code: int, options: Options) -> None:
    """Write the exit code into the journals; one that cannot be written changes nothing of how the command ends."""
    for journal in options.journals:
        try:
            journal.end(code, options.ending)
        except KbpgError as problem:
            say(f"error: {problem}")


def crashed(error: BaseException, options: Options) -> int:
    """Say that this is kbpg's own fault, keep the traceback in a file, return the exit code.

    The traceback has no values of variables, and known secrets are masked in it.
    """
    text = options.mask("".join(traceback.format_exception(error)))
    path = options.state / f"crash-{time.strftime('%Y%m%d-%H%M%S')}.log"
    last = options.mask(str(error)).partition("\n")[0]
    lines = [f"internal error: {type(error).__name__}: {last}"]
    options.ending = lines[0]
    try:
        path.parent.mkdir(mode=0o700, exist_ok=True)
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            file.write(text)
    except OSError as problem:
        lines.append(f"hint: its traceback could not be kept: {path}: {(problem.strerror or '').lower()}")
    else:
        lines.append(f"hint: please report it with {path}")
    say(*lines)
    return int(Exit.FAILED)


# --- Printing what must not lose a character: passwords and paths ---


def echo_exactly(text: str) -> None:
    """Print a line. Raises `KbpgError`, which does not repeat it, where the stream cannot write all of it."""
    encoding = sys.stdout.encoding or "utf-8"
    try:
        text.encode(encoding)
    except UnicodeEncodeError:
        # Without the cause: it holds the text
        raise KbpgError(
            f"it has a character that {encoding} cannot write",
            hint="run it again with PYTHONIOENCODING=utf-8",
        ) from None
    typer.echo(text)


# --- Lines, and the console that they go to ---


class Style(StrEnum):
    """What a line is; the values are rich's styles."""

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
    """One line of text and what it is."""

    text: str = ""
    style: Style = Style.PLAIN


def plain(lines: Iterable[Line]) -> str:
    """Return lines as text without colour, each with its line end."""
    return "".join(f"{line.text.rstrip()}\n" for line in lines)


class Console:
    """Where lines go. Use it as a context manager: the spinner ends with it.

    `mask` hides secrets in all that is printed. `color` allows colour, where the streams are terminals; `terminal`
    (default: whether standard error is one) decides about the spinner.
    """

    def __init__(
        self,
        *,
        mask: Mask,
        color: bool = True,
        out: TextIO | None = None,
        err: TextIO | None = None,
        terminal: bool | None = None,
    ) -> None:
        self._mask = mask
        self._out, self._err = out or sys.stdout, err or sys.stderr
        dumb = os.environ.get("TERM") == "dumb"
        self._color = color and not dumb and not os.environ.get("NO_COLOR")
        self._terminal = (self._err.isatty() if terminal is None else terminal) and not dumb
        self._rich: dict[int, RichConsole] = {}
        self._live: Live | None = None
        self._doing = ""
        self._since = 0.0
        # Hosts are worked on in threads, and all of them have something to say
        self._lock = threading.RLock()

    @classmethod
    def of(cls, options: Options) -> Console:
        """Return the console of a command: with the colour that its options allow, and without their secrets."""
        return cls(mask=options.masked, color=options.color)

    def __enter__(self) -> Console:
        return self

    def __exit__(self, *exc: object) -> None:
        self.rest()

    def say(self, lines: Iterable[Line]) -> None:
        """Print progress, logs and errors."""
        self._print(self._err, lines)

    def result(self, lines: Iterable[Line]) -> None:
        """Print what the command was asked for."""
        self.rest()
        self._print(self._out, lines)

    def data(self, document: Any) -> None:
        """Print a JSON document, the whole of standard output."""
        self.rest()
        print(json.dumps(masked(document, self._mask), indent=2, ensure_ascii=False), file=self._out)

    def ask(self, question: str) -> bool:
        """Put a yes/no question to whoever sits at the terminal; everything but yes is no."""
        self.rest()
        self._err.write(f"{self._mask(question)} [y/N] ")
        self._err.flush()
        return sys.stdin.readline().strip().lower() in ("y", "yes")

    def text(self, question: str) -> str | None:
        """Ask whoever sits at the terminal for a line; None where none comes, as after Ctrl-D."""
        self.rest()
        self._err.write(f"{self._mask(question)}: ")
        self._err.flush()
        try:
            line = sys.stdin.readline()
        except UnicodeDecodeError:
            return "\N{REPLACEMENT CHARACTER}"  # the line is lost; whoever judges the answer refuses this one
        if not line:
            self._err.write("\n")
        return line.strip() if line else None

    def secret(self, question: str) -> Secret | None:
        """Ask for a text that is not shown as it is typed; None where none is."""
        import getpass  # seldom needed

        self.rest()
        try:
            return Secret(getpass.getpass(f"{self._mask(question)} ")) or None
        except EOFError:
            return None

    @property
    def asking(self) -> Asking | None:
        """Return who sits at the terminal, None where standard input is none."""
        return Asking(self.ask, self.secret) if sys.stdin.isatty() else None

    def busy(self, doing: str) -> None:
        """Show on a terminal what is going on, and for how long already."""
        with self._lock:
            self._doing, self._since = self._mask(doing), time.monotonic()
            if self._terminal and self._live is None:
                self._live = self._spinner()
                self._live.start()

    def rest(self) -> None:
        """Remove what `busy` shows."""
        with self._lock:
            live, self._live = self._live, None
        if live:
            live.stop()

    # --- inside --------------------------------------------------------------------------------------

    def _print(self, stream: TextIO, lines: Iterable[Line]) -> None:
        lines = [replace(line, text=self._mask(line.text)) for line in lines]
        with self._lock:
            spinning = stream is self._err and self._live is not None
            if not spinning and not (self._color and stream.isatty()):
                stream.write(plain(lines))
                stream.flush()
                return
            from rich.text import Text

            styled = (Text(line.text.rstrip(), line.style.strip() if self._color else "") for line in lines)
            if lines:
                # At once: the spinner is drawn again after every print
                self._console(stream).print(Text("\n").join(styled), soft_wrap=True)

    def _console(self, stream: TextIO) -> RichConsole:
        from rich.console import Console as RichConsole

        key = id(stream)
        if key not in self._rich:
            self._rich[key] = RichConsole(
                file=stream, highlight=False, no_color=not self._color, force_terminal=True
            )
        return self._rich[key]

    def _spinner(self) -> Live:
        from rich.live import Live
        from rich.spinner import Spinner
        from rich.text import Text

        spinner = Spinner("dots")

        def shown() -> Spinner:
            seconds = time.monotonic() - self._since
            spinner.update(text=Text(f"{self._doing}  {seconds:.0f} s", overflow="ellipsis", no_wrap=True))
            return spinner

        return Live(
            get_renderable=shown,
            console=self._console(self._err),
            refresh_per_second=8,
            transient=True,
            redirect_stdout=False,
            redirect_stderr=False,
        )


def require_consent(
    options: Options, console: Console, question: str, refusal: str = "nothing was changed"
) -> None:
    """Ask, unless `--yes` was given. Raises `Refused`, which says `refusal`, where nobody agrees."""
    console.rest()
    if not options.yes and not (sys.stdin.isatty() and console.ask(question)):
        raise Refused(refusal, hint="--yes goes ahead without asking")


# --- A screen that is drawn again in place ---


class Draw(Protocol):
    """Draws lines in the place of those drawn before."""

    def __call__(self, lines: Iterable[Line]) -> None: ...


@contextmanager
def screen(*, color: bool) -> Iterator[Draw]:
    """Take over the lines below the cursor of the terminal that standard output is; the last ones stay.

    What is wider or longer than the terminal is cut.
    """
    from rich.console import Console
    from rich.live import Live
    from rich.text import Text

    console = Console(file=sys.stdout, highlight=False, no_color=not color)
    with Live(console=console, auto_refresh=False, vertical_overflow="crop") as live:

        def draw(lines: Iterable[Line]) -> None:
            styled = (Text(line.text, line.style.strip() if color else "") for line in lines)
            text = Text("\n", no_wrap=True, overflow="ellipsis").join(styled)
            live.update(text, refresh=True)

        yield draw


# --- The three standard streams as kbpg needs them, whatever whoever started it has left of them ---


class _Output(io.TextIOWrapper):
    """Standard output whose errors say so: an `OSError` alone could be any file's."""

    def write(self, text: str) -> int:
        try:
            return super().write(text)
        except OSError as problem:
            raise _lost(problem) from problem

    def flush(self) -> None:
        try:
            super().flush()
        except OSError as problem:
            raise _lost(problem) from problem


def _lost(problem: OSError) -> Exception:
    """Return what to raise. Nothing more is written there: each later attempt would be told of again."""
    # The interpreter's own flush at its end must not complain either
    sys.stdout = sys.__stdout__ = Path(os.devnull).open("w", encoding="utf-8")  # type: ignore[misc]  # noqa: SIM115
    if isinstance(problem, BrokenPipeError):
        # The reader has gone, which is no error
        return problem
    return KbpgError(f"cannot write standard output: {(problem.strerror or str(problem)).lower()}")


def prepare() -> None:
    """Put /dev/null in place of closed streams, and let no character that a stream cannot write stop a command.

    What must not be replaced, such as a password, is printed by `echo_exactly`.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, Path(os.devnull).open(mode, encoding="utf-8"))  # noqa: SIM115
    out, err = sys.stdout, sys.stderr
    if isinstance(err, io.TextIOWrapper):
        err.reconfigure(errors="replace")
    if isinstance(out, io.TextIOWrapper):
        sys.stdout = _Output(
            out.detach(), encoding=out.encoding, errors="replace", line_buffering=out.line_buffering
        )
        # The interpreter goes back to this one when it ends
        sys.__stdout__ = sys.stdout  # type: ignore[misc]


def finish() -> int:
    """Write out what is left for standard output; return the exit code that this alone would give: 0 or 1."""
    try:
        sys.stdout.flush()
    except BrokenPipeError:
        return 0
    except KbpgError as error:
        say(f"error: {error}")
        return 1
    return 0


# --- Text in columns, and lines that are not too long ---


WIDTH = 100
"""Columns."""
GAP = "  "

Row = tuple[Style, tuple[str, ...]]


def columns(rows: Sequence[Row], most: float = WIDTH) -> list[Line]:
    """Return rows as aligned lines; while they are wider than `most` columns, the widest column is cut."""
    widths = [max(map(len, column)) for column in zip(*(cells for _, cells in rows), strict=True)]
    while sum(widths) + len(GAP) * (len(widths) - 1) > most:
        widths[widths.index(max(widths))] -= 1
    return [
        Line(
            GAP.join(
                cut(cell, width).ljust(width) for cell, width in zip(cells, widths, strict=True)
            ).rstrip(),
            style,
        )
        for style, cells in rows
    ]


def after_gap(shown: list[Line]) -> list[Line]:
    """Return the lines after an empty one; nothing for none."""
    return [Line(), *shown] if shown else []


def wrapped(parts: Sequence[str]) -> list[str]:
    """Return parts separated by commas, on as many lines as they need."""
    found = [parts[0]]
    for part in parts[1:]:
        if len(found[-1]) + len(part) + 2 <= WIDTH:
            found[-1] += f", {part}"
        else:
            found.append(part)
    return [cut(text) for text in found]


def cut(text: str, width: int = WIDTH) -> str:
    """Return `text` in at most `width` columns."""
    return text if len(text) <= width else f"{text[: width - 1]}…"
