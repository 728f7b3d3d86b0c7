"""A cluster is operated with encrypted credentials, and no secret reaches the controller's disk."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest
from tests.lab.conftest import ENVIRONMENT, Lab

pytestmark = pytest.mark.lab


def test_commands_work_without_plain_files(
    cluster: Lab, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory, key = cluster.directory / "credentials", cluster.directory / "id_ed25519"
    monkeypatch.setitem(ENVIRONMENT, "KBPG_AGE_IDENTITY", str(key))
    monkeypatch.setitem(ENVIRONMENT, "TMPDIR", str(tmp_path))

    def kbpg(*words: str) -> str:
        ran = cluster.kbpg(*words)
        assert ran.code == 0, ran.output
        return ran.out

    def passwords() -> dict[str, str]:
        values = json.loads(kbpg("credentials", "show", "--show-passwords", "--json"))["credentials"]
        return {name: value for name, value in values.items() if name.endswith("PASS")}

    def files(*roots: Path) -> dict[Path, bytes]:
        return {path: path.read_bytes() for root in roots for path in root.rglob("*") if path.is_file()}

    cluster.await_streaming(60)
    kbpg("credentials", "encrypt", f"{key}.pub")
    try:
        subprocess.run(["chmod", "-R", "go+rX", directory], check=True)  # as after git clone
        stored, old = files(directory), passwords()
        assert not cluster.changed(cluster.kbpg("apply-all", "--json"))
        assert "secrets-readable" not in cluster.findings()
        kbpg("validate", "--report", str(tmp_path))
        kbpg("psql", "--", "-c", "SELECT 1")
        assert files(directory) == stored

        kbpg("credentials", "rotate", "app", "rest")
        kbpg("credentials", "renew-tls")
        rotated = passwords()
        assert rotated["PATRONI_REST_PASS"] != old["PATRONI_REST_PASS"]

        (directory / "postgres.env.age").unlink()
        assert "credentials recover" in cluster.kbpg("apply-all").output
        kbpg("credentials", "recover", "--new-app-password")
        cluster.apply()
        recovered = passwords()
        assert recovered["PATRONI_REST_PASS"] == rotated["PATRONI_REST_PASS"]

        secrets = ["PRIVATE KEY", *rotated.values(), *recovered.values()]
        written = files(directory, cluster.directory / ".kbpg", tmp_path)
        assert not [path for path, data in written.items() if any(each.encode() in data for each in secrets)]
    finally:
        kbpg("credentials", "decrypt", "--yes")
    kbpg("plan")
