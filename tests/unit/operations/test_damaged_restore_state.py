"""A damaged restore.json is refused, and the printed command leads on."""

import json
import shlex
import subprocess
from dataclasses import asdict
from types import SimpleNamespace

import pytest
from tests.fakes.small_cluster import DATABASES, context

from kbpg.capabilities.backup.services.restore_state import Cutover, cutovers_by_host, find_unfinished_restore
from kbpg.common.errors import Refused
from kbpg.services.state_file import StateFile

CUTOVER = Cutover("db-1", "db-3", "restored", "20270101T000000Z")
INTACT = json.dumps(asdict(CUTOVER))


@pytest.mark.external
@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        ((INTACT, INTACT, INTACT[:20]), CUTOVER),
        (("", "[]", INTACT), CUTOVER),
        ((None, None, INTACT.replace('"db-3"', "[]")), None),
        pytest.param((INTACT, None, "{"), None, id="a leftover is not revived"),
        (("{}", "null", "\0"), None),
    ],
)
def test_the_hint_repairs_the_state(tmp_path, monkeypatch, texts, expected):
    def read(fact, name):
        file = tmp_path / name / "restore.json"
        return SimpleNamespace(text=file.read_text()) if file.exists() else None

    def in_directory(name, address, settings, command):
        return shlex.join(["sh", "-c", f"cd {name} && {command}"])

    def unfinished():
        return find_unfinished_restore(cutovers_by_host(context(), SimpleNamespace(get=read), DATABASES))

    monkeypatch.setattr(StateFile, "path", lambda file, _: file.name)
    monkeypatch.setattr("kbpg.engine.context.format_ssh_command", in_directory)
    for name, text in zip(DATABASES, texts, strict=True):
        (tmp_path / name).mkdir()
        if text is not None:
            (tmp_path / name / "restore.json").write_text(text)
    with pytest.raises(Refused, match=r"restore\.json is damaged") as refusal:
        unfinished()
    subprocess.run(["sh", "-c", refusal.value.hint], cwd=tmp_path, check=True)
    assert unfinished() == expected
