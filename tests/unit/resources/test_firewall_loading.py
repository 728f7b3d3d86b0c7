"""Loading, confirming, rolling back and removing rules, with real shells and fake `nft` and `systemctl`.

The fake nft stores the loaded table in one file, and reads its listing from another.
"""

import json
import os
import shutil
import subprocess
from dataclasses import dataclass, replace
from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.fakes.small_cluster import context
from tests.fakes.waiting import HANG_TIMEOUT
from tests.unit.resources.test_firewall_listing import GUARDED, listed

from kbpg.common.errors import CommandFailed, NotConverged
from kbpg.engine.facts import Facts, FactStore, NotKnown
from kbpg.engine.model import ABSENT, Change, Runtime
from kbpg.engine.run import Run
from kbpg.engine.transport.controller import LocalHost
from kbpg.engine.transport.host import Output
from kbpg.operations.uninstall import remove_firewall
from kbpg.services.docker import DB_CONTAINERS
from kbpg.services.machine import System, SystemFact
from kbpg.steps import s01_prepare
from kbpg.steps.resources import firewall
from kbpg.steps.resources.firewall import (
    FIREWALL_UNIT,
    FirewallRules,
    LoadedRules,
    RulesFact,
    SystemdUnit,
    UnitFact,
    UnitState,
    load_rules,
)
from kbpg.steps.resources.preflight.network import check_firewall as check
from kbpg.steps.resources.preflight.subject import HostRequirements, PreflightSubject
from kbpg.steps.resources.system import Nftables

NFT = r"""#!/bin/sh
cd "$(dirname "$0")" || exit 9
echo "$*" >>calls
case "$*" in
  "-c -f -") grep -q nonsense && { echo "Error: syntax error" >&2; exit 1; }; exit 0 ;;
  "-f -") [ ! -e broken ] || { echo "Error: Operation not supported" >&2; exit 1; }; cat >table ;;
  "list tables inet") [ ! -e silent ] || { echo "Operation not permitted" >&2; exit 1; }
    echo "table inet filter"; [ ! -e table ] || echo "table inet kbpg" ;;
  "list table inet kbpg") cat table ;;
  "-j list table inet kbpg") cat listing ;;
  "delete table inet kbpg") rm table || exit 1; [ ! -p taken ] || echo >taken ;;
  *) exit 8 ;;
esac
"""


SLEEP = r"""#!/bin/sh
cd "$(dirname "$0")" || exit 9
[ -p time-is-up ] && exec cat time-is-up
exec /bin/sleep "$@"
"""


@dataclass(frozen=True)
class Scenario:
    directory: Path
    guard: str

    @property
    def table(self) -> str | None:
        path = self.directory / "table"
        return path.read_text() if path.exists() else None

    @property
    def guards(self) -> list[Path]:
        return list(self.directory.glob("guard.*"))

    @property
    def calls(self) -> list[str]:
        return (self.directory / "calls").read_text().splitlines()

    def runtime(self) -> Runtime:
        host = LocalHost()
        return Run(context(), {"db-1": host}, host).reading.make_runtime("db-1")

    def asked(self) -> LoadedRules:
        question = RulesFact()
        return question.parse(LocalHost().read([question])[question.key])


@pytest.fixture
def scenario(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Scenario:
    for name, text in (("nft", NFT), ("sleep", SLEEP)):
        program = tmp_path / name
        program.write_text(text)
        program.chmod(0o755)
    found = Scenario(tmp_path, str(tmp_path / "guard"))
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(firewall, "GUARD_FILE_PREFIX", found.guard)
    return found


@pytest.mark.external
def test_rules_are_checked_loaded_and_confirmed_and_no_guard_is_left(scenario: Scenario) -> None:
    load_rules(scenario.runtime(), b"the rules\n")
    assert scenario.table == "the rules\n"
    assert scenario.calls == ["-c -f -", "-f -"]
    assert scenario.guards == []


@pytest.mark.external
def test_invalid_rules_are_not_loaded_and_the_nft_error_is_reported(scenario: Scenario) -> None:
    (scenario.directory / "table").write_text("before")
    with pytest.raises(CommandFailed) as caught:
        load_rules(scenario.runtime(), b"nonsense\n")
    assert "syntax error" in "\n".join(caught.value.lines())
    assert (scenario.table, scenario.guards, scenario.calls) == ("before", [], ["-c -f -"])


@pytest.mark.external
def test_previous_rules_stay_if_the_kernel_rejects_the_new_ones(scenario: Scenario) -> None:
    (scenario.directory / "table").write_text("before")
    (scenario.directory / "broken").touch()
    with pytest.raises(CommandFailed) as caught:
        load_rules(scenario.runtime(), b"the rules\n")
    assert "Operation not supported" in "\n".join(caught.value.lines())
    assert (scenario.table, scenario.guards) == ("before", [])


@pytest.mark.external
def test_unconfirmed_rules_are_removed_by_the_guard(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    os.mkfifo(scenario.directory / "taken")
    os.mkfifo(scenario.directory / "time-is-up")
    runtime = scenario.runtime()
    original = LocalHost.run

    def cut_off(self: LocalHost, argv: list[str], **more: object) -> Output:
        if argv[2] == firewall._CONFIRM_SCRIPT:
            (scenario.directory / "time-is-up").write_text("")
            # Reading ends when the guard has removed the table
            (scenario.directory / "taken").read_text()
        return original(self, argv, **more)  # type: ignore[arg-type]

    monkeypatch.setattr(LocalHost, "run", cut_off)
    with pytest.raises(NotConverged, match="the host removed the new firewall rules"):
        load_rules(runtime, b"the rules\n")
    assert (scenario.table, scenario.guards) == (None, [])


@pytest.mark.external
@pytest.mark.parametrize("shell", [each for each in ("dash", "bash", "sh") if shutil.which(each)])
def test_confirmation_terminates_all_guard_processes(scenario: Scenario, shell: str) -> None:
    argv = ["sh", "-c", "sleep 60; true"]
    with subprocess.Popen(argv, start_new_session=True, stdout=subprocess.PIPE) as guard:
        (scenario.directory / "guard.1").write_text(f"{guard.pid}\n")
        LocalHost().run([shell, "-c", firewall._CONFIRM_SCRIPT, "kbpg-firewall", f"{scenario.guard}.1"])
        # Standard output ends with the last process that has it
        assert guard.communicate(timeout=HANG_TIMEOUT) == (b"", None)
    assert scenario.guards == []


@pytest.mark.external
def test_guard_of_an_earlier_run_is_cancelled(scenario: Scenario) -> None:
    (scenario.directory / "guard.dead").write_text("1\n")
    (scenario.directory / "table").write_text("before")
    (scenario.directory / "listing").write_text(json.dumps(listed()))
    assert scenario.asked().unconfirmed
    load_rules(scenario.runtime(), b"the rules\n")
    assert scenario.guards == []
    assert not scenario.asked().unconfirmed


@pytest.mark.external
@pytest.mark.parametrize("before", [None, "table inet kbpg {\n}\n"])
def test_undo_restores_the_previous_rules(scenario: Scenario, before: str | None) -> None:
    if before:
        (scenario.directory / "table").write_text(before)
    rules, runtime = FirewallRules(GUARDED, b"the rules\n"), scenario.runtime()
    change = Change(ABSENT, {"rules": "new"})
    undo = rules.prepare_undo(runtime, change)
    rules.fix(runtime, change)
    assert undo is not None
    undo(runtime)
    anew = f"add table inet kbpg\ndelete table inet kbpg\n{before}"
    assert scenario.table == (anew if before else None)


# --- queries -----------------------------------------------------------------------------------------


@pytest.mark.external
def test_rules_fact_reports_each_host_state(scenario: Scenario) -> None:
    assert scenario.asked() == LoadedRules()
    (scenario.directory / "table").touch()
    (scenario.directory / "listing").write_text(json.dumps(listed()))
    assert scenario.asked() == LoadedRules(firewall.expected_rule_lines(GUARDED))
    (scenario.directory / "table").write_text("table inet kbpg {\n\tflags dormant\n")
    assert scenario.asked().lines == ("table dormant", *firewall.expected_rule_lines(GUARDED))
    (scenario.directory / "silent").touch()
    assert scenario.asked().error.endswith("Operation not permitted")
    (scenario.directory / "nft").rename(scenario.directory / "other")
    if not any(Path(directory, "nft").exists() for directory in os.environ["PATH"].split(":")):
        assert scenario.asked() == LoadedRules(nft=False)


def knowing(**answers: object) -> Facts:
    knowledge = FactStore()
    keys = {"rules": RulesFact().key, "unit": UnitFact().key, "system": SystemFact().key}
    knowledge.put("db-1", {keys[name]: answer for name, answer in answers.items()})
    return Facts(knowledge, "db-1")


WANTED = firewall.expected_rule_lines(GUARDED)


def difference(resource: FirewallRules, rules: LoadedRules) -> list[str]:
    facts = knowing(rules=rules)
    change = Change(resource.have(facts), resource.want(facts))
    return resource.diff(change, facts) if change.have != change.want else []


def test_plan_of_new_rules_lists_sources_by_port() -> None:
    assert difference(FirewallRules(GUARDED), LoadedRules()) == [
        "7000 Raft: 10.0.0.120, 10.0.0.121, 10.0.0.122",
        "6432 PgBouncer: 10.9.0.0/16, 2001:db8::/32",
        "8404 HAProxy's statistics: everyone",
    ]


def test_plan_of_changed_rules_shows_the_changed_ports() -> None:
    resource = FirewallRules(GUARDED)
    assert difference(resource, LoadedRules(WANTED)) == []
    fewer = tuple(line for line in WANTED if line != "tcp dport 7000 drop")
    assert difference(resource, LoadedRules(fewer)) == [
        "7000 Raft: everyone → 10.0.0.120, 10.0.0.121, 10.0.0.122"
    ]
    more = (*WANTED, "tcp dport 8404 drop")
    assert difference(resource, LoadedRules(more)) == ["8404 HAProxy's statistics: nobody → everyone"]
    foreign = (*WANTED, "tcp dport 9999 drop")
    assert difference(resource, LoadedRules(foreign)) == ["9999: nobody → none"]


def test_drift_unrelated_to_a_port_is_shown_as_rules() -> None:
    without_loopback = tuple(line for line in WANTED if line != firewall.ACCEPT_LOOPBACK)
    assert difference(FirewallRules(GUARDED), LoadedRules(without_loopback)) == [
        f"+{firewall.ACCEPT_LOOPBACK}"
    ]


def test_unconfirmed_rules_are_reloaded() -> None:
    assert difference(FirewallRules(GUARDED), LoadedRules(WANTED, unconfirmed=True)) == [
        "unconfirmed: True → none"
    ]


def test_unreadable_rules_are_unknown_unless_the_firewall_is_off() -> None:
    silent = LoadedRules(error="could not list the nftables rules: Operation not permitted")
    with pytest.raises(NotKnown, match="Operation not permitted"):
        FirewallRules(GUARDED).have(knowing(rules=silent))
    for rules in (silent, LoadedRules(), LoadedRules(nft=False)):
        assert difference(FirewallRules(), rules) == []
    assert difference(FirewallRules(), LoadedRules(WANTED)) == [
        "remove: every port will be open to anyone who can reach the host"
    ]


@pytest.mark.external
def test_removal_deletes_rules_and_guards(scenario: Scenario) -> None:
    (scenario.directory / "table").touch()
    (scenario.directory / "guard.dead").touch()
    FirewallRules().fix(scenario.runtime(), Change({"rules": "1"}, ABSENT))
    assert (scenario.table, scenario.guards) == (None, [])


@pytest.mark.external
def test_destroy_removes_rules_and_unit(scenario: Scenario, monkeypatch: pytest.MonkeyPatch) -> None:
    unit = scenario.directory / "kbpg-firewall.service"
    unit.touch()
    (scenario.directory / "table").touch()
    (scenario.directory / "systemctl").write_text("#!/bin/sh\nexit 0\n")
    (scenario.directory / "systemctl").chmod(0o755)
    monkeypatch.setattr("kbpg.operations.uninstall.FIREWALL_UNIT_PATH", str(unit))
    monkeypatch.setattr("kbpg.operations.uninstall.GUARD_FILE_PREFIX", scenario.guard)
    assert remove_firewall(LocalHost())
    assert not unit.exists()
    assert scenario.table is None
    assert not remove_firewall(LocalHost())


# --- the unit ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("output", "found"),
    [
        (Output(45, ""), UnitState(systemd=False)),
        (Output(44, ""), UnitState(systemd=True)),
        (Output(0, "enabled\nactive\n[Unit]\nx\n"), UnitState(True, "[Unit]\nx\n", "enabled", "active")),
        (Output(0, "\n\n"), UnitState(True, "", "unknown", "unknown")),
    ],
)
def test_unit_fact_parses_the_unit_state(output: Output, found: UnitState) -> None:
    assert UnitFact().parse(output) == found


GOOD = UnitState(True, "text", "enabled", "active")


@pytest.mark.parametrize(
    ("found", "lines"),
    [
        (GOOD, []),
        (UnitState(systemd=False), []),
        (UnitState(systemd=True), ["create"]),
        (replace(GOOD, enabled="disabled"), ["at boot: disabled → enabled"]),
        (replace(GOOD, active="inactive"), ["now: inactive → active"]),
        (replace(GOOD, text="other"), ["content: d9298a10d1b0 → 982d9e3eb996"]),
    ],
)
def test_drift_of_the_unit(found: UnitState, lines: list[str]) -> None:
    resource, facts = SystemdUnit(FIREWALL_UNIT, b"text"), knowing(unit=found)
    change = Change(resource.have(facts), resource.want(facts))
    assert (change.diff_lines() if change.have != change.want else []) == lines
    gone = SystemdUnit(FIREWALL_UNIT)
    assert gone.want(facts) is ABSENT
    assert (gone.have(facts) is ABSENT) == (found.text is None)


@pytest.mark.external
def test_unit_is_removed_without_systemd(scenario: Scenario) -> None:
    path = scenario.directory / "unit"
    path.touch()
    script = firewall.REMOVE_UNIT_SCRIPT.replace("/run/systemd/system", str(scenario.directory / "nothing"))
    LocalHost().run(["sh", "-c", script, "kbpg-firewall", str(path), "kbpg-firewall.service"])
    assert not path.exists()


# --- the step ----------------------------------------------------------------------------------------


def stages(settings: str) -> dict[str, list[str]]:
    found = s01_prepare.stages(context(settings))
    return {
        stage.title: [item.resource.id for item in stage.items if item.place == "db-1"] for stage in found
    }


def test_step_loads_rules_before_saving_them_and_removes_the_unit_first() -> None:
    file, unit = "file:/opt/keybuzz/kbpg/firewall.nft", f"unit:{firewall.FIREWALL_UNIT}"
    managed = stages("prepare: {firewall: managed}\n")
    assert managed["nftables"] == ["package:nftables"]
    assert managed["firewall"] == ["firewall", file, unit]
    off = stages("prepare: {firewall: off}\n")
    assert "nftables" not in off
    assert off["firewall"] == [unit, "firewall", file]


@pytest.mark.parametrize(
    ("settings", "rules", "debian", "says"),
    [
        ("prepare: {firewall: off}\n", LoadedRules(nft=False), False, None),
        ("prepare: {firewall: managed}\n", LoadedRules(nft=False), True, None),
        ("prepare: {firewall: managed}\n", LoadedRules(), False, None),
        ("prepare: {firewall: managed}\n", LoadedRules(nft=False), False, "kbpg cannot install it on Rocky"),
        ("prepare: {firewall: managed}\n", LoadedRules(error="nft fails"), True, "nft fails"),
    ],
)
def test_preflight_requires_nftables_for_a_managed_firewall(
    settings: str, rules: LoadedRules, debian: bool, says: str | None
) -> None:
    given = context(settings)
    inventory = given.inventory
    name = "debian" if debian else "rocky"
    system = System(name, "", name.title(), "x86_64", debian, "26.1.5", "", "chronyd", 1_048_576)
    needs = HostRequirements(DB_CONTAINERS, (), {}, ())
    problem = check(
        PreflightSubject(inventory, inventory.host("db-1"), needs, knowing(rules=rules, system=system), given)
    )
    assert (says in problem.text) if says and problem else problem is None
    assert (problem is None) == (says is None)


def test_nftables_is_installed_where_it_is_missing() -> None:
    assert Nftables().have(knowing(rules=LoadedRules(nft=False))) is ABSENT
    assert Nftables().have(knowing(rules=LoadedRules())) == Nftables().want(knowing(rules=LoadedRules()))


def test_a_failed_installation_of_nftables_names_the_key() -> None:
    offline = Mock(place="db-1")
    offline.host.run.return_value = Output(100, "", "E: Unable to locate package nftables")
    with pytest.raises(CommandFailed) as caught:
        Nftables().fix(offline, Mock())
    assert caught.value.hint == "install nftables on the host, or set prepare.firewall: off"
