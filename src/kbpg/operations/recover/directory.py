"""Write recovered files without ever replacing one, so that a second run only adds what the first could not."""

import os
from dataclasses import dataclass, field
from pathlib import Path

from kbpg.common.durable import fsync
from kbpg.common.errors import KbpgError, describe_os_error
from kbpg.common.local import create_file
from kbpg.common.secret import Secret
from kbpg.credentials import storage


@dataclass
class NewFiles:
    """`kept` are the files that already existed with other contents."""

    written: list[Path] = field(default_factory=list)
    kept: list[Path] = field(default_factory=list)

    def add_inventory(self, path: Path, text: str) -> None:
        try:
            if os.path.lexists(path):
                self._compare(path, path.read_bytes(), text)
                return
            path.parent.mkdir(parents=True, exist_ok=True)
            create_file(path, text.encode())
            fsync(path.absolute().parent.parent)
        except OSError as error:
            raise KbpgError(f"{path}: cannot be written: {describe_os_error(error)}") from error
        self.written.append(path)

    def add_secret(self, path: Path, content: Secret, credentials_directory: Path) -> None:
        """It is encrypted if the credentials are, unless it is a certificate. Raises `CredentialsError`."""
        path = Path(os.path.realpath(path.parent), path.name)
        keys = () if path.suffix == ".crt" else storage.recipients(credentials_directory)
        with storage.writing(path.parent, path):
            if os.path.lexists(storage.locate(path)):
                self._compare(path, storage.read(path), content.reveal())
                return
            storage.write(path, content.reveal().encode(), keys)
        self.written.append(path)

    def _compare(self, path: Path, existing: bytes, recovered: str) -> None:
        if existing != recovered.encode():
            self.kept.append(path)
