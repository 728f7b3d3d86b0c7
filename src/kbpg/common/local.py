"""Utilities for the controller: text decoding, the local user, atomic file writes, locks and threads."""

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
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, TypeVar

from kbpg.common.prompts import Prompter

# --- Decoding text files ---


_BOM_ENCODINGS = (
    (codecs.BOM_UTF32_LE, "utf-32-le"),  # begins like UTF-16's, so it comes first
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_NO_BOM_PATTERNS = (
    (re.compile(rb"\0\0\0[^\0]", re.DOTALL), "utf-32-be"),
    (re.compile(rb"[^\0]\0\0\0", re.DOTALL), "utf-32-le"),
    (re.compile(rb"\0[^\0]\0[^\0]", re.DOTALL), "utf-16-be"),
    (re.compile(rb"[^\0]\0[^\0]\0", re.DOTALL), "utf-16-le"),
)
"""Without a BOM, the zero bytes in the first characters, which are ASCII, identify the encoding (YAML 1.2, 5.2)."""
_BOM_CHARACTER = "\ufeff"


class EncodingError(Exception):
    """Invalid text at `line` (counted from 1); the message gives the reason and the fix."""

    def __init__(self, line: int, text: str) -> None:
        super().__init__(text)
        self.line = line


def decode_text(data: bytes, *, errors: str = "strict") -> str:
    """Decode UTF-8, UTF-16 or UTF-32, removing byte order marks and converting line endings to LF.

    `errors` is the codec error handler for invalid UTF-8. Legacy encodings are never guessed. Raises `EncodingError`.
    """
    encoding = detect_encoding(data)
    try:
        text = data.decode(encoding, errors if encoding == "utf-8" else "strict")
    except UnicodeDecodeError as error:
        if encoding != "utf-8":
            name = encoding[:6].upper()
            line = data[: error.start].decode(encoding, "replace").count("\n") + 1
            raise EncodingError(
                line, f"starts as {name} but is not valid {name}: save the file as UTF-8"
            ) from error
        line = data.count(b"\n", 0, error.start) + 1
        raise EncodingError(
            line, f"invalid UTF-8 byte 0x{data[error.start]:02x}: save the file as UTF-8"
        ) from error
    return _normalize_boms_and_newlines(text)


def detect_encoding(data: bytes) -> str:
    """Return the encoding of `data`, from its byte order mark or its first characters."""
    for mark, encoding in _BOM_ENCODINGS:
        if data.startswith(mark):
            return encoding
    return next((encoding for pattern, encoding in _NO_BOM_PATTERNS if pattern.match(data)), "utf-8")


def _normalize_boms_and_newlines(text: str) -> str:
    """Remove byte order marks, including those of concatenated files, and convert line endings to LF."""
    text = re.sub(r"\r+\n", "\n", text)
    if "\n" not in text:
        text = text.replace("\r", "\n")
    return text.removeprefix(_BOM_CHARACTER).replace(f"\n{_BOM_CHARACTER}", "\n")


# --- The local user; a bare uid, as in a container, has neither a name nor a home directory ---


def home_directory() -> Path | None:
    """Return the home directory, or None if neither $HOME nor the password database has one."""
    try:
        return Path.home()
    except RuntimeError:
        return None


def expand_tilde(path: Path | str) -> Path:
    """Expand a leading `~`; as in a shell, the path is unchanged if there is no home directory."""
    try:
        return Path(path).expanduser()
    except RuntimeError:
        return Path(path)


def current_username() -> str:
    """Return the user's name, or the numeric uid if there is none."""
    try:
        return getpass.getuser()
    except (KeyError, OSError):
        # KeyError before Python 3.13
        return str(os.getuid())


# --- Inventory and state paths ---


INVENTORY_VARIABLE = "KBPG_INVENTORY"
DEFAULT_INVENTORY = Path("inventory.yaml")


def format_kbpg_command(inventory: Path, *words: str) -> str:
    """Return a kbpg command for the inventory at this path, ready to be pasted into a shell."""
    chosen = () if inventory == DEFAULT_INVENTORY else ("-i", str(inventory))
    return shlex.join(("kbpg", *chosen, *words))


STATE_DIRECTORY = ".kbpg"
"""The directory beside the inventory where kbpg keeps its journal and crash reports."""


# --- Atomic writes and locks ---


DIRECTORY_MODE = 0o700
"""The mode of a directory that is created for secrets."""


def replace_file(file: Path, content: bytes, *, mode: int, owner: tuple[int, int] | None = None) -> None:
    """Atomically replace `file`, setting `mode` and, if the process is allowed to, `owner` (uid, gid).

    The temporary file has a fixed name so that leftovers do not accumulate; the caller must ensure a single writer.
    Raises OSError, leaving the file unchanged. The directory is not synced.
    """
    with _write_temporary_file(file, content, mode, owner) as temporary:
        temporary.replace(file)


def create_file(file: Path, content: bytes) -> None:
    """Atomically create `file`, with the default mode for the current umask.

    As with `replace_file`, the caller must ensure a single writer. Raises FileExistsError if the name exists, even if
    it appeared during the call, and OSError; nothing is changed in either case.
    """
    umask = os.umask(0o077)
    os.umask(umask)
    with _write_temporary_file(file, content, 0o666 & ~umask, None) as temporary:
        try:
            os.link(temporary, file)
        except OSError as problem:
            if problem.errno not in _NO_HARD_LINK_ERRNOS:
                raise
            if os.path.lexists(file):
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(file)) from problem
            temporary.replace(file)
    sync_directory(file.parent)


_NO_HARD_LINK_ERRNOS = (errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS)
"""Errors from file systems without hard links, such as FAT and directories shared with a virtual machine."""


def sync_directory(directory: Path) -> None:
    """Flush the entries of `directory` to disk. Raises OSError."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


@contextlib.contextmanager
def _write_temporary_file(
    file: Path, content: bytes, mode: int, owner: tuple[int, int] | None
) -> Iterator[Path]:
    """Write `content` to a temporary file next to `file`, yield its path, and remove it afterwards."""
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
                with contextlib.suppress(PermissionError):  # only root can change the owner
                    os.fchown(descriptor, *owner)
            os.fsync(descriptor)
        yield temporary
    finally:
        temporary.unlink(missing_ok=True)


def is_locked(descriptor: int) -> bool:
    """Return whether another process holds an exclusive lock on the open file; False if locks are unsupported."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        return False
    fcntl.flock(descriptor, fcntl.LOCK_UN)
    return False


@contextlib.contextmanager
def lock_directory(directory: Path) -> Iterator[None]:
    """Hold an exclusive lock on `directory`, and sync the directory at the end.

    A missing directory and its parents are created with access for the owner only. Raises BlockingIOError if another
    process holds the lock, and OSError.
    """
    _create_private_directory(directory)
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _create_private_directory(directory: Path) -> None:
    if directory.is_dir():
        return
    _create_private_directory(directory.parent)
    with contextlib.suppress(FileExistsError):
        directory.mkdir(DIRECTORY_MODE)


# --- Bundled files ---


def bundled_file_path(name: str) -> Path:
    """Return the path of a bundled file or directory: in the package (wheel), or else at the repository root."""
    package = Path(__file__).resolve().parents[1]
    installed = package / name
    return installed if installed.exists() else package.parents[1] / name


def load_host_script(name: str) -> str:
    """Return a script from templates/host without its comment lines, which would only bloat the journal."""
    lines = (
        (bundled_file_path("templates") / "host" / name).read_text(encoding="utf-8").splitlines(keepends=True)
    )
    return "".join(line for line in lines if not line.lstrip().startswith("#"))


def detached_script(script: str, name: str, *arguments: object) -> list[str]:
    """Return the command for a script that outlives the SSH session and any signal sent to its processes."""
    return ["setsid", "--wait", "sh", "-c", script, name, *map(str, arguments)]


# --- Parallel execution ---


T = TypeVar("T")
Item = TypeVar("Item")


def parallel_map(work: Callable[[Item], T], items: Iterable[Item]) -> list[T]:
    """Run `work` for all items in parallel and return the results in order.

    Waits for all of them, then raises the exception of the first item that failed, if any.
    """
    given = list(items)
    with ThreadPoolExecutor(max(1, len(given))) as pool:
        return list(pool.map(work, given))


def run_in_background(work: Callable[..., T], *arguments: object) -> Future[T]:
    """Run `work` in a daemon thread, which does not delay the exit of the process."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work(*arguments))
        except BaseException as error:  # noqa: BLE001 (raised again by Future.result)
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


YesNoPrompt = Callable[[str], bool]
"""Asks the user a yes/no question; the argument is the full prompt."""
Job = Callable[[YesNoPrompt | None], T]
"""Receives a prompt function or None; an `Asking` if it may also prompt for secrets."""
# Python joins the threads of `parallel_map` at exit, however long a dead host takes, and a prompt in one of them
# ignores Ctrl-C, which only the main thread receives. So in `run_parallel_jobs` the caller's thread does the
# waiting and prompting, and the workers are never joined.
_CallbackQueue = SimpleQueue[Callable[[], object]]
_INTERRUPT_CHECK_INTERVAL = 0.2
"""Seconds between the calling thread's checks for Ctrl-C. A signal wakes a waiting thread, but not one that is about
to wait: while it yields the GIL to the threads it just started, the signal is recorded without waking it."""


def run_parallel_jobs(
    jobs: Mapping[str, Job[T]],
    *,
    ask: YesNoPrompt | None = None,
    undo: Callable[[T], object],
) -> dict[str, T]:
    """Run each job in its own thread and return the results in the same order.

    `ask` is called in the caller's thread, for one job at a time. An interruption of the caller or an exception from
    `ask` is raised immediately; an exception from a job is raised once all have finished. In both cases pending
    prompts are answered with no, and `undo` is called with every result, including those that arrive later.
    """
    turns: _CallbackQueue = SimpleQueue()
    questions = _PromptRelay(turns) if ask else None
    put = questions.wrap_prompt(ask) if questions and ask else None
    results: dict[str, Future[T]] = {name: Future() for name in jobs}
    try:
        for name, job in jobs.items():
            work = (job, put, results[name], turns)
            threading.Thread(target=_run_job, args=work, name=name, daemon=True).start()
        while not all(result.done() for result in results.values()):
            try:
                turn = turns.get(timeout=_INTERRUPT_CHECK_INTERVAL)
            except Empty:
                continue
            turn()
        return {name: result.result() for name, result in results.items()}
    except BaseException:
        if questions:
            questions.cancel_all()
        for result in results.values():
            result.add_done_callback(lambda done: None if done.exception() else undo(done.result()))
        raise


def _run_job(job: Job[T], ask: YesNoPrompt | None, result: Future[T], turns: _CallbackQueue) -> None:
    try:
        result.set_result(job(ask))
    except BaseException as error:  # noqa: BLE001 (raised again in the caller's thread)
        result.set_exception(error)
    turns.put(lambda: None)


class _PromptRelay:
    """Relays prompts from worker threads to the calling thread."""

    def __init__(self, turns: _CallbackQueue) -> None:
        self._turns = turns
        self._open: list[Future[Any]] = []
        self._given_up = threading.Event()

    def wrap_prompt(self, ask: YesNoPrompt) -> YesNoPrompt:
        """Return a version of `ask` that can be called from any thread."""
        if isinstance(ask, Prompter):
            secret = ask.secret
            return Prompter(
                lambda question: bool(self._relay_prompt(ask.yes, question)),
                lambda question: self._relay_prompt(secret, question),
            )
        return lambda question: bool(self._relay_prompt(ask, question))

    def _relay_prompt(self, ask: Callable[[str], T], question: str) -> T | None:
        """Queue a prompt and return its answer, or None if it was cancelled."""
        answer: Future[T] = Future()
        self._open.append(answer)
        # Must follow the append: `cancel_all` sets the event first, so at least one side sees the other
        if self._given_up.is_set():
            return None
        self._turns.put(lambda: answer.set_result(ask(question)))
        try:
            return answer.result()
        except CancelledError:
            return None

    def cancel_all(self) -> None:
        """Answer all pending and future prompts with no."""
        self._given_up.set()
        for answer in self._open:
            answer.cancel()
