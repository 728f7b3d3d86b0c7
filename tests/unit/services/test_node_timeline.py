"""No node is promoted while another has a later timeline (templates/patroni/node_timeline.py)."""

from types import SimpleNamespace as Fake

import pytest


@pytest.fixture
def timelines(node_module):
    return node_module("node_timeline")


@pytest.fixture
def node(timelines, tmp_path, monkeypatch):
    """A replica on timeline 2, which is the only one with a history file beyond it."""
    (tmp_path / "pg_wal").mkdir()
    for name in ("000000010000000000000009", "000000020000000000000003", "00000007.history"):
        (tmp_path / "pg_wal" / name).touch()
    handler = Fake(data_dir=tmp_path, sysid="7", is_primary=lambda: False, role="replica")
    ha = Fake(state_handler=handler, is_standby_cluster=lambda: False, dcs=Fake(ttl=10))
    ha.other, ha.deliberate = timelines.Answer(), False
    monkeypatch.setattr(timelines, "ask_host", lambda ha, host: ha.other)
    ha.check = timelines.TimelineCheck(ha, lambda: ["192.0.2.2"], lambda: ha.deliberate)
    return ha


@pytest.mark.parametrize(
    ("other", "allowed"),
    [((3, "7"), False), ((2, "7"), True), ((1, "7"), True), ((3, "8"), True), ((), True)],
    ids=["later", "the same", "earlier", "another cluster", "unreachable or empty"],
)
def test_with_or_without_an_election(timelines, node, other, allowed):
    node.other = timelines.Answer(*other)
    assert node.check.may_promote() is allowed
    assert node.check.may_take_lock(lambda: True) is allowed
    assert node.check.may_take_lock(lambda: False) is False
    assert (node.check.later_timeline is None) is allowed


def test_a_manual_failover_is_not_overruled_once_its_key_is_gone(timelines, node):
    node.other, node.deliberate = timelines.Answer(3, "7"), True
    assert node.check.may_take_lock(lambda: True)
    node.deliberate = False
    assert node.check.may_promote()


def test_only_a_node_that_has_seen_no_primary_waits_for_a_starting_patroni(timelines, node, monkeypatch):
    node.other = timelines.Answer(refused=True)
    assert not node.check.may_promote()
    with monkeypatch.context() as later:
        later.setattr(timelines, "STARTUP_WAIT", 0)
        assert node.check.may_promote()

    node.cluster, node.has_lock = Fake(leader="db-2"), lambda _: False
    node.kbpg = Fake(wal=Fake(sample=Fake(last_message=None)))
    node.check.observe_cluster()
    assert not node.check.may_promote()
    node.kbpg.wal.sample.last_message = "now"
    node.check.observe_cluster()
    assert node.check.may_promote()
