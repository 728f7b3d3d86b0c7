"""Read, validate, complete and write the credentials file (`credentials/postgres.env`).

Step 00 amounts to::

    found = load(path)
    credentials = complete_credentials(found) if found else generate(superuser, app_user)
    write(path, render(credentials, found))
"""

from __future__ import annotations

import difflib
import errno
import os
import re
import stat
import unicodedata
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from kbpg.credentials.model import (
    BACKUP,
    NAMES,
    NO_MORE,
    PASSWORDS,
    REQUIRED,
    ROLE,
    USERS,
    Credentials,
    Wanted,
    backup_secrets,
    generate_password,
    role_password_name,
)
from kbpg.errors import CredentialsError
from kbpg.local import EncodingError, decode, locked, replace_file
from kbpg.secret import Secret

# --- Password validation: every service and client must handle a password unchanged ---


MIN_CHARACTERS = 8
"""NIST SP 800-63B, 5.1.1.2: the shortest password a person may choose."""
LONGEST_PASSWORD = 1023
"""PgBouncer 1.24.1 can log in to a server with at most 1024 bytes; with more, clients wait until they time out.

Measured against PostgreSQL 15; the limit comes from PgBouncer's SASLprep. Its userlist.txt allows 2047 bytes, in
which a double quote counts twice, so 1023 always fit. PostgreSQL and libpq allow more.
"""
MAX_NAME_BYTES = 63
"""NAMEDATALEN - 1: PostgreSQL truncates longer names."""

_HASHED = re.compile(r"md5[0-9a-f]{32}|SCRAM-SHA-256\$.*", re.DOTALL)
_REASONS = {
    "Cc": "a control character, which some files and clients cannot handle",
    "Cf": "an invisible character, which SASLprep (RFC 4013) drops or prohibits",
    "Co": "a private-use character, which SASLprep (RFC 4013) prohibits",
    "Cs": "which is not valid in UTF-8",
    "Zl": "a line separator, which some programs treat as a line break",
    "Zp": "a paragraph separator, which some programs treat as a line break",
    "Zs": "a special space, which SASLprep (RFC 4013) converts to a plain space",
}
_ASCII_ONLY = {
    "PATRONI_REST_PASS": "Patroni's client sends it as Latin-1 while its server expects UTF-8",
}


def password_problems(name: str, password: Secret) -> Iterator[str]:
    """Yield the errors in the password of the variable `name`. The messages never include the password."""
    value = password.reveal()
    if not value:
        yield "is empty: expected a password"
        return
    yield from _odd_characters(value)
    if len(value) < MIN_CHARACTERS:
        yield f"is {len(value)} characters long: at least {MIN_CHARACTERS} are required (NIST SP 800-63B)"
    size = len(value.encode("utf-8", "surrogatepass"))
    if size > LONGEST_PASSWORD:
        yield f"is {size} bytes long: at most {LONGEST_PASSWORD} are allowed (PgBouncer cannot log in with more)"
    if _HASHED.fullmatch(value):
        yield "looks like a password hash, and PostgreSQL would treat it as one: use a plaintext password"
    if name in _ASCII_ONLY and not value.isascii():
        yield f"contains a non-ASCII character: {_ASCII_ONLY[name]}"


def backup_problems(value: str) -> Iterator[str]:
    """Yield the errors in a backup secret, which must fit on one line of pgBackRest's configuration."""
    if not value:
        yield "is empty: expected a value"
    elif not value.isprintable():
        yield "contains an unprintable character: use one line of printable characters"
    elif value != value.strip():
        yield "has a leading or trailing space, which pgBackRest would strip: remove it"


def user_problems(user: str) -> Iterator[str]:
    if not user:
        yield "is empty: expected a user name"
    yield from _odd_characters(user)
    size = len(user.encode("utf-8", "surrogatepass"))
    if size > MAX_NAME_BYTES:
        yield f"is {size} bytes long: at most {MAX_NAME_BYTES} are allowed (PostgreSQL's limit)"


def _odd_characters(value: str) -> Iterator[str]:
    """Yield one error for each kind of unusable character, naming the code point but not its position."""
    seen: set[str] = set()
    for char in value:
        reason = _describe_limit(char)
        if reason and reason not in seen:
            seen.add(reason)
            yield f"contains U+{ord(char):04X}, {reason}: use only printable characters and plain spaces"


def _describe_limit(char: str) -> str | None:
    if char == " ":
        return None
    if ord(char) & 0xFFFE == 0xFFFE or 0xFDD0 <= ord(char) <= 0xFDEF:
        return "a Unicode noncharacter"
    return _REASONS.get(unicodedata.category(char))


# --- Shell syntax ---
# The file uses a subset of POSIX shell syntax, which is parsed without running anything. A line is blank, a comment,
# or one assignment, optionally preceded by `export`. A value is a sequence of unquoted, 'single' and "double" quoted
# pieces (POSIX.1-2024, XCU 2.2). Anything that a shell would expand or run is rejected: kbpg and a shell that sources
# the file must always see the same value.


BLANK = " \t"
_START = re.compile(r"[ \t]*(?P<export>export[ \t]+)?(?P<name>[A-Za-z_][A-Za-z0-9_]*)=")
_OPERATORS = "&|;<>()"
_PATTERNS = "*?[{"
_ESCAPED_IN_DOUBLE_QUOTES = '$`"\\'
_IN_SINGLE_QUOTES = "put the value in single quotes"


class ShellSyntaxError(Exception):
    """A line that a shell would not read as one plain assignment.

    `name` is the variable assigned to, if any. The message never includes part of the value.
    """

    def __init__(self, name: str | None, text: str) -> None:
        super().__init__(text)
        self.name = name
        self.text = text


@dataclass(frozen=True)
class Assignment:
    """One assignment; `start` and `end` are the offsets of the value, including its quotes, in the line."""

    name: str
    value: Secret
    start: int
    end: int


def assignment(line: str) -> Assignment | None:
    """Parse `line` (without its line ending); return None for a blank line or a comment.

    Raises ShellSyntaxError.
    """
    content = line.lstrip(BLANK)
    if not content or content.startswith("#"):
        return None
    found = _START.match(line)
    if not found:
        raise ShellSyntaxError(None, "not an assignment: expected NAME=value, with no spaces around the =")
    reader = _Reader(line, found.end(), found["name"], exported=bool(found["export"]))
    value = reader.value()
    rest = line[reader.at :].lstrip(BLANK)
    if rest and not rest.startswith("#"):
        raise ShellSyntaxError(found["name"], f"more text follows an unquoted space: {_IN_SINGLE_QUOTES}")
    return Assignment(found["name"], Secret(value), found.end(), reader.at)


def quote(value: str) -> str:
    """Single-quote `value` for a POSIX shell. It must not contain a line break or NUL."""
    return "'" + value.replace("'", "'\\''") + "'"


class _Reader:
    """Reads one value, from just after the = to the first unquoted blank."""

    def __init__(self, line: str, at: int, name: str, *, exported: bool) -> None:
        self.line = line
        self.at = at
        self.name = name
        # `export` is a command: its arguments undergo pathname and brace expansion, an assignment does not.
        self.special = _OPERATORS + (_PATTERNS if exported else "")

    def value(self) -> str:
        pieces: list[str] = []
        while self.at < len(self.line) and self.line[self.at] not in BLANK:
            pieces.append(self._piece())
        return "".join(pieces)

    def _piece(self) -> str:
        char = self.line[self.at]
        if char == "'":
            return self._single_quoted()
        if char == '"':
            return self._double_quoted()
        if char == "\\":
            return self._escaped()
        self._refuse_expansion(char)
        if char in self.special:
            raise self._refused(f"an unquoted {char}, which is special to a shell: {_IN_SINGLE_QUOTES}")
        if char == "~" and self.line[self.at - 1] in "=:":
            raise self._refused(f"an unquoted ~, which a shell may expand: {_IN_SINGLE_QUOTES}")
        self.at += 1
        return char

    def _single_quoted(self) -> str:
        end = self.line.find("'", self.at + 1)
        if end < 0:
            raise self._unclosed("single")
        piece = self.line[self.at + 1 : end]
        self.at = end + 1
        return piece

    def _double_quoted(self) -> str:
        pieces: list[str] = []
        self.at += 1
        while self.at < len(self.line):
            char = self.line[self.at]
            following = self.line[self.at + 1 : self.at + 2]
            if char == '"':
                self.at += 1
                return "".join(pieces)
            if char == "\\" and following and following in _ESCAPED_IN_DOUBLE_QUOTES:
                self.at += 1
                char = following
            else:
                self._refuse_expansion(char)
            pieces.append(char)
            self.at += 1
        raise self._unclosed("double")

    def _escaped(self) -> str:
        if self.at + 1 == len(self.line):
            raise self._refused("a \\ at the end of the line: put the whole value on one line")
        self.at += 2
        return self.line[self.at - 1]

    def _refuse_expansion(self, char: str) -> None:
        if self.line.startswith(("$'", '$"'), self.at) and char == "$":
            raise self._refused(f"$ before a quote, which not every shell supports: {_IN_SINGLE_QUOTES}")
        if char in "$`":
            raise self._refused(f"an unescaped {char}, which a shell expands: {_IN_SINGLE_QUOTES}")

    def _unclosed(self, kind: str) -> ShellSyntaxError:
        return self._refused(f"unterminated {kind} quote: close it, and put the whole value on one line")

    def _refused(self, text: str) -> ShellSyntaxError:
        return ShellSyntaxError(self.name, text)


# --- Loading and parsing ---


MAX_BYTES = 65_536
"""Size limit of a credentials file; the nine standard lines need 600 bytes."""

_OWN_PREFIXES = ("POSTGRES_", "PGBOUNCER_", "RAFT_", "PATRONI_")
_NOT_UTF8 = re.compile("[\ud800-\udfff]")
_CORRECT = "correct the file, then: kbpg credentials show"


@dataclass(frozen=True)
class Found:
    """A parsed, valid credentials file.

    `text` is the whole file, and `values` has kbpg's variables. `lines` (1-based) and `spans` (offsets in `text`,
    including quotes) locate their values. `mode` is the file's permission bits, or None. `wanted` has the secrets
    that the file should hold in addition to `NAMES`. `for_shells` is false if the file's encoding or line endings
    differ from `text`: kbpg can read it, but a shell would see different values.
    """

    path: Path
    text: Secret
    values: Mapping[str, Secret]
    lines: Mapping[str, int]
    spans: Mapping[str, tuple[int, int]]
    mode: int | None = None
    wanted: Wanted = NO_MORE
    for_shells: bool = True

    @property
    def names(self) -> tuple[str, ...]:
        """The variables that the file should have."""
        return (*NAMES, *self.wanted.names)

    @property
    def missing(self) -> tuple[str, ...]:
        """The variables for which `complete_credentials` would generate a value."""
        return tuple(name for name in self.names if name not in self.values)

    @property
    def begun(self) -> bool:
        """Whether the file has only backup secrets, which the user wrote before the cluster had credentials."""
        return not any(name in self.values for name in NAMES)

    @property
    def too_open(self) -> bool:
        return self.mode is not None and bool(self.mode & 0o077)


def load(path: str | os.PathLike[str], wanted: Wanted = NO_MORE) -> Found | None:
    """Load the file `path`; None if it does not exist. `wanted` has the secrets needed in addition to `NAMES`.

    Nothing is run or changed; loose permissions are only reported, by `is_accessible_to_others`. Raises
    CredentialsError listing every error, or if `path` is not a readable file (a directory, a dangling link).
    """
    file = Path(path)
    try:
        data, status = _read(file)
    except FileNotFoundError as exc:
        if file.is_symlink():
            raise CredentialsError(
                f"{file}: is a symbolic link to {file.readlink()}, which does not exist",
                hint="mount or restore what the link points to, or remove the link",
            ) from exc
        return None
    except OSError as exc:
        raise CredentialsError(f"{file}: cannot be read: {_reason(exc)}") from exc
    if not stat.S_ISREG(status.st_mode):
        raise CredentialsError(
            f"{file}: expected a file, found {_kind(status.st_mode)}",
            hint="move it elsewhere, or set credentials: in the inventory to another file",
        )
    if len(data) > MAX_BYTES:
        raise CredentialsError(f"{file}: too large for a credentials file (more than {MAX_BYTES} bytes)")
    try:
        text = decode(data, errors="surrogateescape")
    except EncodingError as exc:
        raise CredentialsError(
            f"{file}:{exc.line}: {exc}", hint=_CORRECT
        ) from None  # the cause quotes part of the file
    found = parse(text, path=file, mode=stat.S_IMODE(status.st_mode), wanted=wanted)
    return replace(found, for_shells=text.encode("utf-8") == data)


def parse(
    text: str, *, path: str | os.PathLike[str], mode: int | None = None, wanted: Wanted = NO_MORE
) -> Found:
    """Parse `text` as if it had been read from `path`. Raises CredentialsError listing every error.

    Bytes that are not UTF-8 are expected as surrogates (Python's `surrogateescape`). Variables that are not kbpg's
    are checked only for shell syntax.
    """
    reading = _Reading((*NAMES, *wanted.backup))
    offset = 0
    for number, line in enumerate(text.split("\n"), 1):
        reading.line(number, offset, line)
        offset += len(line) + 1
    last_line = text.rstrip("\n").count("\n") + 1
    backup_only = any(name in reading.lines for name in wanted.backup) and not any(
        n in reading.lines for n in NAMES
    )
    for name in () if backup_only else REQUIRED:
        if name not in reading.lines:
            reading.problem(
                last_line, name, "missing: add it (kbpg generates it only if the file does not exist)"
            )
    for name in wanted.given:
        if name not in reading.lines:
            reading.problem(last_line, name, f"missing: {_LINE.format(name)}")
    if reading.problems:
        raise CredentialsError(
            "\n".join(f"{os.fspath(path)}:{problem}" for problem in reading.in_order()), hint=_CORRECT
        )
    return Found(Path(path), Secret(text), reading.values, reading.lines, reading.spans, mode, wanted)


_LINE = "add the line {}='…', with the value from your storage provider"


def refuse_without(path: str | os.PathLike[str], wanted: Wanted) -> None:
    """Raise CredentialsError if `wanted` has secrets that only the user can supply. Call it if there is no file."""
    if wanted.given:
        raise CredentialsError(
            "\n".join(f"{os.fspath(path)}: {name}: missing: {_LINE.format(name)}" for name in wanted.given),
            hint="create the file with only these lines; kbpg adds the passwords",
        )


@dataclass
class _Reading:
    """The parser's state. A line with an error still counts as defining its variable.

    `known` lists kbpg's variables, except for role passwords.
    """

    known: tuple[str, ...]
    values: dict[str, Secret] = field(default_factory=dict)
    lines: dict[str, int] = field(default_factory=dict)
    spans: dict[str, tuple[int, int]] = field(default_factory=dict)
    problems: list[tuple[int, str]] = field(default_factory=list)

    def problem(self, number: int, name: str | None, text: str) -> None:
        self.problems.append((number, f"{name}: {text}" if name else text))

    def in_order(self) -> Iterator[str]:
        for number, text in sorted(self.problems, key=lambda problem: problem[0]):
            yield f"{number}: {text}"

    def line(self, number: int, offset: int, line: str) -> None:
        if _NOT_UTF8.search(line):
            self.problem(number, self._shown(self._name_in(line)), "not UTF-8: save the file as UTF-8")
            self._place(number, self._name_in(line))
            return
        if "\0" in line:
            self.problem(
                number, self._shown(self._name_in(line)), "contains a NUL byte, which shells cannot store"
            )
            self._place(number, self._name_in(line))
            return
        try:
            found = assignment(line)
        except ShellSyntaxError as exc:
            self.problem(number, self._shown(exc.name), exc.text)
            self._place(number, exc.name)
            return
        if found:
            self._assignment(number, offset, found)

    def _assignment(self, number: int, offset: int, found: Assignment) -> None:
        name = found.name
        if not self._is_own(name):
            if self._looks_own(name):
                self.problem(number, name, self._unknown(name))
                self._place(number, self._nearest(name))
            return
        if name in self.lines:
            self.problem(number, name, f"duplicate variable, first set in line {self.lines[name]}")
            return
        self._place(number, name)
        self.values[name] = found.value
        self.spans[name] = (offset + found.start, offset + found.end)
        for text in value_problems(name, found.value):
            self.problem(number, name, text)

    def _place(self, number: int, name: str | None) -> None:
        if name and self._is_own(name):
            self.lines.setdefault(name, number)

    def _name_in(self, line: str) -> str | None:
        return next((name for name in self.known if re.match(rf"[ \t]*(export[ \t]+)?{name}=", line)), None)

    def _shown(self, name: str | None) -> str | None:
        """Return `name` only if it looks like kbpg's: any other may be part of a secret pasted into the file."""
        return name if name and (name in self.known or self._looks_own(name)) else None

    def _is_own(self, name: str) -> bool:
        return name in self.known or ROLE.fullmatch(name) is not None

    def _looks_own(self, name: str) -> bool:
        if name in BACKUP:  # valid, but not needed by this inventory
            return False
        return name.upper().startswith(_OWN_PREFIXES) or self._nearest(name) is not None

    def _nearest(self, name: str) -> str | None:
        return next(iter(difflib.get_close_matches(name.upper(), self.known, 1, 0.8)), None)

    def _unknown(self, name: str) -> str:
        nearest = self._nearest(name)
        if nearest:
            return f"unknown variable: did you mean {nearest}?"
        known = ", ".join(self.known)
        return f"unknown variable: expected one of {known}, or a name that does not resemble kbpg's"


def value_problems(name: str, value: Secret) -> Iterator[str]:
    """Yield the errors in the value of one of kbpg's variables."""
    if name in USERS:
        return user_problems(value.reveal())
    return backup_problems(value.reveal()) if name in BACKUP else password_problems(name, value)


def _kind(mode: int) -> str:
    kinds = {stat.S_IFDIR: "a directory", stat.S_IFIFO: "a named pipe", stat.S_IFSOCK: "a socket"}
    return kinds.get(stat.S_IFMT(mode), "a device")


def _read(file: Path) -> tuple[bytes, os.stat_result]:
    """Return the first `MAX_BYTES` + 1 bytes of a file (none if it is not a regular file), and its status."""
    # O_NONBLOCK: opening a named pipe would wait for a writer.
    descriptor = os.open(file, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    try:
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode):
            return b"", status
        with open(descriptor, "rb", closefd=False) as stream:
            return stream.read(MAX_BYTES + 1), status
    finally:
        os.close(descriptor)


def _reason(exc: OSError) -> str:
    if exc.errno == errno.EACCES:
        return f"permission denied for user {os.geteuid()}"
    return (exc.strerror or str(exc)).lower()


# --- Building credentials from a file ---


def complete(found: Found) -> Credentials:
    """Return the file's credentials, generating missing passwords. The caller must then write the file."""
    users = {field_: found.values[name].reveal() for name, field_ in USERS.items()}
    passwords = {field_: found.values.get(name) or generate_password() for name, field_ in PASSWORDS.items()}
    wanted, names = found.wanted, frozenset(found.missing)
    own = {role: found.values.get(role_password_name(role)) or generate_password() for role in wanted.roles}
    backup = backup_secrets(wanted, found.values)
    return Credentials(
        users["superuser"], users["app_user"], **passwords, roles=own, backup=backup, generated=names
    )


def check_users(found: Found, *, superuser: str, app_user: str) -> None:
    """Raise CredentialsError if the user names in the file differ from those in the inventory."""
    wanted = {"POSTGRES_SUPERUSER": superuser, "POSTGRES_APP_USER": app_user}
    keys = {"POSTGRES_SUPERUSER": "cluster.superuser", "POSTGRES_APP_USER": "cluster.app_user"}
    problems = [
        f"{found.path}:{found.lines[name]}: {name}: is {found.values[name].reveal()}, "
        f"but {keys[name]} in the inventory is {user}"
        for name, user in wanted.items()
        if name in found.values and found.values[name].reveal() != user
    ]
    if problems:
        raise CredentialsError("\n".join(problems), hint="use the same user names in both files")


# --- Rendering and writing ---


FILE_MODE = 0o600

_HEADER = """\
# Credentials of the PostgreSQL cluster, generated by kbpg. Keep a copy in a safe place.
# One NAME='value' per line, in shell syntax (. ./postgres.env).
"""
_ADDED = "# added by kbpg\n"


def render(credentials: Credentials, existing: Found | None = None) -> Secret:
    """Return the text of the file, which any POSIX shell can source.

    With `existing`, only the values that differ from `credentials` are replaced, and missing variables that
    `credentials` has are appended. So the same credentials return `existing.text` unchanged.
    """
    values = credentials.values()
    if existing is None:
        return Secret(_HEADER + "".join(_line(name, value) for name, value in values.items()))
    text = existing.text.reveal()
    for name, (start, end) in sorted(existing.spans.items(), key=lambda item: item[1], reverse=True):
        if existing.values[name] != values.get(name, existing.values[name]):
            text = text[:start] + quote(values[name].reveal()) + text[end:]
    missing = [name for name in existing.missing if name in values]
    if not missing:
        return Secret(text)
    line_end = "" if text.endswith("\n") else "\n"
    return Secret(text + line_end + _ADDED + "".join(_line(name, values[name]) for name in missing))


def write(path: str | os.PathLike[str], text: Secret) -> None:
    """Atomically write `text` to `path` with mode 0600, creating a missing directory with mode 0700.

    A symbolic link is followed, not replaced. Raises CredentialsError; the file is then unchanged.
    """
    file = Path(os.path.realpath(path))
    try:
        with locked(file.parent):
            replace_file(file, text.reveal().encode("utf-8"), mode=FILE_MODE)
    except BlockingIOError as exc:
        raise CredentialsError(
            f"{path}: another kbpg process is writing to it", hint="try again when it has finished"
        ) from exc
    except OSError as exc:
        raise CredentialsError(f"{path}: cannot be written: {(exc.strerror or str(exc)).lower()}") from exc


def _line(name: str, value: Secret) -> str:
    return f"{name}={quote(value.reveal())}\n"
