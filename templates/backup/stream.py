"""Stream WAL from the primary to the proxy that has a backup repository (container `kbpg-wal-stream`).

The primary archives a segment only when it is full or after `archive_timeout`. Streaming saves the remainder at once,
in case all db hosts are lost together. Streamed segments are removed once they are in the archive.

The receiver connects through this proxy's HAProxy. It uses no replication slot, so it cannot fill the primary's disk
while it is down. WAL that the primary removes in the meantime is in the archive.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import NoReturn

REPOSITORY = Path("/repository")
"""pgBackRest's repository, read-only. File names are not encrypted."""
STREAM = Path("/stream")
"""Has one directory per cluster, named after its system identifier."""
TLS = "/etc/wal-stream/tls"
ASIDE = "aside"
"""The subdirectory for received WAL from which streaming could not resume."""
MAX_BYTES = 2 << 30
"""The limit for WAL that is not archived yet: 128 segments. It is lower on a nearly full disk."""
POLL_INTERVAL = 2.0
"""Seconds between checks of the archive."""
RETRY_INTERVAL = 0.5
"""Seconds between attempts to connect to the primary."""
MAX_AGE = 2 * 86400.0
"""Seconds to keep a segment that is never archived, such as one of an abandoned timeline. By then there is a
backup that does not need it."""
CANNOT_RESUME = re.compile(
    "has already been removed|is not in this server's history|is ahead of the WAL flush position"
    "|is not present in the server"
)
"""PostgreSQL's errors when streaming cannot resume from the WAL received so far."""


def log(text: str) -> None:
    print(f"{datetime.now(UTC):%Y-%m-%d %H:%M:%S} {text}", file=sys.stderr, flush=True)


def conninfo(port: str, role: str) -> str:
    """Return the connection string for the primary. The proxy's certificate authenticates the receiver.

    A primary that shuts down waits for its WAL receivers; `wal_sender_timeout` limits the wait for a hung one.
    """
    return (
        f"host=127.0.0.1 port={port} user={role} application_name={role} connect_timeout=3 "
        "keepalives_idle=5 keepalives_interval=2 keepalives_count=3 tcp_user_timeout=10000 "
        "options='-c wal_sender_timeout=5s' "
        f"sslmode=verify-full sslrootcert={TLS}/ca.crt sslcert={TLS}/server.crt sslkey={TLS}/server.key"
    )


def system_identifier(target: str) -> str:
    """Return the cluster's system identifier, or "" if the primary is unreachable."""
    argv = ["psql", "-XAtq", "-d", f"{target} replication=true", "-c", "IDENTIFY_SYSTEM"]
    result = subprocess.run(argv, capture_output=True, text=True, check=False)
    if result.returncode:
        log_once(result.stderr.strip().replace("\n", " "))
        return ""
    return result.stdout.partition("|")[0]


_last_message = ""


def log_once(text: str) -> None:
    """Log a message unless it repeats the previous one."""
    global _last_message
    if text != _last_message:
        log(text)
    _last_message = text


def segments(directory: Path) -> Iterator[Path]:
    """Yield the received segments, partial segments and timeline history files, newest last."""
    yield from sorted(directory.glob("[0-9A-F]*"))


def is_archived(name: str, cluster: str) -> bool:
    """Return whether the archive has this file, complete or as the partial last segment of a timeline."""
    base_name = name.removesuffix(".partial")
    archives = REPOSITORY.glob(f"archive/*-{cluster}/*")
    if base_name.endswith(".history"):
        return any((archive / base_name).exists() for archive in archives)
    return any(
        any((archive / base_name[:16]).glob(f"{base_name}{kind}-*"))
        for archive in archives
        for kind in ("", ".partial")
    )


def prune(directory: Path) -> None:
    """Remove archived and expired files, except the newest, from which pg_receivewal resumes."""
    cutoff, received = time.time() - MAX_AGE, list(segments(directory))
    timeline = received[-1].name[:8] if received else ""
    for each in (*received[:-1], *segments(directory / ASIDE)):
        abandoned = each.parent.name == ASIDE or each.name[:8] != timeline
        if is_archived(each.name, directory.name) or (abandoned and each.stat().st_mtime < cutoff):
            each.unlink()


def available_space(directory: Path) -> int:
    """Return how many more bytes may be received. Three quarters of the space are left for the archive."""
    used = sum(each.stat().st_size for each in (*segments(directory), *segments(directory / ASIDE)))
    return min(MAX_BYTES, (used + shutil.disk_usage(directory).free) // 4) - used


def set_aside(directory: Path) -> None:
    """Move the received WAL aside, so that streaming restarts at the primary's current position."""
    aside = directory / ASIDE
    aside.mkdir(mode=0o700, exist_ok=True)
    for each in segments(directory):
        each.replace(aside / each.name)


def receive(directory: Path, target: str) -> None:
    """Run pg_receivewal until it exits or the space limit is reached."""
    output_path = Path("/tmp/receiver.log")  # noqa: S108 - the container's own tmpfs
    argv = ["pg_receivewal", "--no-loop", "--no-password", "--status-interval=1", f"--directory={directory}"]
    with output_path.open("wb") as output:
        process = subprocess.Popen([*argv, f"--dbname={target}"], stdout=output, stderr=output)
    started, full = time.monotonic(), False
    try:
        while process.poll() is None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(POLL_INTERVAL)
            if time.monotonic() - started > POLL_INTERVAL:
                log_once("streaming")
            prune(directory)
            if available_space(directory) < 0:
                full = True
                process.terminate()
                process.wait()
    finally:
        process.kill()
        process.wait()
    last = " ".join(output_path.read_text(errors="replace").split())
    if full:
        log_once("space limit reached: waiting for WAL archiving to catch up")
    else:
        log_once(last or "connection closed")
    if CANNOT_RESUME.search(last):
        log("restarting at the primary's current position; the gap is covered by WAL archiving")
        set_aside(directory)


def main(port: str, role: str) -> NoReturn:
    """Stream from the current primary, reconnecting indefinitely."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    os.umask(0o077)
    target = conninfo(port, role)
    while True:
        if cluster := system_identifier(target):
            directory = STREAM / cluster
            directory.mkdir(exist_ok=True)
            prune(directory)
            if available_space(directory) > 0:
                receive(directory, target)
        time.sleep(RETRY_INTERVAL)


if __name__ == "__main__":
    main(*sys.argv[1:])
