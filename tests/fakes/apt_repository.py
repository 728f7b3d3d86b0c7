"""A real apt repository on the loopback interface, with the extension `greeting`."""

import hashlib
import subprocess
import tempfile
import threading
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path


class AptRepository:
    def __init__(self, directory, url):
        self.directory, self.url = directory, url

    def gpg(self, *words):
        argv = ["gpg", "--homedir", self.directory, "--batch", "--yes", "--passphrase=", *words]
        return subprocess.run(argv, check=True, capture_output=True).stdout

    def new_key(self, signer):
        self.gpg("--quick-generate-key", signer, "ed25519", "sign", "never")
        return self.gpg("--armor", "--export", signer)

    def publish(self, suite, signer, major=16):
        """Also offer a newer `zstd` than Debian's, which no image should get."""
        extension = f"usr/share/postgresql/{major}/extension/greeting"
        files = {
            f"{extension}.control": "default_version = '1'\n",
            f"{extension}--1.sql": "create function greeting() returns text return 'hello';\n",
        }
        index = self._package(f"greeting-{major}", files) + self._package("zstd", {})
        root = self.directory / "www/dists" / suite
        _write(root / "main/binary-all/Packages", index)
        _write(
            root / "Release",
            f"Suite: {suite}\nDate: Mon, 01 Jan 2024 00:00:00 UTC\nArchitectures: all\nComponents: main\n"
            f"SHA256:\n {hashlib.sha256(index.encode()).hexdigest()} {len(index)} main/binary-all/Packages\n",
        )
        if signer:
            self.gpg("--local-user", signer, "--output", root / "InRelease", "--clearsign", root / "Release")

    def _package(self, name, files):
        control = f"Package: {name}\nVersion: 99\nArchitecture: all\nMaintainer: Test\nDescription: test\n"
        for path, text in {"DEBIAN/control": control, **files}.items():
            _write(self.directory / name / path, text)
        package = self.directory / f"www/{name}.deb"
        if not package.exists():  # another suite lists it with its checksum
            subprocess.run(["dpkg-deb", "--build", self.directory / name, package], check=True)
        content = package.read_bytes()
        digest = hashlib.sha256(content).hexdigest()
        return f"{control}Filename: {package.name}\nSize: {len(content)}\nSHA256: {digest}\n\n"


def _write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


@contextmanager
def apt_repository():
    with tempfile.TemporaryDirectory(prefix="kbpg-") as directory:  # short enough for gpg's socket
        Path(directory, "www").mkdir()
        handler = partial(SimpleHTTPRequestHandler, directory=f"{directory}/www")
        with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
            threading.Thread(target=server.serve_forever).start()
            try:
                yield AptRepository(Path(directory), f"http://127.0.0.1:{server.server_port}")
            finally:
                server.shutdown()
                subprocess.run(["gpgconf", "--homedir", directory, "--kill", "gpg-agent"], check=True)
