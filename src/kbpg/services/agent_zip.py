"""Package the code of an agent, which runs on the hosts, as one zip file."""

from __future__ import annotations

import io
import zipfile
from pathlib import Path
from types import ModuleType

from kbpg import wait, wal


def build_agent_zip(package: ModuleType, *, main: str = "", compression: int = zipfile.ZIP_STORED) -> bytes:
    """Return the package with the modules that agents share. Uncompressed, the same source gives the same bytes."""
    source, directory = Path(wal.__file__).parents[1], Path(package.__path__[0])
    files = {"__main__.py": main.encode()} if main else {}
    files |= {f"{parent}/__init__.py": b"" for parent in directory.relative_to(source).parents[:-1]}
    for path in (Path(wait.__file__), Path(wal.__file__), *sorted(directory.glob("*.py"))):
        files[str(path.relative_to(source))] = path.read_bytes()
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        for name, text in files.items():
            archive.writestr(zipfile.ZipInfo(name), text, compression)
    return content.getvalue()
