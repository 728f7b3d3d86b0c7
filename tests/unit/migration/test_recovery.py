"""`consensus rebuild` and `site promote` during an upgrade. Only one version may accept writes."""

from dataclasses import replace
from unittest.mock import Mock

import pytest
from tests.fakes.site_upgrade_simulation import SiteUpgradeSimulation
from tests.fakes.upgrade_simulation import UpgradeSimulation
from tests.unit.migration.test_upgrade_failpoints import FINISH, FORCED_UNDO, IN_PLACE, LIVE, assert_united

from kbpg.capabilities.migration.operations import recovery, routes
from kbpg.capabilities.migration.services import agent
from kbpg.capabilities.migration.services.state import UpgradePhase, read_state_files, serving_context
from kbpg.capabilities.sites import promotion
from kbpg.capabilities.sites.cluster import SiteCluster
from kbpg.common.errors import Refused
from kbpg.on_host.migration.messages import OpenCluster
from kbpg.operations.hooks import plan_recovery

pytestmark = pytest.mark.usefixtures("clock")
PREPARE = "prepare --to 17"


@pytest.fixture
def cluster(monkeypatch):
    fake = UpgradeSimulation(monkeypatch)
    fake.simulate(routes, require_writes_through_proxies=fake.write_through_proxies)
    return fake


@pytest.fixture
def sites(monkeypatch, tmp_path):
    fake = SiteUpgradeSimulation(monkeypatch, tmp_path)
    fake.upgrade(LIVE)
    return fake


def serving(runtime):
    return replace(runtime, context=serving_context(runtime.context, read_state_files(runtime)))


def plan_rebuild(cluster):
    hosts = {name: host for name, host in cluster.hosts.items() if cluster.data.get(name) != 0}
    runtime = serving(replace(cluster.runtime(), hosts=hosts))
    return plan_recovery(runtime, lambda hooks: hooks.for_store_rebuild)


def plan_promotion(sites):
    return plan_recovery(serving(sites.standby_site()), lambda hooks: hooks.for_site_promotion)


def lose_all_but(cluster, survivor):
    cluster.lossy = True
    cluster.data = {name: major if major == survivor else 0 for name, major in cluster.data.items()}
    cluster.advance()


@pytest.mark.parametrize(("command", "survivor"), [(PREPARE, 17), (LIVE, 16)])
@pytest.mark.parametrize("interrupted", [False, True])
def test_the_follower_takes_over(cluster, command, survivor, interrupted):
    cluster.upgrade(command)
    lose_all_but(cluster, survivor)
    plan = plan_rebuild(cluster)
    assert f"PostgreSQL {survivor} lacks the commits" in plan.loss
    assert survivor in cluster.fenced
    plan.begin()
    if interrupted:
        plan_rebuild(cluster)
    else:
        plan.finish()
    cluster.assert_serves(survivor)
    cluster.upgrade(plan.next_step.rpartition("upgrade ")[2])
    assert set(cluster.data.values()) == {survivor}


@pytest.mark.parametrize("survivor", [16, 17])
def test_either_version_takes_over_after_an_interrupted_cutover(cluster, survivor):
    with cluster.killed_at(UpgradePhase.DRAIN):
        cluster.upgrade(LIVE)
    lose_all_but(cluster, survivor)
    plan = plan_rebuild(cluster)
    assert plan.loss
    plan.begin()
    plan.finish()
    cluster.assert_serves(survivor)


def test_the_loss_of_the_follower_needs_no_consent(cluster):
    cluster.upgrade(LIVE)
    lose_all_but(cluster, 17)
    assert plan_rebuild(cluster).loss is None


def test_the_follower_gets_a_primary_too_and_stays_closed(cluster):
    cluster.upgrade(PREPARE)
    del cluster.primaries[17]
    cluster.simulate(recovery, "allow_first_primary")
    plan_rebuild(cluster).finish()
    assert 17 in cluster.primaries
    cluster.assert_serves(16)
    cluster.upgrade(LIVE)
    cluster.upgrade(FINISH)
    assert_united(cluster, 17)


def test_no_old_replica_is_promoted_next_to_a_converted_primary(cluster):
    with cluster.killed_at(UpgradePhase.START_PRIMARY):
        cluster.upgrade(IN_PLACE)
    with pytest.raises(Refused, match="would add a second one"):
        plan_rebuild(cluster)


def test_a_promoted_standby_is_opened_and_never_routed_back(sites, monkeypatch):
    lose_all_but(sites, None)
    call_agent = Mock(return_value=False)
    monkeypatch.setattr(agent, "call_agent", call_agent)
    monkeypatch.setattr(recovery, "await_primary", lambda _: "far-1")
    sites.simulate(routes, "require_writes_through_proxies")
    plan_promotion(sites).begin()
    plan_promotion(sites).finish()
    request = call_agent.call_args.args[1]
    assert request == OpenCluster(request.server, skip_sequence_values=True)
    for command in (LIVE, FINISH, FORCED_UNDO):
        with pytest.raises(Refused, match="site far was promoted"):
            sites.upgrade(command)
    assert sites.routes["far-px"] == serving(sites.standby_site()).context.serving_major == 16


def test_the_standby_is_not_promoted_while_the_new_version_could_elect_a_primary(sites):
    with pytest.raises(Refused, match="could still accept writes"):
        promotion.promote(
            SiteCluster(sites.standby_site()), SiteCluster(sites.runtime()), plan_promotion(sites)
        )
    assert sites.refusal("site promote")
