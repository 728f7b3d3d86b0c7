"""The backup agent's partial restore, between the two local servers."""

import os
from collections.abc import Callable

import pytest
from tests.contract.postgresql import Servers
from tests.fakes.agent_host import SETTINGS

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
