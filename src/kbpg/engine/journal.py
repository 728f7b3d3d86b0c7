"""The journal: every command run on a host, as one JSON object per line, without secrets or standard input.

The first line records who ran which kbpg command (`event: begin`), and the last line the result (`event: end`).
Without the last line, that kbpg was killed or is still running; a running one holds a lock (flock) on the file.
"""

import base64
import contextlib
import fcntl
import json
import math
import os
import queue
import re
import shlex
import socket
import stat
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from pathlib import Path
from typing import Any
from urllib.parse import quote, quote_plus

import yaml

from kbpg.common.errors import KbpgError, describe_os_error
from kbpg.common.local import create_state_directory, current_username, is_locked
from kbpg.common.parallel import awaited_pool
from kbpg.common.secret import MASK, Secret, mask_sql_passwords
from kbpg.common.version import kbpg_version
from kbpg.credentials.model import all_secrets
from kbpg.inventory.build_args import secret_args
lazy from kbpg.engine.context import Context

# --- Parsing ---
# A journal may come from an older kbpg (no begin and end lines), be truncated or corrupt, or not be ours at all.
# Unreadable lines are counted and never raise. The content is not trusted: control characters are escaped.


_READ_ONLY_COMMANDS = (
    ("read",),
    ("take the lock",),
    ("docker", "version"),
    ("docker", "inspect"),
    ("docker", "image", "inspect"),
    ("docker", "ps"),
    ("docker", "images"),
    ("docker", "logs"),
    ("docker", "exec", "-i", "kbpg-query-history"),
    ("systemctl", "is-active"),
    ("test",),
    ("stat",),
    ("apt-cache",),
    ("journalctl",),
    ("PATCH", "/config", '{"kbpg_wakes_patroni": null}'),
)
"""Prefixes of commands that are known to change nothing. The last one only wakes Patroni."""


@dataclass(frozen=True)
class JournalEntry:
    """One command on a host, or one request to a service there: start time (UTC), status, duration and bytes.

    `status` is the exit status (0 for success), or the reason why there is none.
    """

    time: datetime
    host: str
    command: tuple[str, ...]
    status: int | str
    seconds: float
    sent: int = 0
    received: int = 0

    @property
    def is_read_only(self) -> bool:
        """Return whether the command is known to change nothing. For all others, the journal cannot tell."""
        reads_log = self.command[:2] == ("sh", "-c") and self.command[3:4] == ("docker-logs",)
        return reads_log or any(self.command[: len(words)] == words for words in _READ_ONLY_COMMANDS)


@dataclass(frozen=True)
class RunRecord:
    """One journal, that is, one run of kbpg.

    `id` is the file name without its suffix, and `started` is in UTC. These fields are None if the file lacks them:
    `who` (user@host of the controller), `sudo_user` (who ran sudo), `kbpg` (version), `arguments`, `inventory`, and
    from the last line `code`, `ending` (the reason for a failure, else empty) and `seconds`. `damaged` counts the
    unreadable lines, and `running` is whether that kbpg is still running.
    """

    id: str
    started: datetime
    command: str
    who: str | None = None
    sudo_user: str | None = None
    kbpg: str | None = None
    arguments: tuple[str, ...] | None = None
    inventory: str | None = None
    code: int | None = None
    ending: str | None = None
    seconds: float | None = None
    entries: tuple[JournalEntry, ...] = ()
    damaged: int = 0
    running: bool = False

    @property
    def hosts(self) -> tuple[str, ...]:
        """Return the hosts that a command ran on, in order."""
        return tuple(dict.fromkeys(entry.host for entry in self.entries))

    @property
    def modifying_command_count(self) -> int:
        """Return how many commands may have changed something."""
        return sum(not entry.is_read_only for entry in self.entries)

    @property
    def duration_seconds(self) -> float:
        """Return the duration of the run or, without an end line, the time until its last command finished."""
        if self.seconds is not None:
            return self.seconds
        ends = [entry.time + timedelta(seconds=entry.seconds) for entry in self.entries]
        return max(0.0, (max(ends, default=self.started) - self.started).total_seconds())

    def filter_entries(self, hosts: Iterable[str] = (), *, acts: bool = False) -> RunRecord:
        """Return a copy with only the commands on these hosts (default: all). `acts` omits read-only commands."""
        selected = frozenset(hosts)
        kept = (
            entry
            for entry in self.entries
            if (not selected or entry.host in selected) and not (acts and entry.is_read_only)
        )
        return replace(self, entries=tuple(kept))


def parse_journal(name: str, text: str, *, running: bool = False) -> RunRecord:
    """Parse `text`, the content of the journal file `name` (`<UTC time>-<command>-<pid>.jsonl`).

    Commands are sorted by start time. Raises `ValueError` if the name has another format.
    """
    stem = name.removesuffix(".jsonl")
    when, _, rest = stem.partition("-")
    started = datetime.strptime(when, "%Y%m%dT%H%M%SZ").replace(tzinfo=UTC)
    record = RunRecord(_parse_string(stem), started, _parse_string(rest.rpartition("-")[0]), running=running)
    entries: list[JournalEntry] = []
    for line in text.split("\n"):
        if not line:
            continue
        try:
            record = _apply_line_to_record(record, json.loads(line), entries)
        except ValueError, KeyError, TypeError, OverflowError, RecursionError:
            record = replace(record, damaged=record.damaged + 1)
    return replace(record, entries=tuple(sorted(entries, key=lambda entry: entry.time)))


def _apply_line_to_record(record: RunRecord, line: Any, entries: list[JournalEntry]) -> RunRecord:
    """Return the record updated from one line. A command is appended to `entries` instead."""
    if not isinstance(line, dict):
        raise TypeError(type(line).__name__)
    event = line.get("event")
    if event is None:
        entries.append(_parse_entry(line))
        return record
    if event == "begin":
        return replace(
            record,
            started=_parse_timestamp(line["time"]),
            who=_parse_string(line["who"]),
            sudo_user=_parse_string(line["sudo_user"]) if "sudo_user" in line else None,
            kbpg=_parse_string(line["kbpg"]),
            arguments=_parse_string_list(line["arguments"]),
            inventory=_parse_string(line["inventory"]),
        )
    if event == "end":
        seconds = _parse_seconds(line["seconds"])
        code = _parse_int(line["exit"])
        ending = _parse_string(line["ending"])
        return replace(record, seconds=seconds, code=code, ending=ending)
    # an event from a newer kbpg
    raise ValueError(event)


def _parse_entry(line: dict[str, Any]) -> JournalEntry:
    status = line["status"]
    return JournalEntry(
        _parse_timestamp(line["time"]),
        _parse_string(line["host"]),
        _parse_string_list(line["command"]),
        _parse_string(status) if isinstance(status, str) else _parse_int(status),
        _parse_seconds(line["seconds"]),
        _parse_int(line.get("sent", 0)),
        _parse_int(line.get("received", 0)),
    )


def _parse_string(value: Any) -> str:
    """Return a string with unprintable characters escaped, except newlines and tabs. Raises `TypeError`."""
    if not isinstance(value, str):
        raise TypeError(type(value).__name__)
    return "".join(c if c.isprintable() or c in "\n\t" else ascii(c)[1:-1] for c in value)


def _parse_string_list(value: Any) -> tuple[str, ...]:
    if not isinstance(value, list):
        raise TypeError(type(value).__name__)
    return tuple(map(_parse_string, value))


def _parse_int(value: Any) -> int:
    if type(value) is not int:
        raise TypeError(type(value).__name__)
    return value


def _parse_seconds(value: Any) -> float:
    if type(value) not in (int, float) or not math.isfinite(value) or not 0 <= value < 1e9:
        raise ValueError("invalid number of seconds")
    return float(value)


def _parse_timestamp(value: Any) -> datetime:
    """Return a time in UTC; raises `ValueError` and `TypeError`."""
    found = datetime.fromisoformat(_parse_string(value))
    if found.tzinfo is None or not 2000 <= found.year < 2200:
        raise ValueError("timestamp is out of range or has no time zone")
    return found.astimezone(UTC)


def matching_runs(name: str, ids: Sequence[str]) -> list[str]:
    """Return the `ids` that `name` selects: the newest for `last`, else an exact match, else all with that prefix.

    The time may be given as it is displayed: 2026-11-28T06:10:03Z.
    """
    if name == "last":
        return list(ids[:1])
    date, colon, rest = name.partition("Z")
    short = date.replace("-", "").replace(":", "").replace(" ", "T") + colon + rest
    exact = [each for each in ids if each in (name, short)]
    return exact or [each for each in ids if short and each.startswith(short)]


# --- Redaction ---
# A second line of defence: output and journals should contain no secrets in the first place. Each secret is matched
# in every encoding that kbpg, or a program that it runs, may give it.


MIN_SECRET_LENGTH = 4
"""Shorter values are not redacted, because they would match too much ordinary text."""


MIN_BUILD_ARG_LENGTH = 16
"""A shorter build argument is more likely a word, such as `noninteractive`, than a token."""
MIN_KEY_LINE_LENGTH = 16
"""Minimum length of a key line to redact (96 bits). Only the last line can be shorter, and it reveals little."""
_PEM_PRIVATE_KEY = re.compile(
    r"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\Z)", re.DOTALL
)
"""Any PEM private key. A truncated key matches up to the end of the text."""


class Redactor:
    """Masks secrets in text. It is thread-safe, and secrets may be added at any time."""

    def __init__(self, secrets: Iterable[Secret] = (), *, keys: Iterable[Secret] = ()) -> None:
        """`keys` are PEM private keys, each line of which is a secret. Unknown PEM keys are masked as well."""
        self._spellings = frozenset(line for key in keys for line in _pem_body_lines(key.reveal()))
        self._pattern: re.Pattern[str] | None = None
        self._lock = threading.Lock()
        self.add(secrets)

    @classmethod
    def from_context(cls, context: Context) -> Redactor:
        """Return a redactor for all secrets in `context`, including the old passwords of an unfinished rotation."""
        client = context.etcd_certificates.client if context.etcd_certificates else None
        keys = (*context.pki.private_keys(), *([client.key] if client else ()))
        arguments = secret_args(context.inventory.build.args).values()
        secrets = [Secret(value) for value in arguments if len(value) >= MIN_BUILD_ARG_LENGTH]
        secrets += all_secrets(context.credentials)
        if context.credentials.previous:
            secrets += all_secrets(context.credentials.previous)
        return cls(secrets, keys=keys)

    def add(self, secrets: Iterable[Secret]) -> None:
        more = frozenset[str]().union(*(_secret_variants_to_mask(secret.reveal()) for secret in secrets))
        with self._lock:
            spellings = self._spellings | more
            # Longest first: one variant may be a prefix of another.
            ordered = sorted(spellings, key=len, reverse=True)
            self._pattern = re.compile("|".join(map(re.escape, ordered))) if ordered else None
            self._spellings = spellings

    def mask(self, text: str) -> str:
        """Replace every encoding of every secret, and any password in an SQL statement, with `***`."""
        pattern = self._pattern
        return mask_sql_passwords(_PEM_PRIVATE_KEY.sub(MASK, pattern.sub(MASK, text) if pattern else text))


def _pem_body_lines(pem: str) -> Iterator[str]:
    """Yield the base64 lines of a key. They contain no character that a shell, JSON, YAML or SQL would quote."""
    for line in pem.splitlines():
        if len(line) >= MIN_KEY_LINE_LENGTH and "-" not in line:
            yield line


@lru_cache(maxsize=256)  # takes 1 ms per secret, and a command has several redactors with the same secrets
def _secret_variants_to_mask(value: str) -> frozenset[str]:
    return frozenset(spelling for spelling in _encoded_variants(value) if len(spelling) >= MIN_SECRET_LENGTH)


def _encoded_variants(value: str) -> Iterator[str]:
    """Yield `value` raw, quoted for each language, encoded, and quoted by one or two shells."""
    for spelling in {value, *_quoted_variants(value)}:
        yield spelling
        once = _escape_shell_quotes(spelling)
        yield once
        yield _escape_shell_quotes(once)
        yield spelling.replace("'", "'\\''")
    yield from _base64_variants(value)


def _quoted_variants(value: str) -> Iterator[str]:
    """Yield `value` escaped for each language that kbpg writes, without the surrounding quotes."""
    yield quote(value, safe="")
    yield quote(value)
    yield quote_plus(value)
    yield value.replace("'", "''")  # SQL, YAML in single quotes
    yield value.replace("\\", "\\\\").replace("'", "''")  # SQL, E'…'
    yield value.replace("\\", "\\\\").replace("'", "\\'")  # libpq's conninfo
    yield value.replace("\\", "\\\\").replace(":", "\\:")  # pgpass
    yield value.replace('"', '""')  # PgBouncer's userlist.txt, SQL identifiers
    yield value.replace("$", "$$")
    yield repr(value)[1:-1]
    yield json.dumps(value)[1:-1]
    yield json.dumps(value, ensure_ascii=False)[1:-1]
    for unicode in (True, False):
        yield yaml.safe_dump(value, default_style='"', width=sys.maxsize, allow_unicode=unicode).strip()[1:-1]


def _escape_shell_quotes(text: str) -> str:
    """Return `text` as `shlex.quote` escapes it, without the surrounding quotes."""
    return text.replace("'", "'\"'\"'")


def _base64_variants(value: str) -> Iterator[str]:
    """Yield the base64 encodings of `value`, on its own and embedded in other data.

    If the value starts one or two bytes into a three-byte group, the characters that it shares with its neighbours
    are omitted.
    """
    data = value.encode("utf-8", "surrogatepass")
    for encode in (base64.b64encode, base64.urlsafe_b64encode):
        yield encode(data).decode()
        for offset in range(3):
            whole = encode(b"\0" * offset + data).decode().rstrip("=")
            first = (offset * 8 + 5) // 6
            last = (offset + len(data)) * 8 // 6
            if last - first >= 2 * MIN_SECRET_LENGTH:
                yield whole[first:last]


# --- Writing ---


MAX_ARGUMENT_LENGTH = 2000
"""Maximum number of characters written per argument. The rest of a long script is of no use."""
MAX_JOURNALS = 200
"""Number of journal files to keep. A large one has about 70 kB, so they take about 14 MB at most."""
JOURNAL_NAME = re.compile(r"\d{8}T\d{6}Z-.*\d+\.jsonl")
"""Journal file names: UTC time, command and process id."""
MAX_WATCH_JOURNALS = 20
"""How many of them may be from `monitoring watch`, whose hundreds of files a day would displace those of users."""
_WATCH_JOURNAL_NAME = re.compile(r"[^-]+-monitoring-watch-\d+\.jsonl")


CommandWatcher = Callable[[str, str, int | str, float], None]
"""Receives the host, the masked text, the status and the seconds of each command (`-v`)."""


def run_metadata(arguments: Sequence[str], inventory: Path) -> dict[str, object]:
    """Return the fields of a journal's first line: user, kbpg version, arguments and inventory.

    `arguments` are already free of secrets. `sudo_user` is the user who ran sudo, from $SUDO_USER.
    """
    sudo = os.environ.get("SUDO_USER")
    return {
        "who": f"{current_username()}@{socket.gethostname()}",
        **({"sudo_user": sudo} if sudo else {}),
        "kbpg": kbpg_version(),
        "arguments": list(arguments),
        "inventory": str(inventory.absolute()),
    }


class Journal(contextlib.AbstractContextManager["Journal"]):
    """Records commands. It is thread-safe, and a context manager that closes the file.

    The file is `<UTC time>-<command>-<pid>.jsonl` in `directory`. It is created with the first command, so a run that
    contacts no host leaves no file. Only the owner can access the directory and the file (0700, 0600). Creating a
    file deletes the oldest ones beyond `MAX_JOURNALS`.
    """

    def __init__(
        self,
        directory: Path,
        command: str,
        redactor: Redactor,
        about: Mapping[str, object] | None = None,
        watcher: CommandWatcher | None = None,
    ) -> None:
        """Prepare the journal of `command`. `about` is the optional first line, from `run_metadata`."""
        self._started = started = datetime.now(UTC)
        self._about = dict(about or {})
        name = re.sub(r"[^A-Za-z0-9.]+", "-", command).strip("-")
        self.path = directory / f"{started:%Y%m%dT%H%M%SZ}-{name}-{os.getpid()}.jsonl"
        self._made = False
        self._redactor = redactor
        self._watcher = watcher
        self._lock = threading.Lock()
        self._descriptor: int | None = None

    def __exit__(self, *exc: object) -> None:
        self.close()

    def mask(self, text: str) -> str:
        return self._redactor.mask(text)

    def record(
        self,
        host: str,
        command: Sequence[str],
        *,
        status: int | str,
        seconds: float,
        sent: int = 0,
        received: int = 0,
    ) -> None:
        """Record a command that has just finished: its status (or why it has none), duration and bytes transferred.

        The recorded time is its start time. Raises `KbpgError` if the journal cannot be written.
        """
        entry = {
            "time": _timestamp_seconds_ago(seconds),
            "host": host,
            "command": [_truncate_argument(self.mask(word)) for word in command],
            "status": status,
            "seconds": round(seconds, 4),
            "sent": sent,
            "received": received,
        }
        self._write(entry)
        if self._watcher:
            self._watcher(host, self.mask(shlex.join(command)), status, seconds)

    def record_exit(self, code: int, ending: str) -> None:
        """Record kbpg's exit code and the reason for a failure (empty on success), and close the file.

        No file is created if no command was recorded. Raises `KbpgError` if the journal cannot be written.
        """
        if not self._made:
            return
        seconds = (datetime.now(UTC) - self._started).total_seconds()
        entry = {
            "event": "end",
            "time": _timestamp_seconds_ago(0),
            "exit": code,
            "seconds": round(seconds, 3),
        }
        self._write({**entry, "ending": _truncate_argument(self.mask(ending))})
        self.close()

    def close(self) -> None:
        """Close the file. The next record reopens it."""
        with self._lock:
            if self._descriptor is not None:
                os.close(self._descriptor)
                self._descriptor = None

    def _write(self, entry: Mapping[str, object]) -> None:
        with self._lock:
            try:
                os.write(self._open(), _encode_json_line(entry))
            except OSError as exc:
                raise KbpgError(f"could not write journal {self.path}: {exc.strerror}") from exc

    def _open(self) -> int:
        if self._descriptor is None:
            create_state_directory(self.path.parent)
            flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC
            self._descriptor = os.open(self.path, flags, 0o600)
            # The lock tells readers that kbpg is still running; a file system without locks is not an error
            with contextlib.suppress(OSError):
                fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            _delete_old_journals(self.path)
            if self._about and not self._made:
                os.write(self._descriptor, self._format_begin_event())
            self._made = True
        return self._descriptor

    def _format_begin_event(self) -> bytes:
        masked = {
            name: [self.mask(str(word)) for word in value]
            if isinstance(value, list)
            else self.mask(str(value))
            for name, value in self._about.items()
        }
        started = self._started.isoformat(timespec="milliseconds").replace("+00:00", "Z")
        return _encode_json_line({"event": "begin", "time": started, **masked})


def _encode_json_line(entry: Mapping[str, object]) -> bytes:
    return f"{json.dumps(entry, ensure_ascii=False)}\n".encode(errors="replace")


def _delete_old_journals(new: Path) -> None:
    """Delete the oldest journals in the directory of `new`, beyond `MAX_JOURNALS` or `MAX_WATCH_JOURNALS`.

    Other files are not touched.
    """
    # Names sort by time. A user without permission to delete them can still run kbpg
    with contextlib.suppress(OSError):
        names = sorted(each.name for each in new.parent.iterdir() if JOURNAL_NAME.fullmatch(each.name))
        watches = [name for name in names if _WATCH_JOURNAL_NAME.fullmatch(name)][:-MAX_WATCH_JOURNALS]
        kept = [name for name in names if name not in watches][-MAX_JOURNALS:]
        for name in set(names).difference(kept):
            if name != new.name:
                (new.parent / name).unlink(missing_ok=True)


def _timestamp_seconds_ago(seconds: float) -> str:
    """Return the time `seconds` ago, in ISO 8601 and UTC."""
    then = datetime.now(UTC) - timedelta(seconds=seconds)
    return then.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _truncate_argument(word: str) -> str:
    excess = len(word) - MAX_ARGUMENT_LENGTH
    return f"{word[:MAX_ARGUMENT_LENGTH]}… {excess} more characters" if excess > 0 else word


# --- Reading the journal directory ---


MAX_READ_BYTES = 64 << 20
"""Bytes to read from one file, since `status --watch` may write for days. The rest counts as one damaged line."""


class UnreadableJournal(KbpgError):
    """A journal cannot be read. The message gives the reason."""


def list_journal_files(directory: Path) -> list[str]:
    """Return the names of the journal files in `directory`, newest first.

    A missing directory has none. Raises `UnreadableJournal`.
    """
    try:
        found = [each.name for each in directory.iterdir() if JOURNAL_NAME.fullmatch(each.name)]
    except FileNotFoundError:
        return []
    except OSError as problem:
        raise UnreadableJournal(f"{directory}: {describe_os_error(problem)}") from problem
    return sorted(found, reverse=True)


def read_journal(directory: Path, name: str) -> RunRecord:
    """Return one journal. Raises `UnreadableJournal`."""
    path = directory / name
    try:
        # O_NONBLOCK: a named pipe of that name would wait for a writer
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK | os.O_NOFOLLOW)
        with os.fdopen(descriptor, "rb") as file:
            if not stat.S_ISREG(os.fstat(descriptor).st_mode):
                raise UnreadableJournal(f"{path}: not a regular file")
            running = is_locked(descriptor)  # by the kbpg that writes it
            data = file.read(MAX_READ_BYTES)
    except OSError as problem:
        raise UnreadableJournal(f"{path}: {describe_os_error(problem)}") from problem
    try:
        return parse_journal(name, data.decode("utf-8", "replace"), running=running)
    except ValueError as problem:
        raise UnreadableJournal(f"{path}: file name has no valid timestamp") from problem


# --- Copying a byte stream to several consumers ---


QUEUE_DEPTH = 64
"""Chunks queued per consumer before the producer blocks: at most 64 × 256 kB each."""

Consumer = Callable[[Iterator[bytes]], object]


def _read_until_shutdown(pipe: queue.Queue[bytes]) -> Iterator[bytes]:
    with contextlib.suppress(queue.ShutDown):
        while True:
            yield pipe.get()


def tee(chunks: Iterable[bytes], consumers: Sequence[Consumer]) -> None:
    """Pass every chunk to every consumer, at the pace of the slowest, and return when all have finished.

    A consumer that fails does not stop the others. Its error is raised at the end, or as soon as no consumer is left.
    If the source fails, the consumers see a truncated stream (which they detect: a partial archive does not load),
    and the source's error is raised.
    """
    pipes = [queue.Queue[bytes](QUEUE_DEPTH) for _ in consumers]

    def consume(consumer: Consumer, pipe: queue.Queue[bytes]) -> object:
        try:
            return consumer(_read_until_shutdown(pipe))
        finally:
            pipe.shutdown()

    with awaited_pool(len(consumers)) as pool:
        running = [pool.submit(consume, *pair) for pair in zip(consumers, pipes, strict=True)]
        try:
            for chunk in chunks:
                for pipe in pipes:
                    with contextlib.suppress(queue.ShutDown):  # its consumer has stopped reading
                        pipe.put(chunk)
                if all(each.done() for each in running):
                    break
        finally:
            for pipe in pipes:
                pipe.shutdown()
    for done in running:
        done.result()
