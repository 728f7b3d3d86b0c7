"""Package code that runs on the hosts as one zip file."""

import io
import zipfile
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType

from kbpg.common import durable, meter, units, wait, wal
from kbpg.on_host import as_owner, codec, lenient_text, own_sessions, protocol

SOURCE_ROOT = Path(__file__).parents[2]
SHARED_BY_AGENTS = (as_owner, codec, durable, lenient_text, meter, own_sessions, protocol, units, wait, wal)


def build_agent_zip(
    package: ModuleType,
    *,
    shared: Sequence[ModuleType] = SHARED_BY_AGENTS,
    main: str,
    main_file: str = "__main__.py",
    compression: int = zipfile.ZIP_STORED,
) -> bytes:
    """Return the package, and the `shared` modules and packages of kbpg that it imports.

    `main` is the code of the entry point, `main_file`. Uncompressed, the same source gives the same bytes.
    """
    files = {main_file: main.encode()}
    for module in (*shared, package):
        for path in _source_files(module):
            name = path.relative_to(SOURCE_ROOT)
            for parent in name.parents[:-1]:
                files.setdefault(f"{parent}/__init__.py", b"")
            files[str(name)] = path.read_bytes()
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        for member, text in files.items():
            archive.writestr(zipfile.ZipInfo(member), text, compression)
    return content.getvalue()


def _source_files(module: ModuleType) -> list[Path]:
    path = SOURCE_ROOT.joinpath(*module.__name__.split("."))
    return sorted(path.rglob("*.py")) if path.is_dir() else [path.with_suffix(".py")]
