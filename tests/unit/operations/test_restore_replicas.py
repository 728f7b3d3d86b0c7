"""Which replicas are cloned again after a restore."""

from types import SimpleNamespace

import pytest
from tests.worlds.small_cluster import context

from kbpg.backup.operations import restore


@pytest.mark.parametrize(
    ("states", "log", "cloned"),
    [
        (["starting", "starting", "start failed", "starting"], "", True),
        (["starting", "crashed", "starting"], "", True),
        (["starting"] * 4, "requested WAL segment 0002 has already been removed", True),
        (["starting"] * 4, "redo in progress", False),
        ([None] * 4, "requested WAL segment 0002 has already been removed", False),
    ],
)
def test_a_replica_is_cloned_if_it_cannot_start(states, log, cloned):
    reported = (state and SimpleNamespace(state=state) for state in states)
    site = SimpleNamespace(
        context=context(),
        poll=lambda seconds: states if seconds > 0 else (),
        refresh_facts=lambda _: SimpleNamespace(get_or_none=lambda *_: next(reported)),
        hosts={"db-1": SimpleNamespace(run=lambda *_, **__: SimpleNamespace(stdout=log, stderr=""))},
    )
    assert restore._replica_needs_new_clone(site, "db-1", since=-restore.REWIND_TIMEOUT) is cloned
