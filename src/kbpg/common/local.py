"""Utilities for the controller: text decoding, the local user, atomic file writes and locks."""

import contextlib
import errno
import fcntl
import getpass
import os
import re
import shlex
from collections.abc import Iterable, Iterator
from pathlib import Path

from kbpg.common.durable import fsync

# --- Decoding text files ---


_ENCODING_PATTERNS = {
    "utf-32-le": rb"\xff\xfe\0\0|[^\0]\0\0\0",  # begins like UTF-16, so it comes first
    "utf-32-be": rb"\0\0\xfe\xff|\0\0\0[^\0]",
    "utf-16-le": rb"\xff\xfe|[^\0]\0[^\0]\0",
    "utf-16-be": rb"\xfe\xff|\0[^\0]\0[^\0]",
}
"""How a file begins: with a BOM, or with ASCII characters, whose zero bytes identify the encoding (YAML 1.2, 5.2)."""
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
        line = data[: error.start].decode(encoding, "replace").count("\n") + 1
        if encoding == "utf-8":
            problem = f"invalid UTF-8 byte 0x{data[error.start]:02x}"
        else:
            name = encoding[:6].upper()
            problem = f"starts as {name} but is not valid {name}"
        raise EncodingError(line, f"{problem}: save the file as UTF-8") from error
    return _normalize_boms_and_newlines(text)


def detect_encoding(data: bytes) -> str:
    """Return the encoding of `data`, from its byte order mark or its first characters."""
    return next((name for name, pattern in _ENCODING_PATTERNS.items() if re.match(pattern, data)), "utf-8")


def _normalize_boms_and_newlines(text: str) -> str:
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
    except OSError:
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


def create_state_directory(directory: Path) -> None:
    """Create the state directory, or one directly in it, and keep it out of git. Raises OSError."""
    directory.mkdir(mode=DIRECTORY_MODE, parents=True, exist_ok=True)
    for each in (directory, directory.parent):
        if each.name == STATE_DIRECTORY:
            ignore_in_git(each, ["*"])


def ignore_in_git(directory: Path, patterns: Iterable[str]) -> None:
    """Append the missing patterns to the directory's `.gitignore`, unless it already has `*`.

    Errors are ignored: a read-only checkout must stay usable.
    """
    file = directory / ".gitignore"
    with contextlib.suppress(OSError):
        present = os.fsdecode(file.read_bytes()).splitlines() if file.exists() else []
        missing = [pattern for pattern in patterns if pattern not in present]
        if not missing or "*" in present or file.is_symlink():
            return
        lines = [*([""] if present else []), "# Written by kbpg: not to be committed.", *missing]
        file.touch(0o600)
        with file.open("ab") as stream:
            stream.write(os.fsencode("\n".join(lines) + "\n"))


def gitignore_pattern(name: str) -> str:
    """Return the pattern that matches only this name, beside the `.gitignore`."""
    return "/" + re.sub(r"[\\*?\[ ]", r"\\\g<0>", name)


# --- Atomic writes and locks ---


DIRECTORY_MODE = 0o700
"""The mode of a directory that is created for secrets."""


def default_file_mode() -> int:
    umask = os.umask(0o077)
    os.umask(umask)
    return 0o666 & ~umask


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
    with _write_temporary_file(file, content, default_file_mode(), None) as temporary:
        try:
            os.link(temporary, file)
        except OSError as problem:
            if problem.errno not in _NO_HARD_LINK_ERRNOS:
                raise
            if os.path.lexists(file):
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(file)) from problem
            temporary.replace(file)
    fsync(file.parent)


_NO_HARD_LINK_ERRNOS = (errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS)
"""Errors from file systems without hard links, such as FAT and directories shared with a virtual machine."""


@contextlib.contextmanager
def _write_temporary_file(
    file: Path, content: bytes, mode: int, owner: tuple[int, int] | None
) -> Iterator[Path]:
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
    create_private_directory(directory)
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def create_private_directory(directory: Path) -> None:
    with contextlib.suppress(FileExistsError):
        directory.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True, parent_mode=DIRECTORY_MODE)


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
