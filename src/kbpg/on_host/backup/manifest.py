"""Which files a backup has in its repository, according to pgBackRest's backup.manifest."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any

MANIFEST = "backup.manifest"


def stored_files(lines: Iterable[bytes]) -> dict[str, int]:
    """Return the minimum size of each file in the backup's directory. Raises `ValueError`."""
    sizes: dict[str, int] = {}
    section = b""
    suffix = ""
    is_complete = False
    for line in lines:
        if line.startswith(b"["):
            section = line.strip()
        elif section == b"[target:file]" and line.strip():
            name, _, attributes = line.decode(errors="replace").rpartition("={")
            file = json.loads("{" + attributes)
            if file.get("size") and "reference" not in file:
                path = _stored_path(name, file, suffix)
                end = file.get("bno", 0) + file.get("repo-size", file["size"])
                sizes[path] = max(sizes.get(path, 0), end)
        elif line.startswith(b"option-compress-type="):
            compression = json.loads(line.partition(b"=")[2])
            suffix = "" if compression == "none" else f".{compression}"
        elif line.startswith(b"backrest-checksum="):
            is_complete = True
    if not is_complete:
        raise ValueError("the manifest has no checksum")
    return sizes


def _stored_path(name: str, file: Mapping[str, Any], suffix: str) -> str:
    """As `backupFileRepoPath`. `bni` is a bundle's number, `bno` an offset in it, and `bim` a block map's size."""
    if "bni" in file:
        return f"bundle/{file['bni']}"
    return name + (".pgbi" if "bim" in file else suffix)
