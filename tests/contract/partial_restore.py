"""The backup agent's partial restore, between the two local servers."""

import os
import subprocess
from collections.abc import Callable

import pytest
from tests.contract.postgresql import Servers
from tests.fakes.agent_host import SETTINGS

from kbpg.capabilities.backup.cli.put_back import format_transaction
from kbpg.on_host.backup import cluster, host, instance, partial
from kbpg.on_host.backup.messages import Loaded, Selection

TARGET = "restored_20261224t083000"


@pytest.fixture
def bring(app: Servers, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Loaded]:
    """Return a function that restores a part of the copy into the live server."""
    monkeypatch.setenv("PATH", str(app.programs), prepend=":")
    monkeypatch.setattr(instance, "SOCKET", app.copy)
    monkeypatch.setattr(host, "settings", lambda: SETTINGS)
    monkeypatch.setattr(cluster, "libpq_environment", lambda: dict(os.environ))

    def restore(part: str) -> Loaded:
        copy, selection = instance.Instance(app.copy), Selection("app", part, TARGET)
        partial.check_selection_can_be_loaded(copy, selection, str(app.living))
        partial.rename_selection_in_copy(copy, selection, str(app.living))
        return partial.load_selection_into_primary(copy, selection, str(app.living))

    return restore


def run_transaction(app: Servers, loaded: Loaded) -> str:
    """Give the printed transaction to psql, which continues after errors, and return those."""
    assert loaded.put_back
    argv = [app.programs / "psql", "-Xq", "-h", app.living, "-U", "admin", "app"]
    text = format_transaction(loaded.put_back, str)
    return subprocess.run(argv, input=text, capture_output=True, text=True, check=True).stderr


def put_back(app: Servers, loaded: Loaded) -> None:
    """Run the printed transaction, and drop the restored schema."""
    assert "ERROR" not in (errors := run_transaction(app, loaded)), errors
    app.ask(app.living, f"drop schema {TARGET} cascade")
