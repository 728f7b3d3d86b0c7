"""Work on hosts, proxies and images completes while job workers keep transactions of up to 12 s open.

Each of these tests needs a new cluster, so they have their own shard.
"""

import pytest
from tests.lab.planned_work import RESTARTS
from tests.lab.planned_work_checks import assert_completes_without_errors


@pytest.mark.parametrize("work", [each.param for each in RESTARTS if not each.keeps_cluster])
def test_it_completes_without_an_error_for_pooled_clients(cluster, work, speed_limit):
    assert_completes_without_errors(cluster, work, speed_limit)
