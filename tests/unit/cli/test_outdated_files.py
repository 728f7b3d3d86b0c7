"""Outdated inventories and secrets, through the real command line and session, with real git checkouts."""

import base64
import json
import lzma
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml
from tests.fakes.fake_host import FakeDirectory, FakeFile, FakeHost
from tests.fakes.steps import use_steps
from tests.unit.cli.conftest import CREDENTIALS, DATABASES, INVENTORY, PASSWORD, PROXIES

from kbpg.__main__ import run_command_line
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli import session
from kbpg.cli.building.config import SET_NEEDS
from kbpg.cli.building.credentials import ROTATE_NEEDS
from kbpg.cli.console import Console
from kbpg.cli.operating.operate import FAILOVER_NEEDS
from kbpg.cluster.records.compat_defaults import CHANGED_DEFAULTS
from kbpg.common.errors import Unreachable
from kbpg.common.prompts import Prompter
from kbpg.credentials.certificate_store import StoredCertificates, write
from kbpg.credentials.certificates.loading import pki_for_inventory
from kbpg.engine.model import Step
from kbpg.engine.options import Options
from kbpg.engine.transport.host import Output
from kbpg.inventory.load import load
from kbpg.services.files import NOT_FOUND_STATUS, FileFact
from kbpg.steps import all_steps

pytestmark = pytest.mark.external

STATE = "/opt/keybuzz/kbpg"
RECORD = f"{STATE}/applied.json"
PROTECTED = {"name": "test", "protect": True}
BACKUP = {"repositories": [{"type": "host", "host": "proxy-1"}]}
EDITED = CREDENTIALS.replace(f"{PASSWORD}-b", "a-password-edited-on-purpose")
HOSTS = yaml.safe_load(INVENTORY)
CONFIGURATION = "file:/opt/keybuzz/haproxy/haproxy.cfg"


def read_file(host, fact):
    file = host.files.get(fact.path)
    return Output(0, f"0:0 600\n{file.content.decode()}") if file else Output(NOT_FOUND_STATUS, "")


@pytest.fixture
def hosts(scenario, monkeypatch):
    answers = {FileFact: read_file, object: lambda host, fact: Output(0, "")}
    found = {name: FakeHost(name, answers=answers) for name in DATABASES + PROXIES}
    for host in found.values():
        host.directories[STATE] = FakeDirectory()

    def connect(inventory, *args):
        up = {
            each.name: found[each.name] for each in inventory.hosts if each.name not in scenario.unreachable
        }
        return up, scenario.unreachable

    monkeypatch.setattr("kbpg.cli.session_setup.open_session", session.open_session)
    monkeypatch.setattr("kbpg.cli.session.opening.connect_all", connect)
    use_steps(monkeypatch, (*all_steps(CAPABILITIES), Step(5, "roles", "", lambda context: [])))
    return found


class Member:
    """One checkout."""

    def __init__(self, name, capsys):
        self.directory, self._capsys = Path(name).absolute(), capsys
        self.inventory = self.directory / "inventory.yaml"
        self.credentials = self.directory / "credentials/postgres.env"
        shutil.copytree("credentials", self.credentials.parent)

    def kbpg(self, command, code=0):
        self._capsys.readouterr()
        result = run_command_line(["-i", str(self.inventory), *shlex.split(command)])
        self.out, err = self._capsys.readouterr()
        assert result == code, self.out + err
        return self.out + err

    def edit(self, **sections):
        self.inventory.write_text(yaml.safe_dump(yaml.safe_load(self.inventory.read_text()) | sections))

    def git(self, command):
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
        subprocess.run(["git", *identity, *shlex.split(command)], cwd=self.directory, check=True)

    def publish(self, **sections):
        self.edit(**sections)
        self.git("commit -qam change")
        self.kbpg("apply-all --yes")

    def clone(self, name, flags=""):
        self.git(f"clone -q {flags} {self.directory.as_uri()} ../{name}")
        return Member(name, self._capsys)

    def history(self):
        self.kbpg("inventory history --json")
        return json.loads(self.out)["revisions"]


@pytest.fixture
def alice(hosts, capsys):
    found = Member("alice", capsys)
    found.inventory.write_text(INVENTORY)
    found.git("init -q")
    found.git("add inventory.yaml")
    found.publish()
    return found


@pytest.fixture
def bob(alice):
    """A second checkout, of a protected cluster."""
    alice.publish(cluster=PROTECTED)
    return alice.clone("bob")


def commands(hosts):
    return sum(len(host.journal) for host in hosts.values())


def stored_text(host):
    text = host.files[RECORD].content.decode()
    return text + lzma.decompress(base64.b64decode(json.loads(text)["revisions"])).decode()


def printed_command(output):
    return output.strip().rpartition("kbpg ")[2]


# --- Secrets ---


def test_superseded_password_is_refused_before_any_change(alice, hosts):
    alice.credentials.write_text(EDITED)
    alice.kbpg("apply-all")
    alice.credentials.write_text(CREDENTIALS)
    before = commands(hosts)
    changing = (
        "apply-all",
        "step 3",
        "config set work_mem=9MB",
        "credentials rotate app",
        "destroy",
    )
    for command in (*changing, "app shop", "plan", "status"):
        assert "POSTGRES_APP_PASS was replaced by" in alice.kbpg(f"{command} --yes", 1)
    assert commands(hosts) == before
    alice.git("diff --exit-code")
    alice.kbpg(printed_command(alice.kbpg("apply-all --allow-revert", 1)))
    alice.kbpg("apply-all")


def test_password_of_a_failed_run_supersedes_nothing(alice, scenario):
    scenario.states["db-1", "require:disk"] = {"fit": False}
    alice.credentials.write_text(EDITED)
    alice.kbpg("apply-all", 1)
    scenario.states["db-1", "require:disk"] = {"fit": True}
    alice.credentials.write_text(CREDENTIALS)
    alice.kbpg("apply-all")


@pytest.mark.parametrize("recorded", [True, False])
def test_outdated_ca_is_refused(alice, hosts, recorded):
    old, inventory = alice.clone("old"), load(alice.inventory)
    shutil.rmtree(inventory.pki_path)
    pki = pki_for_inventory(inventory)
    write(pki, StoredCertificates(inventory.pki_path))
    if recorded:
        alice.kbpg("apply-all")
    else:
        for host in hosts.values():
            host.files = {"/opt/keybuzz/patroni/tls/ca.crt": FakeFile(pki.ca)}
    assert "the CA" in old.kbpg("apply-all --yes", 1)
    (inventory.pki_path / "ca.crt").unlink()  # reissued from the same key
    assert "superseded" not in alice.kbpg("plan", 0 if recorded else 3)


def test_only_its_own_checkout_aborts_a_rotation(alice, bob):
    pending = alice.credentials.with_suffix(".env.new")
    pending.write_text(EDITED)
    with session.open_session(
        Options(chosen=alice.inventory, capabilities=CAPABILITIES), "rotate", ROTATE_NEEDS
    ) as opened:
        opened.records.record_rotation(opened.context)
    assert "resume-rotation" in bob.kbpg("apply-all --yes", 1)
    pending.unlink()
    alice.kbpg("apply-all")
    bob.kbpg("apply-all")


def test_secrets_stay_off_the_hosts_and_survive_a_pull(alice, bob, hosts):
    shared = {
        "build": {"args": {"http_proxy": "http://me:hunter1@proxy.example"}},
        "drills": {"power_off": ["ipmi", "-P", "hunter2", "{host}"], "power_on": ["on", "{host}"]},
    }
    bob.edit(**shared, ssh={"user": "bob"})
    alice.edit(**shared, ssh={"key": "hers"}, postgresql={"parameters": {"app.jwt_secret": "hunter3"}})
    alice.inventory.write_text(alice.inventory.read_text() + "#  app.jwt_secret: hunter4\n")
    alice.kbpg("apply-all")
    shown = stored_text(hosts["proxy-1"]) + bob.kbpg("inventory diff", 3) + bob.kbpg("inventory history")
    assert "hunter" not in shown
    assert PASSWORD not in shown
    assert "fill in postgresql.parameters.app.jwt_secret" in bob.kbpg("inventory pull --yes")
    pulled = yaml.safe_load(bob.inventory.read_text())
    assert pulled | shared | {"ssh": {"user": "bob"}} == pulled
    assert "placeholders" in bob.kbpg("apply-all --yes", 2)
    bob.edit(postgresql={"parameters": {"app.jwt_secret": "hunter3"}})
    bob.kbpg("inventory diff")


# --- Protection ---


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"db": HOSTS["db"][:1]}, "remove db host db-2"),
        ({"proxies": HOSTS["proxies"][:1]}, "remove proxy host proxy-2"),
        ({"backup": None}, "stop the backups"),
        ({"backup": {"repositories": [{"type": "host", "host": "proxy-2"}]}}, "stop the backups"),
        ({"cluster": PROTECTED}, "remove the virtual IP"),
        ({"consensus": "etcd"}, "replace the consensus store"),
        ({"cluster": {"name": "test", "protect": False}}, "turn cluster.protect off"),
    ],
)
def test_protected_change_needs_yes(alice, hosts, change, expected):
    alice.publish(cluster={**PROTECTED, "virtual_ip": "192.0.2.99", "proxy_listen": "any"}, backup=BACKUP)
    alice.edit(**change)
    alice.credentials.write_text(f"{CREDENTIALS}BACKUP_KEY='{PASSWORD}'\n")
    before = commands(hosts)
    assert expected in alice.kbpg("plan", 3)
    for command in ("apply-all", "step 3", "apply-all --host db-1"):
        assert expected in alice.kbpg(command, 1)
    assert commands(hosts) == before
    alice.kbpg("apply-all --host db-1 --yes")
    alice.kbpg("apply-all", 1)
    alice.kbpg("apply-all --yes")
    alice.kbpg("apply-all")


@pytest.mark.parametrize(("answer", "code"), [(True, 0), (False, 1)])
def test_terminal_asks(alice, bob, monkeypatch, answer, code):
    alice.publish(failover="tolerant")
    bob.edit(db=HOSTS["db"][:1])
    monkeypatch.setattr(Console, "prompter", Prompter(lambda question: answer, lambda question: None))
    bob.kbpg("apply-all", code)


def test_unprotected_cluster_only_warns(alice):
    alice.publish(cluster={"name": "test", "protect": False})
    old = alice.clone("old")
    alice.publish(failover="tolerant")
    old.edit(db=HOSTS["db"][:1])
    output = old.kbpg("apply-all")
    for text in ("is outdated", "remove db host db-2"):
        assert text in output


# --- Reverts ---


@pytest.mark.parametrize("git", [True, False])
def test_outdated_inventory_is_refused_until_it_is_pulled(alice, bob, git):
    if not git:
        shutil.rmtree(bob.directory / ".git")
    alice.publish(roles=[{"name": "hers", "login": False}])
    bob.edit(roles=[{"name": "his", "login": False}])
    assert "roles[hers].name: hers → unset (revision 3" in bob.kbpg("plan", 3)
    for command in ("apply-all", "config set work_mem=9MB", "destroy"):
        assert "inventory pull" in bob.kbpg(f"{command} --yes", 1)
    with session.open_session(
        Options(chosen=bob.inventory, capabilities=CAPABILITIES), "failover", FAILOVER_NEEDS
    ):
        pass
    assert "never applied" in bob.kbpg("inventory pull", 1)
    bob.kbpg("inventory pull --yes")
    assert bob.inventory.read_text() == alice.inventory.read_text()
    assert "his" in (bob.directory / ".kbpg/inventory.before-pull.yaml").read_text()
    bob.edit(roles=[])
    assert "reverts changes" in bob.kbpg("plan", 3)
    bob.kbpg("apply-all")


def test_pull_that_git_discarded_does_not_count(alice, bob):
    alice.publish(failover="tolerant")
    bob.kbpg("inventory pull")
    bob.git("checkout inventory.yaml")
    bob.kbpg("apply-all --yes", 1)


def test_fresh_clone_applies_a_git_revert_but_not_the_reverted_commit(alice, bob):
    alice.publish(failover="tolerant")
    earlier = alice.clone("earlier")
    alice.git("revert --no-edit HEAD")
    alice.clone("pipeline").kbpg("apply-all --yes")
    earlier.kbpg("apply-all --yes", 1)


def test_shallow_clone_needs_a_flag_only_to_revert(alice, bob):
    alice.edit(failover="tolerant")
    alice.git("commit -qam change")
    alice.clone("first", "--depth 1").kbpg("apply-all --yes")
    alice.git("revert --no-edit HEAD")
    second = alice.clone("second", "--depth 1")
    second.kbpg(printed_command(second.kbpg("apply-all --yes", 1)))


def test_old_commit_in_the_same_directory_is_outdated(alice, bob):
    alice.publish(failover="tolerant")
    alice.git("checkout -q HEAD~")
    alice.kbpg("apply-all --yes", 1)


def test_edit_by_a_command_is_recorded(alice, bob):
    with session.open_session(
        Options(chosen=alice.inventory, capabilities=CAPABILITIES), "config set", SET_NEEDS
    ):
        alice.edit(failover="tolerant")
    assert alice.history()[-1]["command"] == "config set"
    bob.kbpg("apply-all --yes", 1)


# --- The record ---


def test_same_settings_write_nothing(alice, bob, hosts):
    before = commands(hosts)
    bob.edit(ssh={"user": "bob"})
    bob.inventory.write_text(f"\ufeff# mine\n{bob.inventory.read_text()}", newline="\r\n")
    bob.kbpg("apply-all")
    assert commands(hosts) == before


def test_failed_run_is_recorded_only_if_it_changed_something(alice, bob, scenario):
    alice.edit(failover="tolerant")
    del scenario.states["proxy-1", CONFIGURATION]
    scenario.broken["proxy-1", CONFIGURATION] = lambda runtime, change: None
    alice.kbpg("apply-all", 1)
    assert [each["result"] for each in alice.history()] == ["applied"] * 2
    del scenario.states["db-1", "container:patroni"]
    alice.kbpg("apply-all", 1)
    assert alice.history()[-1]["result"] == "failed"
    scenario.broken.clear()
    bob.kbpg("apply-all")


def test_newest_copy_counts_and_replaces_the_others(alice, bob, hosts, scenario):
    scenario.unreachable["db-1"] = Unreachable("db-1", "down")
    del hosts["db-2"].directories[STATE]  # writes fail, as on a full disk
    hosts["proxy-1"].files[RECORD].content = b'{"format": 1, "revisions": "'
    alice.edit(failover="tolerant")
    assert "db-2: could not record" in alice.kbpg("apply-all --host db-2,db-3")
    scenario.unreachable.clear()
    hosts["db-2"].directories[STATE] = FakeDirectory()
    bob.kbpg("apply-all --yes", 1)
    alice.kbpg("apply-all")
    assert len({host.files[RECORD].content for host in hosts.values()}) == 1


def test_unreadable_record_does_not_count_as_absent(alice, hosts):
    hosts["db-1"].answers[FileFact] = lambda host, fact: Output(1, "", "Input/output error")
    assert RECORD in alice.kbpg("apply-all", 1)


def test_newer_format_is_refused(alice, hosts):
    hosts["db-3"].files[RECORD] = FakeFile(b'{"format": 2, "kbpg": "9.0"}')
    for command in ("apply-all", "plan", "switchover", "status"):
        assert "written by kbpg 9.0" in alice.kbpg(command, 1)


def test_history_is_bounded(alice, hosts, monkeypatch):
    monkeypatch.setattr("kbpg.cluster.records.applied.MAX_REVISIONS", 2)
    monkeypatch.setattr("kbpg.cluster.records.applied.MAX_SUPERSEDED", 2)
    for number in range(3):
        alice.credentials.write_text(EDITED.replace("purpose", str(number)))
        alice.publish(build={"revision": str(number)})
    assert (
        len(json.loads(hosts["db-1"].files[RECORD].content)["secrets"]["POSTGRES_APP_PASS"]["superseded"])
        == 2
    )
    shutil.rmtree(alice.credentials.parent)
    assert [each["revision"] for each in alice.history()] == [3, 4]
    assert "have 3 to 4" in alice.kbpg("inventory diff 1", 2)


def test_only_the_first_complete_run_lists_the_production_gaps(hosts, scenario, capsys):
    title = "for production, this inventory lacks"
    member = Member("carol", capsys)
    member.inventory.write_text(INVENTORY)
    scenario.fails("db-2", "container:patroni")
    assert title not in member.kbpg("apply-all", 1)
    scenario.broken.clear()
    assert title not in member.kbpg("step 01")

    assert title in member.kbpg("apply-all")
    assert member.out.endswith("docs/maintenance.md\n")

    member.edit(cluster=PROTECTED)
    assert title not in member.kbpg("apply-all")


# --- Changed defaults ---


def forget_defaults(hosts):
    """Make the record one of kbpg 0.8, for an inventory without `cluster.protect`."""
    for host in hosts.values():
        fields = json.loads(host.files[RECORD].content)
        revisions = json.loads(lzma.decompress(base64.b64decode(fields["revisions"])))
        for each in revisions:
            del each["defaults"], each["guarded"]["protection"]
        fields["revisions"] = base64.b64encode(lzma.compress(json.dumps(revisions).encode())).decode()
        host.files[RECORD] = FakeFile(json.dumps(fields).encode())


def test_a_new_cluster_is_not_told_about_changed_defaults(hosts, capsys):
    member = Member("new", capsys)
    member.inventory.write_text(INVENTORY)
    for command, code in (("plan", 3), ("apply-all", 0), ("plan", 0)):
        assert "has changed" not in member.kbpg(command, code)


def test_changed_defaults_are_announced_until_a_complete_run(alice, hosts):
    bob = alice.clone("bob")
    forget_defaults(hosts)
    plan = bob.kbpg("plan", 3)
    for each in CHANGED_DEFAULTS:
        assert each.former != each.current
        assert f"to keep the old behaviour, set {each.key}: {each.former}" in plan
    assert "outdated:" not in plan
    assert "pgbouncer.isolation: the default has changed from idle to strict" in bob.kbpg("step 3")
    assert "has changed" in bob.kbpg("plan", 3)
    bob.kbpg("apply-all")
    assert "has changed" not in alice.kbpg("plan")


def test_the_announced_values_keep_the_old_behaviour(alice, hosts):
    forget_defaults(hosts)
    sections = {"cluster": {"name": "test"}}
    for each in CHANGED_DEFAULTS:
        section, name = each.key.split(".")
        sections.setdefault(section, {})[name] = yaml.safe_load(each.former) if name != "firewall" else "off"
    alice.edit(**sections)
    assert "has changed" not in alice.kbpg("plan")


def test_a_cluster_without_a_record_has_the_former_defaults(alice, hosts):
    for host in hosts.values():
        del host.files[RECORD]
        host.files[f"{STATE}/cluster.json"] = FakeFile(b"{}")
    assert "set prepare.firewall: off" in alice.kbpg("plan", 3)


def test_omitting_a_key_that_has_become_the_default_reverts_nothing(alice, bob):
    shutil.rmtree(bob.directory / ".git")
    bob.edit(cluster={"name": "test"})
    assert "revert" not in bob.kbpg("apply-all")
