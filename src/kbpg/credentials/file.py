"""Read, validate, complete and write the credentials file (`credentials/postgres.env`).

Step 00 amounts to::

    found = load(path)
    credentials = complete_credentials(found) if found else generate(superuser, app_user)
    write(path, render(credentials, found))
"""

import difflib
import errno
import os
import re
import stat
import unicodedata
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from kbpg.common.errors import CredentialsError, describe_os_error
from kbpg.common.local import EncodingError, decode_text
from kbpg.common.secret import Secret
from kbpg.credentials import storage
from kbpg.credentials.model import (
    EXTERNAL_SECRET_NAMES,
    NAMES,
    NO_EXTRA_SECRETS,
    REQUIRED,
    ROLE_PASSWORD_PATTERN,
    USERS,
    Credentials,
    ExtraSecrets,
    generate,
    role_password_name,
)
from kbpg.credentials.scram import is_verifier
from kbpg.inventory.types import METRICS_ROLE

# --- Password validation: every service and client must handle a password unchanged ---


MIN_CHARACTERS = 8
"""NIST SP 800-63B, 5.1.1.2: the shortest password a person may choose."""
MAX_PASSWORD_BYTES = 1023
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


def is_client_password(name: str) -> bool:
    """Return whether only applications log in with it, and none of the cluster's services."""
    is_role = ROLE_PASSWORD_PATTERN.fullmatch(name) and name != role_password_name(METRICS_ROLE)
    return name == "POSTGRES_APP_PASS" or bool(is_role)


def password_problems(name: str, password: Secret) -> Iterator[str]:
    """Yield the errors in the password of the variable `name`. The messages never include the password."""
    value = password.reveal()
    if not value:
        yield "is empty: expected a password"
        return
    if is_verifier(password) and is_client_password(name):
        return
    yield from _character_problems(value)
    if len(value) < MIN_CHARACTERS:
        yield f"is {len(value)} characters long: at least {MIN_CHARACTERS} are required (NIST SP 800-63B)"
    size = len(value.encode("utf-8", "surrogatepass"))
    if size > MAX_PASSWORD_BYTES:
        yield f"is {size} bytes long: at most {MAX_PASSWORD_BYTES} are allowed (PgBouncer cannot log in with more)"
    if _HASHED.fullmatch(value):
        yield "looks like a password hash, and PostgreSQL would treat it as one: use a plaintext password"
    if name in _ASCII_ONLY and not value.isascii():
        yield f"contains a non-ASCII character: {_ASCII_ONLY[name]}"


def external_secret_problems(value: str) -> Iterator[str]:
    """Yield the errors in an external secret, which must fit on one line of a configuration file."""
    if not value:
        yield "is empty: expected a value"
    elif not value.isprintable():
        yield "contains an unprintable character: use one line of printable characters"
    elif value != value.strip():
        yield "has a leading or trailing space: remove it"


def user_name_problems(user: str) -> Iterator[str]:
    if not user:
        yield "is empty: expected a user name"
    yield from _character_problems(user)
    size = len(user.encode("utf-8", "surrogatepass"))
    if size > MAX_NAME_BYTES:
        yield f"is {size} bytes long: at most {MAX_NAME_BYTES} are allowed (PostgreSQL's limit)"


def _character_problems(value: str) -> Iterator[str]:
    """Yield one error for each kind of unusable character, naming the code point but not its position."""
    seen: set[str] = set()
    for char in value:
        reason = _describe_invalid_character(char)
        if reason and reason not in seen:
            seen.add(reason)
            yield f"contains U+{ord(char):04X}, {reason}: use only printable characters and plain spaces"


def _describe_invalid_character(char: str) -> str | None:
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


@dataclass(frozen=True)
class Assignment:
    """One assignment; `start` and `end` are the offsets of the value, including its quotes, in the line."""

    name: str
    value: Secret
    start: int
    end: int


def parse_assignment(line: str) -> Assignment | None:
    """Parse `line` (without its line ending); return None for a blank line or a comment.

    Raises ShellSyntaxError.
    """
    content = line.lstrip(BLANK)
    if not content or content.startswith("#"):
        return None
    found = _START.match(line)
    if not found:
        raise ShellSyntaxError(None, "not an assignment: expected NAME=value, with no spaces around the =")
    reader = _ShellValueReader(line, found.end(), found["name"], exported=bool(found["export"]))
    value = reader.read_value()
    rest = line[reader.at :].lstrip(BLANK)
    if rest and not rest.startswith("#"):
        raise ShellSyntaxError(found["name"], f"more text follows an unquoted space: {_IN_SINGLE_QUOTES}")
    return Assignment(found["name"], Secret(value), found.end(), reader.at)


def quote(value: str) -> str:
    """Single-quote `value` for a POSIX shell. It must not contain a line break or NUL."""
    return "'" + value.replace("'", "'\\''") + "'"


class _ShellValueReader:
    """Reads one value, from just after the = to the first unquoted blank."""

    def __init__(self, line: str, at: int, name: str, *, exported: bool) -> None:
        self.line = line
        self.at = at
        self.name = name
        # `export` is a command: its arguments undergo pathname and brace expansion, an assignment does not.
        self.special = _OPERATORS + (_PATTERNS if exported else "")

    def read_value(self) -> str:
        pieces: list[str] = []
        while self.at < len(self.line) and self.line[self.at] not in BLANK:
            pieces.append(self._read_piece())
        return "".join(pieces)

    def _read_piece(self) -> str:
        char = self.line[self.at]
        if char == "'":
            return self._read_single_quoted()
        if char == '"':
            return self._read_double_quoted()
        if char == "\\":
            return self._read_escaped_character()
        self._reject_expansion(char)
        if char in self.special:
            raise self._syntax_error(f"an unquoted {char}, which is special to a shell: {_IN_SINGLE_QUOTES}")
        if char == "~" and self.line[self.at - 1] in "=:":
            raise self._syntax_error(f"an unquoted ~, which a shell may expand: {_IN_SINGLE_QUOTES}")
        self.at += 1
        return char

    def _read_single_quoted(self) -> str:
        end = self.line.find("'", self.at + 1)
        if end < 0:
            raise self._unclosed_quote_error("single")
        piece = self.line[self.at + 1 : end]
        self.at = end + 1
        return piece

    def _read_double_quoted(self) -> str:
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
                self._reject_expansion(char)
            pieces.append(char)
            self.at += 1
        raise self._unclosed_quote_error("double")

    def _read_escaped_character(self) -> str:
        if self.at + 1 == len(self.line):
            raise self._syntax_error("a \\ at the end of the line: put the whole value on one line")
        self.at += 2
        return self.line[self.at - 1]

    def _reject_expansion(self, char: str) -> None:
        if self.line.startswith(("$'", '$"'), self.at) and char == "$":
            raise self._syntax_error(f"$ before a quote, which not every shell supports: {_IN_SINGLE_QUOTES}")
        if char in "$`":
            raise self._syntax_error(f"an unescaped {char}, which a shell expands: {_IN_SINGLE_QUOTES}")

    def _unclosed_quote_error(self, kind: str) -> ShellSyntaxError:
        return self._syntax_error(f"unterminated {kind} quote: close it, and put the whole value on one line")

    def _syntax_error(self, text: str) -> ShellSyntaxError:
        return ShellSyntaxError(self.name, text)


# --- Loading and parsing ---


MAX_BYTES = 65_536
"""Size limit of a credentials file; the nine standard lines need 600 bytes."""

_OWN_PREFIXES = ("POSTGRES_", "PGBOUNCER_", "RAFT_", "PATRONI_")
_NOT_UTF8 = re.compile("[\ud800-\udfff]")
_FIX_HINT = "correct the file, then: kbpg credentials show"
_SET_HINT = "change the encrypted file with kbpg credentials set NAME, or kbpg credentials unset NAME"


@dataclass(frozen=True)
class ParsedCredentialsFile:
    """A parsed, valid credentials file.

    `text` is the whole file, and `values` has kbpg's variables. `lines` (1-based) and `spans` (offsets in `text`,
    including quotes) locate their values. `mode` is the file's permission bits, or None. `extra_secrets` are those
    that the file should hold in addition to `NAMES`. `for_shells` is false if the file's encoding or line endings
    differ from `text`: kbpg can read it, but a shell would see different values.
    """

    path: Path
    text: Secret
    values: Mapping[str, Secret]
    lines: Mapping[str, int]
    spans: Mapping[str, tuple[int, int]]
    mode: int | None = None
    extra_secrets: ExtraSecrets = NO_EXTRA_SECRETS
    for_shells: bool = True

    @property
    def expected_names(self) -> tuple[str, ...]:
        return (*NAMES, *self.extra_secrets.names)

    @property
    def missing_names(self) -> tuple[str, ...]:
        """The variables for which `complete_credentials` would generate a value."""
        return tuple(name for name in self.expected_names if name not in self.values)

    @property
    def missing_needed_names(self) -> tuple[str, ...]:
        return tuple(filter(self.extra_secrets.is_needed, self.missing_names))

    @property
    def has_only_external_secrets(self) -> bool:
        """Whether the file has only external secrets, which the user wrote before the cluster had credentials."""
        return not any(name in self.values for name in NAMES)

    @property
    def is_encrypted(self) -> bool:
        """Whether the file is encrypted. Its mode then does not matter, and is None."""
        return storage.is_encrypted(self.path)

    @property
    def is_accessible_to_others(self) -> bool:
        return self.mode is not None and bool(self.mode & 0o077)


def load(
    path: str | os.PathLike[str], extra_secrets: ExtraSecrets = NO_EXTRA_SECRETS
) -> ParsedCredentialsFile | None:
    """Load the file `path`; None if it does not exist. `extra_secrets` has the secrets needed in addition to `NAMES`.

    Nothing is run or changed; loose permissions are only reported, by `is_accessible_to_others`. Raises
    CredentialsError listing every error, or if `path` is not a readable file (a directory, a dangling link).
    """
    file = storage.locate(Path(path))
    try:
        data, status = storage.read_with_stat(file, None if storage.is_encrypted(file) else MAX_BYTES + 1)
        if not stat.S_ISREG(status.st_mode):
            raise CredentialsError(
                f"{file}: expected a file, found {_describe_file_type(status.st_mode)}",
                hint="move it elsewhere, or set credentials: in the inventory to another file",
            )
        data = storage.decode(file, data)
    except FileNotFoundError as exc:
        if file.is_symlink():
            raise CredentialsError(
                f"{file}: is a symbolic link to {file.readlink()}, which does not exist",
                hint="mount or restore what the link points to, or remove the link",
            ) from exc
        return None
    except OSError as exc:
        raise CredentialsError(f"{file}: cannot be read: {_describe_read_error(exc)}") from exc
    if len(data) > MAX_BYTES:
        raise CredentialsError(f"{file}: too large for a credentials file (more than {MAX_BYTES} bytes)")
    try:
        text = decode_text(data, errors="surrogateescape")
    except EncodingError as exc:
        raise CredentialsError(
            f"{file}:{exc.line}: {exc}", hint=_FIX_HINT
        ) from None  # the cause quotes part of the file
    mode = None if storage.is_encrypted(file) else stat.S_IMODE(status.st_mode)
    found = parse(text, path=file, mode=mode, extra_secrets=extra_secrets)
    return replace(found, for_shells=text.encode("utf-8") == data)


def parse(
    text: str,
    *,
    path: str | os.PathLike[str],
    mode: int | None = None,
    extra_secrets: ExtraSecrets = NO_EXTRA_SECRETS,
) -> ParsedCredentialsFile:
    """Parse `text` as if it had been read from `path`. Raises CredentialsError listing every error.

    Bytes that are not UTF-8 are expected as surrogates (Python's `surrogateescape`). Variables that are not kbpg's
    are checked only for shell syntax.
    """
    reading = _FileParser((*NAMES, *extra_secrets.external))
    offset = 0
    for number, line in enumerate(text.split("\n"), 1):
        reading.parse_line(number, offset, line)
        offset += len(line) + 1
    last_line = text.rstrip("\n").count("\n") + 1
    external_only = any(name in reading.lines for name in extra_secrets.external) and not any(
        n in reading.lines for n in NAMES
    )
    for name in () if external_only else REQUIRED:
        if name not in reading.lines and extra_secrets.is_needed(name):
            reading.add_problem(
                last_line, name, "missing: add it (kbpg generates it only if the file does not exist)"
            )
    for name in extra_secrets.user_supplied_names:
        if name not in reading.lines:
            reading.add_problem(last_line, name, f"missing: {_ADD_LINE_HINT.format(name)}")
    if problems := sorted(reading.problems, key=lambda problem: problem[0]):
        raise CredentialsError(
            "\n".join(f"{os.fspath(path)}:{number}: {problem}" for number, problem in problems),
            hint=_SET_HINT if storage.is_encrypted(Path(path)) else _FIX_HINT,
        )
    return ParsedCredentialsFile(
        Path(path), Secret(text), reading.values, reading.lines, reading.spans, mode, extra_secrets
    )


_ADD_LINE_HINT = "add the line {}='…', with the value from the provider of that service"


def raise_if_user_secrets_needed(path: str | os.PathLike[str], extra_secrets: ExtraSecrets) -> None:
    """Raise CredentialsError if only the user can supply one of `extra_secrets`. Call it if there is no file."""
    if extra_secrets.user_supplied_names:
        raise CredentialsError(
            "\n".join(
                f"{os.fspath(path)}: {name}: missing: {_ADD_LINE_HINT.format(name)}"
                for name in extra_secrets.user_supplied_names
            ),
            hint=_SET_HINT
            if storage.has_members(Path(path).parent)
            else "create the file with only these lines; kbpg adds the passwords",
        )


@dataclass
class _FileParser:
    """The parser's state. A line with an error still counts as defining its variable.

    `known` lists kbpg's variables, except for role passwords.
    """

    known: tuple[str, ...]
    values: dict[str, Secret] = field(default_factory=dict)
    lines: dict[str, int] = field(default_factory=dict)
    spans: dict[str, tuple[int, int]] = field(default_factory=dict)
    problems: list[tuple[int, str]] = field(default_factory=list)

    def add_problem(self, number: int, name: str | None, text: str) -> None:
        self.problems.append((number, f"{name}: {text}" if name else text))

    def parse_line(self, number: int, offset: int, line: str) -> None:
        try:
            self._require_text(line)
            found = parse_assignment(line)
        except ShellSyntaxError as exc:
            self.add_problem(number, self._name_if_safe_to_show(exc.name), str(exc))
            self._record_line_number(number, exc.name)
            return
        if found:
            self._record_assignment(number, offset, found)

    def _record_assignment(self, number: int, offset: int, found: Assignment) -> None:
        name = found.name
        if not self._is_kbpg_variable(name):
            if self._resembles_kbpg_variable(name):
                self.add_problem(number, name, self._describe_unknown_variable(name))
                self._record_line_number(number, self._closest_known_name(name))
            return
        if name in self.lines:
            self.add_problem(number, name, f"duplicate variable, first set in line {self.lines[name]}")
            return
        self._record_line_number(number, name)
        self.values[name] = found.value
        self.spans[name] = (offset + found.start, offset + found.end)
        for text in value_problems(name, found.value):
            self.add_problem(number, name, text)

    def _record_line_number(self, number: int, name: str | None) -> None:
        if name and self._is_kbpg_variable(name):
            self.lines.setdefault(name, number)

    def _require_text(self, line: str) -> None:
        names = (name for name in self.known if re.match(rf"[ \t]*(export[ \t]+)?{name}=", line))
        if _NOT_UTF8.search(line):
            raise ShellSyntaxError(next(names, None), "not UTF-8: save the file as UTF-8")
        if "\0" in line:
            raise ShellSyntaxError(next(names, None), "contains a NUL byte, which shells cannot store")

    def _name_if_safe_to_show(self, name: str | None) -> str | None:
        """Return `name` only if it looks like kbpg's: any other may be part of a secret pasted into the file."""
        return name if name and (name in self.known or self._resembles_kbpg_variable(name)) else None

    def _is_kbpg_variable(self, name: str) -> bool:
        return name in self.known or ROLE_PASSWORD_PATTERN.fullmatch(name) is not None

    def _resembles_kbpg_variable(self, name: str) -> bool:
        if name in EXTERNAL_SECRET_NAMES:  # valid, but not needed by this inventory
            return False
        return name.upper().startswith(_OWN_PREFIXES) or self._closest_known_name(name) is not None

    def _closest_known_name(self, name: str) -> str | None:
        return next(iter(difflib.get_close_matches(name.upper(), self.known, 1, 0.8)), None)

    def _describe_unknown_variable(self, name: str) -> str:
        nearest = self._closest_known_name(name)
        if nearest:
            return f"unknown variable: did you mean {nearest}?"
        known = ", ".join(self.known)
        return f"unknown variable: expected one of {known}, or a name that does not resemble kbpg's"


def value_problems(name: str, value: Secret) -> Iterator[str]:
    if name in USERS:
        return user_name_problems(value.reveal())
    if name in EXTERNAL_SECRET_NAMES:
        return external_secret_problems(value.reveal())
    return password_problems(name, value)


def _describe_file_type(mode: int) -> str:
    kinds = {stat.S_IFDIR: "a directory", stat.S_IFIFO: "a named pipe", stat.S_IFSOCK: "a socket"}
    return kinds.get(stat.S_IFMT(mode), "a device")


def _describe_read_error(exc: OSError) -> str:
    if exc.errno == errno.EACCES:
        return f"permission denied for user {os.geteuid()}"
    return describe_os_error(exc)


# --- Building credentials from a file ---


def complete_credentials(found: ParsedCredentialsFile) -> Credentials:
    """Return the file's credentials, generating missing passwords. The caller must then write the file."""
    superuser, app_user = (found.values[name].reveal() for name in USERS)
    return generate(superuser, app_user, found.extra_secrets, found.values)


def check_users_match_inventory(found: ParsedCredentialsFile, *, superuser: str, app_user: str) -> None:
    """Raise CredentialsError if the user names in the file differ from those in the inventory."""
    expected = {"POSTGRES_SUPERUSER": superuser, "POSTGRES_APP_USER": app_user}
    problems = [
        f"{found.path}:{found.lines[name]}: {name}: is {found.values[name].reveal()}, "
        f"but cluster.{USERS[name]} in the inventory is {user}"
        for name, user in expected.items()
        if name in found.values and found.values[name].reveal() != user
    ]
    if problems:
        raise CredentialsError("\n".join(problems), hint="use the same user names in both files")


# --- Rendering and writing ---


_HEADER = """\
# Credentials of the PostgreSQL cluster, generated by kbpg. Keep a copy in a safe place.
# One NAME='value' per line, in shell syntax (. ./postgres.env).
"""
_ADDED = "# added by kbpg\n"


def render(credentials: Credentials, existing: ParsedCredentialsFile | None = None) -> Secret:
    """Return the text of the file, which any POSIX shell can source.

    With `existing`, only the values that differ from `credentials` are replaced, and missing variables that
    `credentials` has are appended. So the same credentials return `existing.text` unchanged.
    """
    values = credentials.values()
    if existing is None:
        return Secret(_HEADER + "".join(_format_assignment(name, value) for name, value in values.items()))
    text = existing.text.reveal()
    for name, (start, end) in sorted(existing.spans.items(), key=lambda item: item[1], reverse=True):
        if existing.values[name] != values.get(name, existing.values[name]):
            text = text[:start] + quote(values[name].reveal()) + text[end:]
    missing = [name for name in existing.missing_names if name in values]
    if not missing:
        return Secret(text)
    line_end = "" if text.endswith("\n") else "\n"
    return Secret(
        text + line_end + _ADDED + "".join(_format_assignment(name, values[name]) for name in missing)
    )


def write(path: str | os.PathLike[str], text: Secret) -> None:
    """Atomically write `text` to `path` with mode 0600, creating a missing directory with mode 0700.

    A symbolic link is followed, not replaced. Raises CredentialsError; the file is then unchanged.
    """
    file = Path(os.path.realpath(storage.plain_path(Path(path))))
    keys = storage.recipients(file.parent, file, Path(str(file).removesuffix(".new")))
    with storage.writing(file.parent, path):
        storage.write(file, text.reveal().encode("utf-8"), keys)


def _format_assignment(name: str, value: Secret) -> str:
    return f"{name}={quote(value.reveal())}\n"
