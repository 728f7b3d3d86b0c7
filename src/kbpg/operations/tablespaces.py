"""Empty a replica's tablespace directories for a clone: pg_basebackup refuses a location that is not empty."""

from collections.abc import Iterable, Sequence
from pathlib import PurePosixPath

from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Writer
from kbpg.services.sql_facts import RowsFact

FILE_OPERATION_TIMEOUT = 3600.0
_LOCATIONS = "select pg_tablespace_location(oid) from pg_tablespace where spcname !~ '^pg_'"


def read_tablespace_locations(runtime: Runtime, primary: str) -> list[str]:
    """Return where a clone of `primary` puts its tablespaces. Raises `HostError`."""
    if not runtime.context.inventory.postgresql.mounts:
        return []
    fact = RowsFact(runtime.context.superuser_login(), "tablespace locations", _LOCATIONS, live=True)
    return [str(row[0]) for row in runtime.refresh_facts({primary: (fact,)}).require(fact, primary)]


def clear_tablespaces(
    host: Writer, old_data: str, needed: Iterable[str], mounts: Sequence[str], *, version: int, keep: bool
) -> list[str]:
    """Empty the tablespaces of `old_data`, a data directory that was renamed, and the `needed` locations.

    Without `keep`, the tablespaces of `old_data` are deleted. Files that it does not link to, such as those of an
    interrupted clone, are always kept. Returns the directories with kept files, named like `old_data`.
    """
    if not mounts:
        return []
    links = _read_links(host, old_data)
    kept = []
    for location in sorted(each for each in {*links, *needed} if _is_mounted(each, mounts)):
        found = host.run(
            ["find", f"{location}/", "-maxdepth", "1", "-name", f"PG_{version}_*", "-print0"], check=False
        )
        contents = found.stdout.split("\0")[:-1]
        if not contents:
            continue
        if location in links and not keep:
            host.run(["rm", "-rf", *contents], timeout=FILE_OPERATION_TIMEOUT)
            continue
        aside = f"{location}{PurePosixPath(old_data).suffix}"
        host.run(["mkdir", "-m", "700", aside])
        host.run(["chown", f"--reference={location}", aside])
        host.run(["mv", "-t", aside, *contents], timeout=FILE_OPERATION_TIMEOUT)
        if location in links:  # or the old data would point at the tablespace of the clone
            host.run(["ln", "-sfT", aside, links[location]])
        kept.append(aside)
    return kept


def _read_links(host: Writer, data: str) -> dict[str, str]:
    """Return the symbolic links in pg_tblspc, by target. A damaged data directory may have no pg_tblspc."""
    listed = host.run(
        ["find", f"{data}/pg_tblspc", "-maxdepth", "1", "-type", "l", "-printf", r"%l\0%p\0"], check=False
    )
    words = listed.stdout.split("\0")[:-1]
    return dict(zip(words[::2], words[1::2], strict=True))


def _is_mounted(location: str, mounts: Sequence[str]) -> bool:
    """Return whether a path in the container is the same path on the host."""
    path = PurePosixPath(location)
    return ".." not in path.parts and any(path.is_relative_to(mount) for mount in mounts)
