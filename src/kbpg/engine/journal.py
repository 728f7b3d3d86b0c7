"""The journal: every command run on a host, one JSON object a line, without secrets and without input.

The first line says who ran which kbpg (`event: begin`), the last how that ended (`event: end`); a file without the
last is of a kbpg that still runs, which then has a lock on it (flock), or was killed. `read` reads one.
"""

from __future__ import annotations

import base64
import contextlib
import fcntl
import json
import math
import os
import queue
import re
import socket
import stat
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, quote_plus

import yaml

from kbpg import __version__
from kbpg.credentials.model import all_secrets
from kbpg.errors import KbpgError
from kbpg.local import is_locked, user
from kbpg.secret import MASK, Secret, without_passwords

if TYPE_CHECKING:
    from kbpg.engine.context import Context


# --- Journals, read: who ran what, on which hosts, and how that ended ---
# A journal may be of an older kbpg (without the lines that say who and how), cut off, damaged, or not ours at all:
# what cannot be read is counted, never an error. Nothing of it is trusted: texts come without control characters.


_LOOKS = (
    ("read",),
    ("take the lock",),
    ("docker", "version"),
    ("docker", "inspect"),
    ("docker", "image", "inspect"),
    ("docker", "ps"),
    ("docker", "images"),
    ("docker", "logs"),
    ("systemctl", "is-active"),
    ("test",),
    ("stat",),
    ("apt-cache",),
    ("journalctl",),
    ("PATCH", "/config", '{"kbpg_wakes_patroni": null}'),
)
"""How the commands begin of which it is known that they change nothing; the last one only wakes Patroni."""


@dataclass(frozen=True)
class JournalEntry:
    """One command on a host, or one request to a service there: when it began (UTC), status, seconds, bytes.

    `status` is 0 where it went well, else the exit status, or in words why there is none.
    """

    time: datetime
    host: str
    command: tuple[str, ...]
    status: int | str
    seconds: float
    sent: int = 0
    received: int = 0

    @property
    def looks(self) -> bool:
        """Return whether it is known to have changed nothing; of all others nobody can tell from the journal."""
        return any(self.command[: len(words)] == words for words in _LOOKS)


@dataclass(frozen=True)
class RunRecord:
    """One journal: a run of kbpg.

    `id` is the file's name without its end, `started` in UTC. What begins as None is not in the file: `who`
    (user@host of the controller), `sudo_user` (who became that user), `kbpg` (version), `arguments`, `inventory`; at
    its end `code`, `ending` (why, in words; empty where it is as it should be) and `seconds`. `damaged` are lines
    that cannot be read, `running` whether that kbpg still runs.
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
    def acts(self) -> int:
        """Return how many commands may have changed something."""
        return sum(not entry.looks for entry in self.entries)

    @property
    def took(self) -> float:
        """Return the seconds from its start to its end, or to that of the last command that is written down."""
        if self.seconds is not None:
            return self.seconds
        ends = [entry.time + timedelta(seconds=entry.seconds) for entry in self.entries]
        return max(0.0, (max(ends, default=self.started) - self.started).total_seconds())

    def only(self, hosts: Iterable[str] = (), *, acts: bool = False) -> RunRecord:
        """Return it with the commands on these hosts alone (none: all), and with `acts` without mere looks."""
        wanted = frozenset(hosts)
        kept = (
            entry
            for entry in self.entries
            if (not wanted or entry.host in wanted) and not (acts and entry.looks)
        )
        return replace(self, entries=tuple(kept))


def parse(name: str, text: str, *, running: bool = False) -> RunRecord:
    """Return the journal of the file `name` (`<UTC time>-<command>-<pid>.jsonl`) that holds `text`.

    Commands are in the order in which they began. Raises `ValueError` for a name of another kind.
    """
    stem = name.removesuffix(".jsonl")
    when, _, rest = stem.partition("-")
    started = datetime.strptime(when, "%Y%m%dT%H%M%SZ").replace(tzinfo=UTC)
    record = RunRecord(_text(stem), started, _text(rest.rpartition("-")[0]), running=running)
    entries: list[JournalEntry] = []
    for line in text.split("\n"):
        if not line:
            continue
        try:
            record = _taken(record, json.loads(line), entries)
        except (ValueError, KeyError, TypeError, OverflowError, RecursionError):
            record = replace(record, damaged=record.damaged + 1)
    return replace(record, entries=tuple(sorted(entries, key=lambda entry: entry.time)))


def _taken(record: RunRecord, line: Any, entries: list[JournalEntry]) -> RunRecord:
    """Return the record with what one line says; a command is added to `entries`."""
    if not isinstance(line, dict):
        raise TypeError(type(line).__name__)
    event = line.get("event")
    if event is None:
        entries.append(_entry(line))
        return record
    if event == "begin":
        return replace(
            record,
            started=_time(line["time"]),
            who=_text(line["who"]),
            sudo_user=_text(line["sudo_user"]) if "sudo_user" in line else None,
            kbpg=_text(line["kbpg"]),
            arguments=_words(line["arguments"]),
            inventory=_text(line["inventory"]),
        )
    if event == "end":
        seconds, code, ending = _seconds(line["seconds"]), _count(line["exit"]), _text(line["ending"])
        return replace(record, seconds=seconds, code=code, ending=ending)
    # of a newer kbpg
    raise ValueError(event)


def _entry(line: dict[str, Any]) -> JournalEntry:
    status = line["status"]
    return JournalEntry(
        _time(line["time"]),
        _text(line["host"]),
        _words(line["command"]),
        _text(status) if isinstance(status, str) else _count(status),
        _seconds(line["seconds"]),
        _count(line.get("sent", 0)),
        _count(line.get("received", 0)),
    )


def _text(value: Any) -> str:
    """Return a text with what is not to be printed escaped, but line ends and tabs; raises `TypeError`."""
    if not isinstance(value, str):
        raise TypeError(type(value).__name__)
    return "".join(c if c.isprintable() or c in "\n\t" else ascii(c)[1:-1] for c in value)


def _words(value: Any) -> tuple[str, ...]:
    if not isinstance(value, list):
        raise TypeError(type(value).__name__)
    return tuple(map(_text, value))


def _count(value: Any) -> int:
    if type(value) is not int:
        raise TypeError(type(value).__name__)
    return value


def _seconds(value: Any) -> float:
    if type(value) not in (int, float) or not math.isfinite(value) or not 0 <= value < 1e9:
        raise ValueError("no number of seconds")
    return float(value)


def _time(value: Any) -> datetime:
    """Return a time in UTC; raises `ValueError` and `TypeError`."""
    found = datetime.fromisoformat(_text(value))
    if found.tzinfo is None or not 2000 <= found.year < 2200:
        raise ValueError("no time with its zone")
    return found.astimezone(UTC)


def matching_runs(name: str, ids: Sequence[str]) -> list[str]:
    """Return the `ids` that `name` means: the newest for `last`, else the equal one, else all that begin with it.

    The time may be written as it is shown, 2026-11-28T06:10:03Z.
    """
    if name == "last":
        return list(ids[:1])
    date, colon, rest = name.partition("Z")
    short = date.replace("-", "").replace(":", "").replace(" ", "T") + colon + rest
    exact = [each for each in ids if each in (name, short)]
    return exact or [each for each in ids if short and each.startswith(short)]


# --- Masking of secrets in text that is shown or written down: belt and braces, for none should be there ---
# A secret is known in every spelling it may take on its way through kbpg and the programs kbpg runs.


SHORTEST = 4
"""Characters: a shorter value is not looked for, or every text would be full of masks."""


SHORTEST_LINE = 16
"""Characters of the lines of a key that are looked for: 96 bits. A shorter one is the last, and tells little."""
_KEY = re.compile(r"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\Z)", re.DOTALL)
"""A private key in PEM, whoever's it is; one that is cut off, to the end of the text."""


class Redactor:
    """Masks secrets in texts. Usable from several threads; secrets may be added at any time."""

    def __init__(self, secrets: Iterable[Secret] = (), *, keys: Iterable[Secret] = ()) -> None:
        """`keys` are private keys in PEM: every line of one is a secret, and so is one that nobody knows of."""
        self._spellings = frozenset(line for key in keys for line in _key_lines(key.reveal()))
        self._pattern: re.Pattern[str] | None = None
        self._lock = threading.Lock()
        self.add(secrets)

    @classmethod
    def of(cls, context: Context) -> Redactor:
        """Return what knows every secret of `context`, in an unfinished rotation the passwords of before too."""
        redactor = cls(all_secrets(context.credentials), keys=context.pki.private_keys())
        if context.former:
            redactor.add(all_secrets(context.former))
        if context.initial_data and context.initial_data.source:
            redactor.add(all_secrets(context.initial_data.source.credentials))
        return redactor

    def add(self, secrets: Iterable[Secret]) -> None:
        """Know these secrets too."""
        more = frozenset[str]().union(*(_spellings_of(secret.reveal()) for secret in secrets))
        with self._lock:
            spellings = self._spellings | more
            # The longest first: a spelling may begin with another.
            ordered = sorted(spellings, key=len, reverse=True)
            self._pattern = re.compile("|".join(map(re.escape, ordered))) if ordered else None
            self._spellings = spellings

    def mask(self, text: str) -> str:
        """Return `text` with every spelling of every secret replaced by `***`, and any password in a statement."""
        pattern = self._pattern
        return without_passwords(_KEY.sub(MASK, pattern.sub(MASK, text) if pattern else text))


def _key_lines(pem: str) -> Iterator[str]:
    """Yield the lines of base64 of a key. None of its characters is quoted by a shell, JSON, YAML or SQL."""
    for line in pem.splitlines():
        if len(line) >= SHORTEST_LINE and "-" not in line:
            yield line


@lru_cache(maxsize=256)  # 1 ms each, and a command has several redactors that know the same
def _spellings_of(value: str) -> frozenset[str]:
    return frozenset(spelling for spelling in _spellings(value) if len(spelling) >= SHORTEST)


def _spellings(value: str) -> Iterator[str]:
    """Yield how `value` looks raw, quoted for a language, encoded, and quoted by one shell or two."""
    for spelling in {value, *_quoted(value)}:
        yield spelling
        once = _in_shell(spelling)
        yield once
        yield _in_shell(once)
        yield spelling.replace("'", "'\\''")
    yield from _base64(value)


def _quoted(value: str) -> Iterator[str]:
    """Yield the inside of the quotes of each language that kbpg writes."""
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


def _in_shell(text: str) -> str:
    """Return the inside of the quotes that `shlex.quote` puts around `text`."""
    return text.replace("'", "'\"'\"'")


def _base64(value: str) -> Iterator[str]:
    """Yield what base64 makes of `value`, alone or in the middle of something else.

    Of a value that starts one or two bytes into a group of three, the characters it shares with its
    neighbours are left out.
    """
    data = value.encode("utf-8", "surrogatepass")
    for encode in (base64.b64encode, base64.urlsafe_b64encode):
        yield encode(data).decode()
        for offset in range(3):
            whole = encode(b"\0" * offset + data).decode().rstrip("=")
            first = (offset * 8 + 5) // 6
            last = (offset + len(data)) * 8 // 6
            if last - first >= 2 * SHORTEST:
                yield whole[first:last]


# --- The journal of this run, as it is written ---


LONGEST = 2000
"""Characters of one argument that are written; the rest of a long script tells nobody anything."""
KEPT = 200
"""Files that are kept, the newest ones. The largest of 635 that were looked at had 70 kB, so this is 14 MB."""
NAME = re.compile(r"\d{8}T\d{6}Z-.*\d+\.jsonl")
"""The names of journals: UTC time, command, process id."""
KEPT_WATCHES = 20
"""Of these, files of `monitoring watch`: it writes hundreds a day, which would push out what people did."""
_WATCH = re.compile(r"[^-]+-monitoring-watch-\d+\.jsonl")


def author(arguments: Sequence[str], inventory: Path) -> dict[str, object]:
    """Return what a journal's first line says: who runs which kbpg, with which arguments, on which inventory.

    `arguments` are without secrets already. `sudo_user` is who became root to do it, as sudo says.
    """
    sudo = os.environ.get("SUDO_USER")
    return {
        "who": f"{user()}@{socket.gethostname()}",
        **({"sudo_user": sudo} if sudo else {}),
        "kbpg": __version__,
        "arguments": list(arguments),
        "inventory": str(inventory.absolute()),
    }


class Journal:
    """Writes down commands; usable from several threads, and as a context manager that closes it.

    The file is `<UTC time>-<command>-<pid>.jsonl` in `directory`. It comes into being with the first command,
    so what touches no host leaves no file. Directory and file are their owner's alone (0700, 0600). A new file
    takes the place of the oldest where there are `KEPT` of them.
    """

    def __init__(
        self,
        directory: Path,
        command: str,
        redactor: Redactor,
        about: Mapping[str, object] | None = None,
    ) -> None:
        """Prepare the journal of `command`. `about` is what its first line says (`author`); there may be none."""
        self._started = started = datetime.now(UTC)
        self._about = dict(about or {})
        name = re.sub(r"[^A-Za-z0-9.]+", "-", command).strip("-")
        self.path = directory / f"{started:%Y%m%dT%H%M%SZ}-{name}-{os.getpid()}.jsonl"
        self._made = False
        self._redactor = redactor
        self._lock = threading.Lock()
        self._descriptor: int | None = None

    def __enter__(self) -> Journal:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def mask(self, text: str) -> str:
        """Return `text` with every known secret masked."""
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
        """Write down one command that ended now: its status (or why there is none), seconds, bytes to and from it.

        The time that is written is that of its start. Raises `KbpgError` when the journal cannot be written.
        """
        entry = {
            "time": _before(seconds),
            "host": host,
            "command": [_shortened(self.mask(word)) for word in command],
            "status": status,
            "seconds": round(seconds, 4),
            "sent": sent,
            "received": received,
        }
        self._write(entry)

    def end(self, code: int, ending: str) -> None:
        """Write down how kbpg ends: its exit code, and why in words, empty where it is as it should be.

        A journal without a command stays without a file. Raises `KbpgError` when it cannot be written.
        """
        if not self._made:
            return
        seconds = (datetime.now(UTC) - self._started).total_seconds()
        entry = {"event": "end", "time": _before(0), "exit": code, "seconds": round(seconds, 3)}
        self._write({**entry, "ending": _shortened(self.mask(ending))})
        self.close()

    def close(self) -> None:
        """Close the file; recording again opens it again."""
        with self._lock:
            if self._descriptor is not None:
                os.close(self._descriptor)
                self._descriptor = None

    def _write(self, entry: Mapping[str, object]) -> None:
        with self._lock:
            try:
                os.write(self._open(), _line(entry))
            except OSError as exc:
                raise KbpgError(f"the journal {self.path} cannot be written: {exc.strerror}") from exc

    def _open(self) -> int:
        if self._descriptor is None:
            self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC
            self._descriptor = os.open(self.path, flags, 0o600)
            # Whoever reads it sees by this lock that kbpg still runs; a file system without locks does not matter
            with contextlib.suppress(OSError):
                fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            _forget_oldest(self.path)
            if self._about and not self._made:
                os.write(self._descriptor, self._begin())
            self._made = True
        return self._descriptor

    def _begin(self) -> bytes:
        masked = {
            name: [self.mask(str(word)) for word in value]
            if isinstance(value, list)
            else self.mask(str(value))
            for name, value in self._about.items()
        }
        started = self._started.isoformat(timespec="milliseconds").replace("+00:00", "Z")
        return _line({"event": "begin", "time": started, **masked})


def _line(entry: Mapping[str, object]) -> bytes:
    return f"{json.dumps(entry, ensure_ascii=False)}\n".encode(errors="replace")


def _forget_oldest(new: Path) -> None:
    """Remove the journals beside `new` that are beyond `KEPT` or `KEPT_WATCHES`.

    Anything else in that directory is left alone.
    """
    # Names begin with the time; who is not allowed to remove them can still work
    with contextlib.suppress(OSError):
        names = sorted(each.name for each in new.parent.iterdir() if NAME.fullmatch(each.name))
        watches = [name for name in names if _WATCH.fullmatch(name)][:-KEPT_WATCHES]
        kept = [name for name in names if name not in watches][-KEPT:]
        for name in set(names).difference(kept):
            if name != new.name:
                (new.parent / name).unlink(missing_ok=True)


def _before(seconds: float) -> str:
    """Return the time that was so many seconds ago, in ISO 8601 and UTC."""
    then = datetime.now(UTC) - timedelta(seconds=seconds)
    return then.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _shortened(word: str) -> str:
    return word if len(word) <= LONGEST else f"{word[:LONGEST]}… {len(word) - LONGEST} more characters"


# --- The directory of the journals: which there are, and what is in them ---


MAX_BYTES = 64 << 20
"""Of one file that are read: `status --watch` may write for days. What is beyond counts as one damaged line."""


class UnreadableJournal(Exception):
    """A journal that cannot be read, and why in words."""


def names(directory: Path) -> list[str]:
    """Return the names of the journals in `directory`, newest first; other files are left out.

    A directory that does not exist has none. Raises `UnreadableJournal`.
    """
    try:
        found = [each.name for each in directory.iterdir() if NAME.fullmatch(each.name)]
    except FileNotFoundError:
        return []
    except OSError as problem:
        raise UnreadableJournal(f"{directory}: {(problem.strerror or str(problem)).lower()}") from problem
    return sorted(found, reverse=True)


def read(directory: Path, name: str) -> RunRecord:
    """Return one journal. Raises `UnreadableJournal`."""
    path = directory / name
    try:
        # O_NONBLOCK: a named pipe of that name would wait for a writer
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK | os.O_NOFOLLOW)
        with os.fdopen(descriptor, "rb") as file:
            if not stat.S_ISREG(os.fstat(descriptor).st_mode):
                raise UnreadableJournal(f"{path}: not a file")
            running = is_locked(descriptor)  # by the kbpg that writes it
            data = file.read(MAX_BYTES)
    except OSError as problem:
        raise UnreadableJournal(f"{path}: {(problem.strerror or str(problem)).lower()}") from problem
    try:
        return parse(name, data.decode("utf-8", "replace"), running=running)
    except ValueError as problem:
        raise UnreadableJournal(f"{path}: its name has no time") from problem


def read_records(directory: Path, found: list[str]) -> Iterator[RunRecord | UnreadableJournal]:
    """Yield the journals of these names, or why one cannot be read."""
    for name in found:
        try:
            yield read(directory, name)
        except UnreadableJournal as problem:
            yield problem


# --- One stream of bytes to several consumers at the pace of the slowest that still listens ---


DEPTH = 64
"""Chunks that wait for a consumer before the producer does: at most 64 × 256 kB a consumer."""

Consumer = Callable[[Iterator[bytes]], object]


class _Pipe:
    """A bounded queue that its consumer may leave at any time."""

    def __init__(self) -> None:
        self._chunks: queue.Queue[bytes | None] = queue.Queue(DEPTH)
        self._left = False

    def put(self, chunk: bytes | None) -> None:
        while not self._left:
            try:
                self._chunks.put(chunk, timeout=0.5)
            except queue.Full:
                continue
            return

    def __iter__(self) -> Iterator[bytes]:
        while (chunk := self._chunks.get()) is not None:
            yield chunk

    def leave(self) -> None:
        self._left = True

    @property
    def left(self) -> bool:
        return self._left


def tee(chunks: Iterable[bytes], consumers: Sequence[Consumer]) -> None:
    """Give every chunk to every consumer; return when all are done.

    A consumer that fails does not stop the others; its error is raised at the end, or as soon as none is left:
    nobody waits for the rest of a stream that nobody reads. When the source fails,
    the consumers see the stream end early (and notice: an archive that stops half-way does not load), and
    the source's error is the one raised.
    """
    pipes = [_Pipe() for _ in consumers]

    def consume(pair: tuple[Consumer, _Pipe]) -> object:
        consumer, pipe = pair
        try:
            return consumer(iter(pipe))
        finally:
            pipe.leave()

    with ThreadPoolExecutor(max(1, len(consumers))) as pool:
        running = [pool.submit(consume, pair) for pair in zip(consumers, pipes, strict=True)]
        try:
            for chunk in chunks:
                for pipe in pipes:
                    pipe.put(chunk)
                if all(pipe.left for pipe in pipes):
                    break
        finally:
            for pipe in pipes:
                pipe.put(None)
    for done in running:
        done.result()
