"""Start the backup agent (src/kbpg/on_host/backup) from the zip file next to this one.

It is unpacked once per container, because Python caches no bytecode for a zip file.
The module that is imported below exists only in that file, under the same name in every release.
"""

import contextlib
import shutil
import sys
import tempfile
import zlib
from pathlib import Path

archive = Path(__file__).with_name("agent.zip")
unpacked = Path(tempfile.gettempdir(), f"kbpg-agent-{zlib.crc32(archive.read_bytes()):08x}")
if not unpacked.exists():
    with tempfile.TemporaryDirectory() as directory:
        shutil.unpack_archive(archive, new := Path(directory, "agent"))
        with contextlib.suppress(OSError):  # another process was faster
            new.rename(unpacked)
sys.path.insert(0, str(unpacked))

from kbpg.backup.agent.commands import main  # type: ignore[import-untyped]  # noqa: E402

sys.exit(main())
