"""pgBackRest commands. Each addresses one repository, so that an unreachable one cannot hold up the others."""

from __future__ import annotations

import base64
import collections
import fcntl
import functools
import hashlib
import json
import os
import re
import signal
import subprocess
import tempfile
import threading
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from kbpg.common.meter import StallTimer
from kbpg.common.wait import Poll
from kbpg.common.wal import is_segment
from kbpg.on_host.backup import cluster, host, parallelism, sftp_relay
from kbpg.on_host.backup.catalog import DISK_FULL, OTHER_KEY, SeenBackup
from kbpg.on_host.protocol import AgentError

T = TypeVar("T")

SHORT_IO_TIMEOUT = "--io-timeout=2"
LONG_IO_TIMEOUT = "--io-timeout=15"
"""How long pgBackRest waits for a response, but also how long it retries a connection that is refused."""
SLOW_RESPONSE = re.compile(r"timeout(?! connecting)|no response within")
"""Errors that a longer io-timeout may cure."""
INFO_TIMEOUT, TRANSFER_TIMEOUT, LISTING_TIMEOUT = 30.0, 300.0, 3600.0
"""pgBackRest is killed once it has received nothing for this many seconds: io-timeout does not end its wait for a
frozen repository server."""
LOCK_TIMEOUT = 15.0
"""Seconds to wait for one of pgBackRest's locks: enough for an upload or an annotation to finish."""
BACKUP_LOCK_TIMEOUT = 86400.0
"""Seconds to wait for a running backup."""
LOCK_INTERVAL = 0.5
LOCK_BUSY = 50
"""pgBackRest's exit code if another process holds a lock that it needs."""
EMPTY_REPOSITORY = "has nothing of this cluster; its volume may not be mounted"
OK, NO_STANZA, NO_BACKUP, UNREADABLE = 0, 1, 2, 99
"""A stanza's status codes in `pgbackrest info`."""
PROGRESS = re.compile(r"\((?:[^()]*, )?[0-9.]+[KMGT]?i?B, ([0-9.]+)%\)")
"""The percentage done, which pgBackRest logs with each file."""
OTHER_VERSION = re.compile(r"expected value '(\S+)' for greeting key 'version' but got '(\S+)'")
"""pgBackRest's protocol requires the same version at both ends."""
_FORBIDDEN = re.compile(r"HTTP request failed with 403(?: \(Forbidden\))?")
_FORBIDDEN_ADVICE = (
    "; check the storage's key and policy, or try again later if the bucket is new "
    "(Hetzner rejects some valid requests for about 20 minutes)"
)
"""pgBackRest does not retry after this status."""
_DAMAGE = re.compile(
    r"^\[0(26|29|55|95)\]|^\[(Checksum|Format|FileMissing|Crypto)Error\]"
    r"|[Pp]ermission denied|Input/output error|InvalidObjectState|BlobArchived"
)
"""pgBackRest's errors about a file's content or absence, by number and by name, and the storage's refusals."""
_NO_DAMAGE = re.compile(
    rf"{DISK_FULL}|certificate|TLS|HTTP response|/etc/p|for write|unable to (create|write)"
)
"""The same errors can come from the connection, or from this host's own files."""


class PgBackRestError(AgentError):
    def __init__(self, code: int, output: str) -> None:
        super().__init__(parse_first_error(output) or f"pgBackRest exited with code {code}")
        self.code = code


class LockBusy(PgBackRestError):
    """pgBackRest does not wait for its locks. On a repository server, any node may be holding them."""


class CorruptFile(AgentError):
    """A file in a repository is missing, fails its checksum, or cannot be decrypted."""


def is_damage(error: Exception) -> bool:
    """Return whether the repository has responded, and a file in it is at fault."""
    if isinstance(error, CorruptFile):
        return True
    return (
        isinstance(error, AgentError)
        and bool(_DAMAGE.search(str(error)))
        and not _NO_DAMAGE.search(str(error))
    )


def _error_for(code: int, output: str) -> PgBackRestError:
    is_locked = code == LOCK_BUSY or "[LockAcquireError]" in output  # archive-push has another exit code
    return LockBusy(code, output) if is_locked else PgBackRestError(code, output)


def parse_first_error(output: str) -> str:
    """Return the first error in pgBackRest's output, without timestamps and hints."""
    lines = [line.strip() for line in output.replace("ASSERT: ", "ERROR: ").splitlines() if line.strip()]
    first = next((number for number, line in enumerate(lines) if "ERROR: " in line), None)
    if first is None:
        return " ".join(lines[-2:])
    more = [line for line in lines[first + 1 : first + 3] if "HINT" not in line and " P00 " not in line]
    return _reword(" ".join([lines[first].partition("ERROR: ")[2], *more]))


def _reword(error: str) -> str:
    if versions := OTHER_VERSION.search(error):
        return (
            f"this host runs pgBackRest {versions[1]}, and the server {versions[2]}: "
            f"finish an interrupted kbpg apply-all, or set versions.pgbackrest to {versions[2]}"
        )
    if _FORBIDDEN.search(error) and not _DAMAGE.search(error):
        return _FORBIDDEN.sub(lambda found: found[0] + _FORBIDDEN_ADVICE, error, count=1)
    return _openssh_fingerprints(error)


def _openssh_fingerprints(text: str) -> str:
    """Rewrite pgBackRest's hexadecimal fingerprints as `ssh-keygen -l` prints them."""
    return re.sub(
        r"\b[0-9a-f]{64}\b",
        lambda found: "SHA256:" + base64.b64encode(bytes.fromhex(found[0])).decode().rstrip("="),
        text,
    )


def run_pgbackrest(
    argv: Sequence[str],
    timeout: float = TRANSFER_TIMEOUT,
    env: Mapping[str, str] | None = None,
    lock_timeout: float | None = None,
) -> bytes:
    """Run pgBackRest once its locks are free, and return its output."""
    attempts = Poll(lock_timeout or LOCK_TIMEOUT, LOCK_INTERVAL)
    return attempts.retry(lambda: _run_once(argv, timeout, env), LockBusy)


@functools.cache
def installed_version() -> tuple[int, ...]:
    output = run_pgbackrest(["pgbackrest", "version"])
    return tuple(int(number) for number in re.findall(rb"\d+", output))


def page_error_options() -> list[str]:
    """Since 2.60, restore and expire refuse a backup with corrupt pages. kbpg decides that itself."""
    return ["--no-checksum-page-error"] if installed_version() >= (2, 60) else []


def _run_once(argv: Sequence[str], timeout: float, env: Mapping[str, str] | None) -> bytes:
    with subprocess.Popen(
        argv, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:
        try:
            output, errors = _communicate_until_stalled(process, timeout)
        except BaseException:
            _kill_with_workers(process.pid)
            raise
    if process.returncode:
        # With a wrong key, error messages quote binary data
        raise _error_for(process.returncode, (output + errors).decode(errors="replace"))
    return output


def _communicate_until_stalled(process: subprocess.Popen[bytes], timeout: float) -> tuple[bytes, bytes]:
    stall = StallTimer(timeout)
    while not stall.expired():
        with suppress(subprocess.TimeoutExpired):
            return process.communicate(timeout=0.5)
        stall.observe(_bytes_received(process.pid))
    raise AgentError(f"no response within {timeout:.0f} s")


def _bytes_received(pid: int) -> int | None:
    """Return what a process has read from files, pipes and sockets: `rchar`, if the kernel counts it."""
    with suppress(OSError):
        return int(Path(f"/proc/{pid}/io").read_text(encoding="utf-8").split()[1])
    return None


def run_with_progress(
    argv: Sequence[str],
    report: Callable[[float], None],
    env: Mapping[str, str] | None = None,
    on_line: Callable[[str], None] = lambda line: None,
) -> None:
    """Run a backup or restore and `report` its percentage ten times a second. If that raises, it is stopped."""
    Poll(LOCK_TIMEOUT, LOCK_INTERVAL).retry(
        lambda: _run_once_with_progress(argv, report, env, on_line), LockBusy
    )


def _run_once_with_progress(
    argv: Sequence[str],
    report: Callable[[float], None],
    env: Mapping[str, str] | None,
    on_line: Callable[[str], None],
) -> None:
    last = collections.deque[str](maxlen=50)
    percent = 0.0

    def read(lines: Iterable[str]) -> None:
        nonlocal percent
        for line in lines:
            last.append(line)
            on_line(line)
            if found := PROGRESS.search(line):
                percent = float(found[1])

    with subprocess.Popen(
        argv, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace"
    ) as process:
        reader = threading.Thread(target=read, args=(process.stdout,), daemon=True)
        reader.start()
        try:
            while reader.is_alive():
                report(percent)
                reader.join(0.1)
        except BaseException:
            _kill_with_workers(process.pid)
            reader.join()
            raise
    if process.returncode:
        raise _error_for(process.returncode, "".join(last))


def _kill_with_workers(pid: int) -> None:
    """Kill pgBackRest and its workers, each of which would otherwise finish a file of up to 1 GB."""
    for status in Path("/proc").glob("[0-9]*/status"):
        with suppress(OSError):
            if f"\nPPid:\t{pid}\n" in status.read_text(encoding="utf-8", errors="replace"):
                os.kill(int(status.parent.name), signal.SIGKILL)
    os.kill(pid, signal.SIGKILL)


def _decompress(content: bytes, target: Path) -> None:
    """Corrupt content is left to the checksum. A full disk must not look like that."""
    with target.open("wb") as file:
        done = subprocess.run(
            ["zstd", "-dc"], input=content, stdout=file, stderr=subprocess.PIPE, check=False
        )
    if b"write error" in done.stderr.lower():
        reason = done.stderr.decode(errors="replace").strip()
        raise OSError(f"could not write {target}: {reason}")


def checksum_of(path: Path) -> str:
    """Return the checksum that pgBackRest puts in a segment's name."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, lambda: hashlib.sha1(usedforsecurity=False)).hexdigest()


@dataclass(frozen=True, slots=True)
class ArchivedFile:
    """A file in a repository, and when it was uploaded. Only WAL segments have a `checksum` (SHA-1)."""

    path: str
    time: int
    checksum: str
    size: int = 0

    @property
    def segment(self) -> str:
        return self.path.rpartition("/")[2][:24]


@dataclass(frozen=True)
class Repo:
    """A stanza in repository `number`; with an empty `stanza`, all of them.

    With `as_of`, an ISO time, it is a read-only view of the versions that its files had then.
    """

    number: int
    stanza: str
    as_of: str | None = None

    @property
    def _config_path(self) -> Path:
        return host.CONFIG / f"repo{self.number}.conf"

    @property
    def _lock_path(self) -> Path:
        return host.CONFIG / f"repo{self.number}.lock"

    @property
    def type(self) -> str:
        if self.number == host.settings().streamed:
            return "host"
        return self.options().get("type", "directory")

    @property
    def processes(self) -> parallelism.Processes:
        return parallelism.processes_for(self.options())

    def options(self) -> dict[str, str]:
        """Return its pgBackRest options, including the secrets, without the prefix `repoN-`."""
        config = self._config_path.read_text(encoding="utf-8")
        return dict(re.findall(r"^repo\d+-([\w-]+)=(.+)$", config, re.MULTILINE))

    def argv(self, action: str, *options: str, level: str = "warn") -> list[str]:
        argv = ["pgbackrest", f"--config={self._config_path}", f"--log-level-console={level}"]
        if self.stanza and not action.startswith("repo-"):
            argv.append(f"--stanza={self.stanza}")
        if action not in ("archive-push", "check", "stanza-create", "stop"):
            argv.append(f"--repo={self.number}")
        if self.as_of:
            argv.append(f"--repo-target-time={self.as_of}")
        if action in ("backup", "check", "stanza-create", "stanza-delete"):
            settings = host.settings()
            argv += [
                f"--pg1-path={host.DATA}",
                f"--pg1-port={settings.port}",
                f"--pg1-user={settings.superuser}",
            ]
        if action == "backup":
            argv.append(f"--process-max={self.processes.backup}")
        if action == "restore":
            argv.append(f"--process-max={self.processes.restore}")
        return [*argv, action, *options]

    @contextmanager
    def long_command(self, action: str, *options: str, level: str = "warn") -> Iterator[list[str]]:
        """Yield the `argv` of a command that may run for longer than an SFTP server keeps an idle session."""
        config = self.options()
        if "sftp-host" not in config:
            yield self.argv(action, *options, level=level)
            return
        with sftp_relay.relay_to((config["sftp-host"], int(config["sftp-host-port"]))) as port:
            relayed = [
                f"--repo{self.number}-sftp-host={sftp_relay.ADDRESS}",
                f"--repo{self.number}-sftp-host-port={port}",
                f"--io-timeout={2 * sftp_relay.RESPONSE_TIMEOUT:.0f}",  # the relay must give up first
            ]
            yield self.argv(action, *relayed, *options, level=level)

    def _query(self, run: Callable[[str], T]) -> T:
        """Call `run` with an io-timeout that soon reports a repository that is down, yet waits for a slow one."""
        if self.number == host.settings().streamed:
            return run(SHORT_IO_TIMEOUT)  # with a repository server, io-timeout applies only to connecting
        known_as_slow = host.TEMPORARY / f"slow-repository.{self.number}"
        if not known_as_slow.exists():
            try:
                return run(SHORT_IO_TIMEOUT)
            except AgentError as error:
                if not SLOW_RESPONSE.search(str(error)):
                    raise
        try:
            result = run(LONG_IO_TIMEOUT)
        except AgentError:
            known_as_slow.unlink(missing_ok=True)
            raise
        known_as_slow.touch()
        return result

    def _run_short_command(self, action: str, *options: str) -> bytes:
        return self._query(
            lambda io_timeout: run_pgbackrest(self.argv(action, io_timeout, *options), INFO_TIMEOUT)
        )

    def info(self, *options: str) -> list[dict[str, Any]]:
        """Return `pgbackrest info` for the clusters of this name. Other clusters may have other keys."""
        return self._query(lambda io_timeout: self._read_info(io_timeout, options))

    def _read_info(self, io_timeout: str, options: Sequence[str]) -> list[dict[str, Any]]:
        output = run_pgbackrest(
            self.argv("info", io_timeout, "--output=json", *options),
            TRANSFER_TIMEOUT if options else INFO_TIMEOUT,
        )
        own = re.compile(rf"{re.escape(host.settings().cluster)}-\d+|\[invalid]")
        stanzas = json.loads(output.decode(errors="replace") or "[]", strict=False)
        found = [each for each in stanzas if own.fullmatch(each["name"])]
        for stanza in found:
            for each in stanza["repo"]:
                if each["status"]["code"] == UNREADABLE:
                    raise _why_unreadable(stanza["name"], each)
        return found

    def backups(self) -> list[SeenBackup]:
        """Return the stanza's backups, oldest first."""
        return [SeenBackup.parse(each) for stanza in self.info() for each in stanza.get("backup") or ()]

    def newest_segment(self) -> str | None:
        archives = [each for stanza in self.info() for each in stanza.get("archive") or ()]
        return max((each["max"] for each in archives if each.get("max")), default=None)

    def backup_details(self, label: str) -> dict[str, Any]:
        """Return one backup with its tablespaces and its files with corrupt pages."""
        for stanza in self.info(f"--set={label}"):
            for backup in stanza.get("backup") or ():
                return dict(backup)
        raise AgentError(f"repository {self.number} has no backup {label}")

    def is_reachable(self) -> bool:
        with suppress(AgentError):
            self.info()
            return True
        return False

    def create_stanza(self) -> None:
        """Create the stanza unless it exists. A repository server rejects this while WAL is being pushed."""
        with self.upload_lock():
            run_pgbackrest(
                self.argv("stanza-create", LONG_IO_TIMEOUT), 2 * INFO_TIMEOUT, env=cluster.libpq_environment()
            )

    def delete_stanza(self) -> None:
        run_pgbackrest(self.argv("stop"))
        run_pgbackrest(self.argv("stanza-delete", "--force"), 86400)

    def annotate(self, label: str, values: Mapping[str, str]) -> None:
        """Set annotations of a backup; an empty value removes one. This waits for a running backup."""
        argv = self.argv("annotate", f"--set={label}", *(f"--annotation={k}={v}" for k, v in values.items()))
        run_pgbackrest(argv, lock_timeout=BACKUP_LOCK_TIMEOUT)

    def list_files(self, directory: str, *, recurse: bool = False) -> dict[str, ArchivedFile]:
        """List a directory, by the names that the files had in pg_wal."""
        if recurse:
            argv = self.argv("repo-ls", LONG_IO_TIMEOUT, "--recurse", "--output=json", directory)
            listed = json.loads(run_pgbackrest(argv, LISTING_TIMEOUT))
        else:
            listed = json.loads(self._run_short_command("repo-ls", "--output=json", directory))
        found = {}
        for path, file in sorted(listed.items(), key=lambda item: item[1].get("time", 0)):
            name = path.rpartition("/")[2]
            if file["type"] == "file" and not name.endswith(".tmp"):
                segment = re.fullmatch(r"(.+)-([0-9a-f]{40})(\.\w+)?", name)
                name, checksum = segment.group(1, 2) if segment else (name, "")
                found[name] = ArchivedFile(f"{directory}/{path}", file["time"], checksum, file["size"])
        return found

    def list_tree(self, directory: str) -> dict[str, ArchivedFile]:
        """List all files below a directory, by their relative paths."""
        listed = json.loads(
            run_pgbackrest(self.argv("repo-ls", LONG_IO_TIMEOUT, "--recurse", "--output=json", directory))
        )
        return {
            path: ArchivedFile(f"{directory}/{path}", file["time"], "", file["size"])
            for path, file in listed.items()
            if file["type"] == "file"
        }

    def is_empty(self, directory: str) -> bool:
        return not self._run_short_command("repo-ls", directory).strip()

    def list_wal_archive(self) -> dict[str, ArchivedFile]:
        return self.list_files(f"archive/{self.stanza}", recurse=True)

    def find_archived_files(self, names: Iterable[str]) -> dict[str, ArchivedFile]:
        """List only the directories of the archive that these files belong in."""
        # A stanza never sees a second system identifier, so its archive ID is always VERSION-1
        version = host.settings().postgresql
        found: dict[str, ArchivedFile] = {}
        for directory in {f"/{name[:16]}" if is_segment(name[:24]) else "" for name in names}:
            found |= self.list_files(f"archive/{self.stanza}/{version}-1{directory}")
        return found

    def read(self, file: ArchivedFile, *, raw: bool = False) -> bytes:
        """Return a file's content, decrypted unless `raw`."""
        return run_pgbackrest(self.argv("repo-get", LONG_IO_TIMEOUT, *(["--raw"] if raw else []), file.path))

    def read_lines(self, file: ArchivedFile, *, raw: bool = False) -> Generator[bytes, None, None]:
        """Like `read`, for a file that may be large. Closing the generator ends the download."""
        options = ["--buffer-size=64KiB", "--log-level-stderr=error", *(["--raw"] if raw else [])]
        argv = self.argv("repo-get", LONG_IO_TIMEOUT, *options, file.path, level="off")
        with subprocess.Popen(
            argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE
        ) as process:
            deadline = threading.Timer(TRANSFER_TIMEOUT, process.kill)
            deadline.daemon = True
            deadline.start()
            try:
                yield from process.stdout or ()  # closing the generator closes the pipe
            finally:
                errors = process.communicate()[1]
                deadline.cancel()
        if process.returncode:
            raise _error_for(process.returncode, errors.decode(errors="replace"))

    def download(self, file: ArchivedFile, target: Path) -> None:
        """Write a WAL segment to `target` and verify its checksum.

        `archive-get` is not used because it needs a data directory, and recovery is planned before there is one.
        """
        content = self.read(file, raw=not file.checksum)  # streamed WAL has no checksum and is not encrypted
        if file.path.endswith(".zst"):
            _decompress(content, target)
        else:
            target.write_bytes(content)
        if file.checksum and checksum_of(target) != file.checksum:
            target.unlink()
            raise CorruptFile(f"{file.path} in repository {self.number} is corrupt")

    def remove(self, file: ArchivedFile) -> None:
        """Delete a file. pgBackRest 2.55 cannot do that through a repository server."""
        run_pgbackrest(self.argv("repo-rm", LONG_IO_TIMEOUT, file.path))

    def free_space_of(self, file: ArchivedFile) -> None:
        """Delete or empty a file. Neither needs free space."""
        if installed_version() >= (2, 60):  # it has no repo-put
            self.remove(file)
        else:
            run_pgbackrest(self.argv("repo-put", LONG_IO_TIMEOUT, "--raw", file.path))

    def push(self, path: Path, *options: str) -> None:
        """Archive a file. For WAL, hold `upload_lock`."""
        run_pgbackrest(self.argv("archive-push", LONG_IO_TIMEOUT, *options, str(path)))

    def push_marker(self, name: str, content: bytes = b"") -> None:
        """Store a file of kbpg's own next to the timeline histories; pgBackRest ignores it there."""
        with tempfile.TemporaryDirectory() as directory:
            (path := Path(directory, name)).write_bytes(content)
            self._run_short_command("archive-push", str(path))

    @contextmanager
    def upload_lock(self) -> Iterator[None]:
        """Exclude this host's archive.sh: two uploads of a segment would write to the same temporary file."""
        with self._lock_path.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield

    def is_uploading(self) -> bool:
        """Return whether another process on this host holds the `upload_lock`."""
        with self._lock_path.open("rb") as file, suppress(BlockingIOError):
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return False
        return True


def repos(stanza: str | None = None, as_of: str | None = None) -> list[Repo]:
    """Return every repository, by default with the live cluster's stanza. Only S3 can be read `as_of` a time."""
    name = host.own_stanza() if stanza is None else stanza
    every = [Repo(number, name, as_of) for number in range(1, host.settings().repositories + 1)]
    if as_of is None:
        return every
    if installed_version() < (2, 60):  # 2.55 fails in a directory with more than 1000 versions
        raise AgentError("--repository-time needs pgBackRest 2.60.0 or newer: set versions.pgbackrest")
    if versioned := [repo for repo in every if repo.type == "s3"]:
        return versioned
    raise AgentError("--repository-time needs a repository of type s3")


def for_each_repo(action: Callable[[Repo], object]) -> None:
    """Run `action` on every repository, and only then raise what failed."""
    every = repos()
    errors = []
    with ThreadPoolExecutor() as pool:
        probes = {pool.submit(repo.info): repo for repo in every}
        for probe in as_completed(probes):  # one that hangs comes last, and is skipped
            try:
                probe.result()
                action(probes[probe])
            except AgentError as error:
                errors.append(f"repository {probes[probe].number}: {error}" if len(every) > 1 else str(error))
    if errors:
        raise AgentError("; ".join(errors))


def combined_info(as_of: str | None = None) -> list[dict[str, Any]]:
    """Return `pgbackrest info` for all repositories and all clusters of this name. Raises if none responds."""
    with ThreadPoolExecutor() as pool:
        results = {repo.number: pool.submit(repo.info) for repo in repos("", as_of)}
    errors = {number: str(result.exception()) for number, result in results.items() if result.exception()}
    if len(errors) == len(results):
        raise AgentError("; ".join(errors.values()))
    stanzas: dict[str, dict[str, Any]] = {}
    for found in (each for number in results if number not in errors for each in results[number].result()):
        stanza = stanzas.setdefault(found["name"], {"name": found["name"], "backup": [], "repo": []})
        for part in ("backup", "repo"):
            stanza[part] += found.get(part) or ()
    for stanza in stanzas.values():
        stanza["backup"].sort(key=lambda each: each["timestamp"]["stop"])
        for number in sorted(results.keys() - {each["key"] for each in stanza["repo"]}):
            message = errors.get(number, "no backups of this cluster yet")
            code = UNREADABLE if number in errors else NO_STANZA
            stanza["repo"].append({"key": number, "status": {"code": code, "message": message}})
    return list(stanzas.values())


def unreachable_repositories(info: Sequence[Mapping[str, Any]]) -> set[int]:
    return {repo["key"] for each in info for repo in each["repo"] if repo["status"]["code"] == UNREADABLE}


def _why_unreadable(stanza: str, repository: Mapping[str, Any]) -> AgentError:
    message = repository["status"]["message"]
    if missing := re.match(r"\[FileMissingError\] unable to load info file '([^']+)'", message):
        return CorruptFile(f"{missing[1]} and its copy are missing")
    if "unable to load info file" not in message or not re.search("CryptoError|FormatError", message):
        return AgentError(" ".join(_reword(message).split()))
    if "archive.info" in message:  # backup.info is read first, with the same key
        return CorruptFile(f"archive/{stanza}/archive.info and its copy are corrupt")
    if "cipher header missing" in message:
        return CorruptFile(f"backup/{stanza}/backup.info and its copy are truncated")
    if repository.get("cipher") == "none":
        how = "are encrypted, and backup.encrypt is false"
    elif "cipher header invalid" in message:
        how = "are not encrypted, and backup.encrypt is true"
    else:
        how = OTHER_KEY
    return CorruptFile(
        f"the backups of {stanza} in this repository {how}: supply their BACKUP_KEY, choose another path in "
        "backup.repositories, or remove them yourself"
    )
