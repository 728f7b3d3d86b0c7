"""What kbpg does on its own machine: text files, the user, global options, locked and replaced files, threads."""

from __future__ import annotations

import codecs
import contextlib
import errno
import fcntl
import getpass
import os
import re
import shlex
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, TypeVar

from kbpg.prompts import Asking

# --- The text of a file that a person wrote or saved, whatever their editor and system make of it ---


_MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32-le"),  # begins like UTF-16's, so it comes first
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_UNMARKED = (
    (re.compile(rb"\0\0\0[^\0]", re.DOTALL), "utf-32-be"),
    (re.compile(rb"[^\0]\0\0\0", re.DOTALL), "utf-32-le"),
    (re.compile(rb"\0[^\0]\0[^\0]", re.DOTALL), "utf-16-be"),
    (re.compile(rb"[^\0]\0[^\0]\0", re.DOTALL), "utf-16-le"),
)
"""Without a mark, the zero bytes of the first characters, which are ASCII, tell the encoding (YAML 1.2, 5.2)."""
_MARK = "\ufeff"


class EncodingError(Exception):
    """Bytes that are no text: `line` (from 1) is where, the message says why, and how to mend it."""

    def __init__(self, line: int, text: str) -> None:
        super().__init__(text)
        self.line = line


def decode(data: bytes, *, errors: str = "strict") -> str:
    """Return the text in `data`: UTF-8, or UTF-16 and UTF-32, without byte order marks, lines ending with LF.

    `errors` is that of Python's codecs, for bytes that are not UTF-8; an encoding that has no mark and is not
    UTF-8 is never guessed. Raises `EncodingError`.
    """
    encoding = encoding_of(data)
    try:
        text = data.decode(encoding, errors if encoding == "utf-8" else "strict")
    except UnicodeDecodeError as error:
        if encoding != "utf-8":
            name = encoding[:6].upper()
            line = data[: error.start].decode(encoding, "replace").count("\n") + 1
            raise EncodingError(
                line, f"begins as {name} and goes on as something else: save the file as UTF-8"
            ) from error
        line = data.count(b"\n", 0, error.start) + 1
        raise EncodingError(
            line, f"not UTF-8: byte 0x{data[error.start]:02x}, save the file as UTF-8"
        ) from error
    return _clean(text)


def encoding_of(data: bytes) -> str:
    """Return the name of the encoding that `data` has, by its mark or its first characters."""
    for mark, encoding in _MARKS:
        if data.startswith(mark):
            return encoding
    return next((encoding for pattern, encoding in _UNMARKED if pattern.match(data)), "utf-8")


def _clean(text: str) -> str:
    """Return `text` without marks, those of files that were joined included, and with one kind of line end."""
    text = re.sub(r"\r+\n", "\n", text)
    if "\n" not in text:
        text = text.replace("\r", "\n")
    return text.removeprefix(_MARK).replace(f"\n{_MARK}", "\n")


# --- Whoever runs kbpg: name and home directory, of which a bare uid, as in a container, has neither ---


def home() -> Path | None:
    """Return the home directory, None where neither $HOME nor the password database knows one."""
    try:
        return Path.home()
    except RuntimeError:
        return None


def expanded(path: Path | str) -> Path:
    """Return `path` with its leading `~` replaced; as in a shell, unchanged where there is no home."""
    try:
        return Path(path).expanduser()
    except RuntimeError:
        return Path(path)


def user() -> str:
    """Return the user's name, else the uid's number."""
    try:
        return getpass.getuser()
    except (KeyError, OSError):
        # KeyError before Python 3.13
        return str(os.getuid())


# --- What was asked for besides the command: the global options ---


INVENTORY_VARIABLE = "KBPG_INVENTORY"
DEFAULT_INVENTORY = Path("inventory.yaml")


def command_for(inventory: Path, *words: str) -> str:
    """Return a kbpg command for the inventory at this path, ready to be pasted into a shell."""
    chosen = () if inventory == DEFAULT_INVENTORY else ("-i", str(inventory))
    return shlex.join(("kbpg", *chosen, *words))


STATE = ".kbpg"
"""The directory beside the inventory where kbpg keeps its journal and crash reports."""


# --- Local files: replaced whole, by one writer at a time ---


DIRECTORY_MODE = 0o700
"""Of a directory that is made for a secret."""


def replace_file(file: Path, content: bytes, *, mode: int, owner: tuple[int, int] | None = None) -> None:
    """Make `content` the content of `file`, with this mode, and `owner` (uid, gid) where the process may set it.

    The temporary file beside it has one name, so that it never piles up: one writer at a time is the caller's
    business. Raises OSError; the file is then unchanged. Its directory is not synced.
    """
    with _written(file, content, mode, owner) as temporary:
        temporary.replace(file)


def create_file(file: Path, content: bytes) -> None:
    """Make the file `file`, whole or not at all, with the mode that the umask leaves a new file.

    One writer at a time, as with `replace_file`. Raises FileExistsError where there is something of that name, also
    since a moment ago, and OSError; nothing has changed then.
    """
    umask = os.umask(0o077)
    os.umask(umask)
    with _written(file, content, 0o666 & ~umask, None) as temporary:
        try:
            os.link(temporary, file)
        except OSError as problem:
            if problem.errno not in _NO_LINKS:
                raise
            if os.path.lexists(file):
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(file)) from problem
            temporary.replace(file)
    sync_directory(file.parent)


_NO_LINKS = (errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS)
"""What file systems without hard links say, such as FAT and directories shared with a virtual machine."""


def sync_directory(directory: Path) -> None:
    """Wait until the names in `directory` are on the disk. Raises OSError."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


@contextlib.contextmanager
def _written(file: Path, content: bytes, mode: int, owner: tuple[int, int] | None) -> Iterator[Path]:
    """Write `content` into a temporary file beside `file`, which is gone afterwards, and yield its path."""
    temporary = file.with_name(f".{file.name}.new")
    temporary.unlink(missing_ok=True)
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC | os.O_NOFOLLOW
    descriptor = os.open(temporary, flags, 0o600)
    try:
        with open(descriptor, "wb") as stream:  # noqa: PTH123 (a descriptor, not a path)
            stream.write(content)
            stream.flush()
            os.fchmod(descriptor, mode)
            if owner is not None:
                with contextlib.suppress(PermissionError):  # only root gives a file to somebody else
                    os.fchown(descriptor, *owner)
            os.fsync(descriptor)
        yield temporary
    finally:
        temporary.unlink(missing_ok=True)


def is_locked(descriptor: int) -> bool:
    """Return whether another process has the open file locked for itself; a file system without locks has none."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        return False
    fcntl.flock(descriptor, fcntl.LOCK_UN)
    return False


@contextlib.contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Be the only one who writes in `directory`; what was written is on the disk at the end.

    A directory that is missing is made, with those above it, for the owner alone. Raises BlockingIOError where
    somebody else writes there, OSError.
    """
    _make(directory)
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _make(directory: Path) -> None:
    if directory.is_dir():
        return
    _make(directory.parent)
    with contextlib.suppress(FileExistsError):
        directory.mkdir(DIRECTORY_MODE)


# --- shipped files ---


def shipped(name: str) -> Path:
    """Return where a file or directory that kbpg ships is: in the package (wheel), else at the repository's top."""
    package = Path(__file__).resolve().parent
    installed = package / name
    return installed if installed.exists() else package.parents[1] / name


# --- Waiting by looking again and again ---


def poll(seconds: float, pause: float, *, over: Callable[[], bool] | None = None) -> Iterator[None]:
    """Yield for each look of a wait of so many seconds: at once, then after every `pause`, last after the deadline.

    `pause` is in seconds. `over` says instead when the wait ends, where that is decided on the way.
    """
    ends = time.monotonic() + seconds
    while True:
        yield
        if over() if over else time.monotonic() >= ends:
            return
        time.sleep(pause)


# --- Work on several hosts at once ---


T = TypeVar("T")
Item = TypeVar("Item")


def at_once(work: Callable[[Item], T], items: Iterable[Item]) -> list[T]:
    """Do `work` for all items at once and return the results in their order. Raises what the first of them raised.

    It returns, or raises, when all have ended.
    """
    given = list(items)
    with ThreadPoolExecutor(max(1, len(given))) as pool:
        return list(pool.map(work, given))


Ask = Callable[[str], bool]
"""Puts a yes/no question to the user; the argument is the whole question."""
Job = Callable[[Ask | None], T]
"""Is given what it may ask with, if anything: an `Asking` where that is what may be asked."""
# The threads of `at_once` are waited for when the program ends, however long a dead host takes, and a question that
# one of them asks is deaf to Ctrl-C: Python delivers that to the main thread alone. So in `side_by_side` the caller's
# thread waits and asks, and nobody waits for the others.
_Turns = SimpleQueue[Callable[[], object]]
_LISTENS = 0.2
"""Seconds after which the caller's thread looks for Ctrl-C. A signal wakes a thread that waits, but not one that is
about to: while it hands the interpreter to the threads that it just started, a signal is noted and wakes nobody."""


def side_by_side(
    jobs: Mapping[str, Job[T]],
    *,
    ask: Ask | None = None,
    undo: Callable[[T], object],
) -> dict[str, T]:
    """Do all jobs, each in a thread of its own, and return their results in the same order.

    `ask` is called in the caller's thread, for one job at a time. When the caller is interrupted, or `ask` raises,
    that is raised at once; when a job raises, that is raised once all have ended. Then open questions are answered
    with no, and `undo` gets every result there is or will be.
    """
    turns: _Turns = SimpleQueue()
    questions = _Questions(turns) if ask else None
    put = questions.through(ask) if questions and ask else None
    results: dict[str, Future[T]] = {name: Future() for name in jobs}
    try:
        for name, job in jobs.items():
            work = (job, put, results[name], turns)
            threading.Thread(target=_work, args=work, name=name, daemon=True).start()
        while not all(result.done() for result in results.values()):
            try:
                turn = turns.get(timeout=_LISTENS)
            except Empty:
                continue
            turn()
        return {name: result.result() for name, result in results.items()}
    except BaseException:
        if questions:
            questions.give_up()
        for result in results.values():
            result.add_done_callback(lambda done: None if done.exception() else undo(done.result()))
        raise


def _work(job: Job[T], ask: Ask | None, result: Future[T], turns: _Turns) -> None:
    try:
        result.set_result(job(ask))
    except BaseException as error:  # noqa: BLE001 (raised again in the caller's thread)
        result.set_exception(error)
    turns.put(lambda: None)


class _Questions:
    """Passes questions on to the thread that takes turns."""

    def __init__(self, turns: _Turns) -> None:
        self._turns = turns
        self._open: list[Future[Any]] = []
        self._given_up = threading.Event()

    def through(self, ask: Ask) -> Ask:
        """Return what asks `ask` from any thread."""
        if isinstance(ask, Asking):
            secret = ask.secret
            return Asking(
                lambda question: bool(self._put(ask.yes, question)),
                lambda question: self._put(secret, question),
            )
        return lambda question: bool(self._put(ask, question))

    def _put(self, ask: Callable[[str], T], question: str) -> T | None:
        """Return the answer, None when there will be none."""
        answer: Future[T] = Future()
        self._open.append(answer)
        # After the line above: whoever gives up sets the event first, so one of the two sees the other
        if self._given_up.is_set():
            return None
        self._turns.put(lambda: answer.set_result(ask(question)))
        try:
            return answer.result()
        except CancelledError:
            return None

    def give_up(self) -> None:
        """Answer all questions, also later ones, with no."""
        self._given_up.set()
        for answer in self._open:
            answer.cancel()
