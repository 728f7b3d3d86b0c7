"""`apply-all --host` cannot make an outdated node the primary of an empty consensus store."""

import pytest
from tests.fakes.small_cluster import context, hosts, looking

from kbpg.common.errors import Refused
from kbpg.steps.resources import first_primary


@pytest.mark.parametrize(("limit", "lost"), [("db-1", ()), ("db-2", ("db-1", "db-3"))])
def test_a_limit_must_include_the_chosen_node_and_every_member_to_reset(monkeypatch, limit, lost):
    monkeypatch.setattr(
        first_primary.StoreInspector, "read_loss", lambda *_: first_primary.StoreLoss("Raft", lost)
    )
    monkeypatch.setattr(first_primary, "choose_first_primary", lambda _: "db-2")
    limited = context().limited_to([limit])
    with pytest.raises(Refused, match="db-2 must be the primary"):
        first_primary.FirstPrimary(limited).fix(looking(hosts(), limited, lambda _: {}), None)
