"""The plan for the removal of a host."""

import pytest

from kbpg.cli.host_removal import RESOURCE, STEP, prepend_removal
from kbpg.engine.compare import ResourceOutcome
from kbpg.engine.model import Impact, Status
from kbpg.services.patroni import NO_PRIMARY


@pytest.mark.parametrize(
    ("impact", "reason"),
    [(Impact.SWITCHOVER, "checked after the switchover from db-4"), (Impact.RESTART, "there is no primary")],
)
def test_an_unlisted_primary_is_not_reported_as_missing(impact, reason):
    removal = ResourceOutcome(STEP, "db-4", RESOURCE, Status.DIFFERS, impact=impact)
    role = ResourceOutcome(STEP, "cluster", "role:kb_app", Status.UNKNOWN, (f"not known yet: {NO_PRIMARY}",))
    assert [each.lines for each in prepend_removal([removal], [role])] == [(), (f"not known yet: {reason}",)]
