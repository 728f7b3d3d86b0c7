"""Findings about firewalls and volumes."""

import subprocess

import pytest
from tests.fakes.health_scenario import Scenario

from kbpg.engine.transport.host import Output
from kbpg.services.connectivity import ConnectivityFact, FirewallNameFact
from kbpg.services.volumes import MissingVolumesFact
from kbpg.steps.resources.firewall import LoadedRules, RulesFact
from kbpg.steps.s01_prepare import host_requirements


def address(scenario, name):
    return scenario.context.inventory.host(name).address


def reaches(scenario, source, target, state):
    inventory = scenario.context.inventory
    fact = ConnectivityFact.for_source_host(inventory, inventory.host(source))
    found = scenario.get(source, fact)
    scenario.report(
        source, fact, found | {each: state for each in found if each[0] == address(scenario, target)}
    )


@pytest.mark.parametrize(
    ("local", "remote", "blocked"),
    [
        ("open", "timeout", True),
        ("open", "refused", True),
        ("refused", "timeout", True),
        ("refused", "refused", False),
        ("timeout", "timeout", False),
    ],
)
def test_a_port_is_blocked_if_it_responds_differently_to_its_own_host(local, remote, blocked):
    scenario = Scenario()
    reaches(scenario, "db-2", "db-2", local)
    reaches(scenario, "proxy-1", "db-2", remote)
    found = [(each.host, each.evidence) for each in scenario.diagnose().findings_with_ids("port-blocked")]
    assert found == [("db-2", ("proxy-1 cannot reach port 5432, 8008",))] * blocked


def test_no_port_is_reported_as_blocked_if_all_probes_from_a_host_time_out():
    scenario = Scenario()
    for host in scenario.context.inventory.hosts:
        reaches(scenario, "proxy-1", host.name, "timeout")
    assert not scenario.diagnose().findings_with_ids("port-blocked")


def test_kbpgs_own_outdated_rules_are_left_to_apply_all():
    scenario = Scenario()
    reaches(scenario, "proxy-1", "db-2", "timeout")
    scenario.report("db-2", RulesFact(), LoadedRules(("tcp dport 5432 drop",)))
    assert not scenario.diagnose().findings_with_ids("port-blocked")


@pytest.mark.parametrize(
    ("firewall", "rule"),
    [
        ("ufw", "ufw allow proto tcp from {} to any port 5432,8008"),
        ("firewalld", "source address={} port port=8008 protocol=tcp accept' && firewall-cmd --reload"),
        ("", "iptables -I INPUT -p tcp -s {} -m multiport --dports 5432,8008 -j ACCEPT"),
    ],
)
def test_the_rule_fits_the_firewall(firewall, rule):
    scenario = Scenario()
    reaches(scenario, "proxy-1", "db-2", "timeout")
    scenario.report("db-2", FirewallNameFact(), firewall)
    (finding,) = scenario.diagnose().findings_with_ids("port-blocked")
    assert finding.remedy.endswith(rule.format(address(scenario, "proxy-1")))


def test_a_missing_volume_is_critical():
    scenario = Scenario()
    paths = host_requirements(scenario.context, scenario.context.inventory.host("db-2")).paths
    scenario.report("db-2", MissingVolumesFact(paths), {paths[0]: "/opt"})
    (finding,) = scenario.diagnose().findings_with_ids("volume-unmounted")
    assert (finding.host, str(finding.severity)) == ("db-2", "critical")


@pytest.mark.external
@pytest.mark.parametrize(
    ("fstab", "missing"),
    [
        ("/dev/sdb {0}/volume ext4 nofail 0 0", True),
        ("/dev/sdb {0}/volume/ ext4", True),
        ("/dev/sdb {0}/volume/my\\040data ext4 defaults", True),
        ("# /dev/sdb {0}/volume ext4 nofail 0 0", False),
        ("/dev/sdb {0}/volume ext4 noauto,ro 0 0", False),
        ("/dev/sdb {0}/vol ext4 nofail 0 0", False),
        ("/dev/sda / ext4 defaults\n/swapfile none swap sw\nproc /proc proc defaults", False),
    ],
)
def test_fstab_is_compared_with_what_is_mounted(tmp_path, fstab, missing):
    (tmp_path / "fstab").write_text(fstab.format(tmp_path))
    (tmp_path / "link").symlink_to(tmp_path / "volume/my data")
    fact = MissingVolumesFact((f"{tmp_path}/link/postgres", "/proc/self"))
    script = fact.script.replace("/etc/fstab", f"{tmp_path}/fstab")
    printed = subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=True).stdout
    assert list(fact.parse(Output(0, printed))) == [fact.paths[0]] * missing
