"""Values that many modules share are defined in only one of them."""

import ast
import re
from functools import cache
from pathlib import Path

import pytest

from kbpg.on_host.backup.host import DATA
from kbpg.services.layout import CONTAINER_DATA_PATH, PATRONI_STOP_TIMEOUT

pytestmark = pytest.mark.slow  # whichever test runs first parses all of the source

SOURCE = Path(__file__).parents[3] / "src" / "kbpg"


@cache
def trees() -> dict[str, ast.Module]:
    """Return every module of kbpg, parsed."""
    modules = sorted(SOURCE.rglob("*.py"))
    return {m.relative_to(SOURCE).as_posix(): ast.parse(m.read_text(encoding="utf-8")) for m in modules}


@cache
def constants(tree: ast.Module) -> set[str]:
    """Return a module's constants as text, including parts of f-strings but not docstrings."""
    nodes = list(ast.walk(tree))
    documentation = {id(node.value) for node in nodes if isinstance(node, ast.Expr)}
    return {
        str(node.value) for node in nodes if isinstance(node, ast.Constant) and id(node) not in documentation
    }


@pytest.mark.parametrize(
    ("text", "home"),
    [
        (r"/postgres/(data|raft)\b", "services/layout.py"),
        (r"\b999\b", "services/layout.py"),
        (r"^authentication failed$|^password authentication failed$", "engine/transport/sql.py"),
    ],
)
def test_shared_paths_uid_and_messages_are_defined_once(text: str, home: str) -> None:
    homes = [name for name, tree in trees().items() if any(re.search(text, c) for c in constants(tree))]
    assert homes == [home]


def test_only_the_backup_agent_repeats_the_data_path() -> None:
    """It cannot import the layout."""
    homes = [name for name, tree in trees().items() if any(CONTAINER_DATA_PATH in c for c in constants(tree))]
    assert homes == ["on_host/backup/host.py", "services/layout.py"]
    assert str(DATA.parent) == CONTAINER_DATA_PATH


def test_patroni_stop_timeout_is_defined_once() -> None:
    """It is used both for `docker stop --time` and for the container's own stop timeout."""
    homes = [
        f"{name}: {target.id}"
        for name, tree in trees().items()
        for node in ast.walk(tree)
        if isinstance(node, ast.Assign) and isinstance(node.value, ast.Constant)
        for target in node.targets
        if isinstance(target, ast.Name) and "STOP" in target.id and node.value.value == PATRONI_STOP_TIMEOUT
    ]
    assert homes == ["services/layout.py: PATRONI_STOP_TIMEOUT"]
