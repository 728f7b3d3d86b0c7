"""A cluster of 0.8.0 gets the new defaults under the mixed workload."""

import re
import socket
from types import SimpleNamespace

import pytest
import yaml
from tests.lab.harness import DB, PROXIES
from tests.lab.releases import FORMAT_8, extract_release, running_with
from tests.lab.traffic import mixed_traffic

from kbpg.drills.workloads.impact import Impact
from kbpg.inventory.template import template_path

pytestmark = pytest.mark.postgresql_16


@pytest.mark.parametrize(
    "store", [pytest.param(each, marks=pytest.mark.layout(each)) for each in ("etcd", "raft")]
)
def test_plan_announces_patroni_5_and_strict_mode(bare, tmp_path, store):
    extract_release(FORMAT_8, tmp_path)
    with running_with(tmp_path, bare, "apply-all") as process:
        assert process.wait(900) == 0
    assert bare.rest(bare.leader())["patroni"]["version"] == "4.1.6"
    assert "patroni-outdated" in bare.findings()

    plan = bare.kbpg("plan").output
    print(plan)
    assert "4.1.6 → 5.0.0" in plan
    assert "strict mode: with no replica left, commits wait" in plan
    announced_restarts = pgbouncer_restarts(bare)
    with mixed_traffic(bare) as traffic:
        bare.apply()
        print(store, traffic.check(Impact.SESSIONS, announced_restarts))

    assert {bare.rest(host)["patroni"]["version"] for host in bare.db} == {"5.0.0"}
    assert bare.rest(bare.leader(), "/config")["synchronous_mode_strict"]
    bare.assert_healthy()


def pgbouncer_restarts(lab):
    """Return the proxies whose PgBouncer `plan` says will be replaced."""
    planned = lab.changed(lab.kbpg("plan", "--json"))
    return [place for place, resource in planned if resource == "container:pgbouncer"]


def use_on_lab_hosts(lab, text):
    """Of the lab's inventory, keep only what its hosts need because they share one machine."""
    own = lab.settings
    settings = {key: value for key, value in yaml.safe_load(text).items() if value is not None}
    settings |= {key: own[key] for key in ("db", "proxies", "ssh", "versions", "postgresql")}
    for section, key in (("prepare", "firewall"), ("build", "patch_patroni")):
        for_lab = {name: value for name, value in own[section].items() if name != key}
        settings[section] = settings.get(section, {}) | for_lab
    lab.inventory.write_text(yaml.safe_dump(settings))


def install_previous_release(lab, source):
    with running_with(source, lab, "apply-all") as process:
        assert process.wait(1100) == 0


def take_over(lab):
    """Return the keys whose new default `plan` has announced."""
    changes = lab.kbpg("plan", "--json")
    print(changes.out)
    announced = set(re.findall(r"([\w.]+): the default has changed", changes.out))
    announced_restarts = pgbouncer_restarts(lab)
    with mixed_traffic(lab) as traffic:
        lab.apply(timeout=1100)
        print(traffic.check(Impact.SESSIONS, announced_restarts))
    plan = lab.kbpg("plan")
    assert plan.code == 0, plan.output
    lab.assert_healthy()
    with pytest.raises(TimeoutError):
        socket.create_connection((lab.addresses[PROXIES[0]], 8404), timeout=2)
    return announced


def test_takeover_with_the_inventory_from_init(bare, tmp_path):
    extract_release(FORMAT_8, tmp_path)
    written = SimpleNamespace(inventory=tmp_path / "written.yaml")
    hosts = [f"--{'db' if name in DB else 'proxy'}={name}={bare.addresses[name]}" for name in (*DB, *PROXIES)]
    with running_with(tmp_path, written, "init", *hosts) as process:
        assert process.wait(60) == 0
    use_on_lab_hosts(bare, written.inventory.read_text())
    install_previous_release(bare, tmp_path)

    assert take_over(bare) == {"pgbouncer.isolation"}


def test_takeover_with_the_inventory_of_the_repository(bare, tmp_path):
    extract_release(FORMAT_8, tmp_path)
    use_on_lab_hosts(bare, (tmp_path / "inventory.yaml").read_text())
    install_previous_release(bare, tmp_path)
    use_on_lab_hosts(bare, template_path().read_text())  # as after git pull

    assert take_over(bare) == {"pgbouncer.isolation", "prepare.firewall", "build.patch_patroni"}
    assert bare.one(PROXIES[0], 6432, "select current_user", admin=True) == "kb_admin"
