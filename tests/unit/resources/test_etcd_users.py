"""When the users for earlier passwords have to be looked for."""

import pytest
from tests.fakes.small_cluster import context

from kbpg.engine.compare import Status, compare
from kbpg.engine.facts import Facts, FactStore, NotKnown
from kbpg.engine.model import CLUSTER, Placed
from kbpg.services.etcd import patroni_user
from kbpg.services.files import FileState
from kbpg.steps.resources.etcd import NoFormerEtcdUsers

CONTEXT = context("consensus: etcd\n")
DOWN = NotKnown("timed out")


def record_of(user):
    return FileState("999:999", 0o600, "", user)


@pytest.mark.parametrize(
    ("record", "has_data", "status"),
    [
        pytest.param(
            record_of(patroni_user(CONTEXT.credentials.raft_password)), True, Status.OK, id="checked"
        ),
        pytest.param(record_of("patroni-earlier"), True, Status.DIFFERS, id="after a rotation"),
        pytest.param(None, True, Status.DIFFERS, id="never checked"),
        pytest.param(None, False, Status.UNKNOWN, id="unmounted volumes"),
        pytest.param(DOWN, DOWN, Status.UNKNOWN, id="unreachable hosts"),
    ],
)
def test_only_the_record_of_a_member_with_data_can_differ(record, has_data, status):
    resource = NoFormerEtcdUsers(CONTEXT)
    file, data = resource.facts
    store = FactStore()
    for name in CONTEXT.db_names:
        store.put(name, {file.key: record, data.key: has_data})
    assert compare(Placed(CLUSTER, resource), Facts(store, CLUSTER)).status is status
