"""Finding a container's root directory and log."""

import json
import subprocess
from types import SimpleNamespace

import pytest

from kbpg.services import container_files


@pytest.mark.external
@pytest.mark.parametrize(
    ("pid", "found"), [(12, "/proc/12/root /patroni.log"), (0, "/proc/34/root /moved.log")]
)
def test_docker_is_asked_only_if_its_directory_has_no_such_process(tmp_path, monkeypatch, pid, found):
    monkeypatch.setattr(container_files, "CONTAINERS_DIR", tmp_path)
    for name in ("patroni", "patroni-2"):
        config = {"State": {"Pid": pid, "ExitCode": 0}, "LogPath": f"/{name}.log", "Name": f"/{name}"}
        (tmp_path / name).mkdir()
        (tmp_path / name / "config.v2.json").write_text(json.dumps(config, separators=(",", ":")))
    fact = container_files.WithoutDocker(SimpleNamespace(container="patroni", shortcut='echo "$root $log"'))
    script = f"timeout() {{ echo 34 /moved.log; }}; {fact.script}"
    assert subprocess.check_output(["sh", "-c", script], text=True).strip() == found
