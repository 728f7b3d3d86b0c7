"""`kbpg credentials replace-ca`, with the real session and engine, on hosts that only store files."""

import itertools
import json
import shlex
import shutil
import subprocess
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import yaml
from tests.fakes.failpoints import every_phase, killed_at
from tests.fakes.fake_host import FakeDirectory, FakeHost
from tests.fakes.steps import use_steps
from tests.unit.cli.conftest import CREDENTIALS

from kbpg.__main__ import run_command_line
from kbpg.capabilities.sites.status import STATUS
from kbpg.cli.console import EXIT_INTERRUPTED
from kbpg.common.errors import Unreachable
from kbpg.credentials import ca_replacement, storage
from kbpg.credentials.certificates import cluster_ca
from kbpg.credentials.certificates.issuing import (
    CA_LIFETIME,
    LEAF_LIFETIME,
    certificate_pem,
    issue_leaf_certificate,
    new_key,
)
from kbpg.credentials.certificates.parsing import CLIENT_ONLY, is_issued_by, parse_certificates
from kbpg.engine.model import Placed, Stage, Step
from kbpg.engine.transport.host import Output
from kbpg.inventory.topology import SiteRole
from kbpg.operations.replace_ca import ReplaceCaPhase
from kbpg.services.files import NOT_FOUND_STATUS, FileFact, content_digest
from kbpg.steps import s00_credentials
from kbpg.steps.node import tls_file_resources

pytestmark = pytest.mark.slow

SITES = {"east": ("db-1", "proxy-1"), "west": ("db-2", "proxy-2")}
PKI = Path("credentials/pki")
START, FINISH = "credentials replace-ca", "credentials replace-ca finish"


def directory_of(name):
    return f"/opt/keybuzz/{'patroni' if name.startswith('db') else 'pgbouncer'}"


def certificate_files(context):
    files = (
        Placed(host.name, file)
        for host in context.hosts
        for file in tls_file_resources(context, host, directory_of(host.name), None)
    )
    return [Stage("files", tuple(files))]


def read_file(host, fact):
    if not (file := host.files.get(fact.path)):
        return Output(NOT_FOUND_STATUS, "")
    text = content_digest(file.content, secret=True) if fact.secret else file.content.decode()
    return Output(0, f"{file.owner} {file.mode:o}\n{text}")


def cat(host, argv, stdin):
    return Output(0, host.files[argv[0]].content.decode()) if argv[0] in host.files else Output(1, "")


class Hosts:
    """Two sites. `after_change` is called whenever a certificate or key has changed, here or on a host."""

    def __init__(self, monkeypatch, capsys):
        self._capsys, self.down, self.after_change = capsys, set(), lambda: None
        self.roles = {"east": SiteRole.SOURCE, "west": SiteRole.STANDBY}
        self.hosts = {name: self._host(name) for names in SITES.values() for name in names}
        fake_steps = (
            Step(0, "credentials", "", lambda context: list(s00_credentials.certificate_stages(context))),
            Step(2, "patroni", "", certificate_files),
            Step(5, "roles", "", lambda context: []),
        )
        use_steps(monkeypatch, fake_steps)
        monkeypatch.setattr("kbpg.cli.session.opening.connect_all", self._connect)
        monkeypatch.setattr("kbpg.capabilities.sites.session_hooks.check_command", lambda *arguments: None)
        monkeypatch.setattr("kbpg.capabilities.sites.status.STATUS", replace(STATUS, site_role=self._role))
        monkeypatch.setattr("kbpg.engine.run.WriteOutageGuard.can_start_changes", lambda *arguments: True)
        for name in (
            "require_new_ca_trusted",
            "_reload_node",
            "_await_consensus_store",
            "_restart_containers",
            "_reload_proxy",
        ):
            monkeypatch.setattr(f"kbpg.operations.certificate_reload.{name}", lambda *arguments: None)
        for owner, name in (
            (FakeHost, "write"),
            (FakeHost, "run"),
            (storage, "write"),
            (ca_replacement, "_remove"),
        ):
            monkeypatch.setattr(owner, name, self._watched(getattr(owner, name)))

    def _host(self, name):
        host = FakeHost(name, answers={FileFact: read_file, object: lambda host, fact: Output(0, "")})
        host.programs["cat"] = cat
        host.directories |= dict.fromkeys(("/opt/keybuzz/kbpg", f"{directory_of(name)}/tls"), FakeDirectory())
        return host

    def _connect(self, inventory, *arguments):
        names = [host.name for host in inventory.hosts]
        errors = {name: Unreachable(name, "no route to host") for name in names if name in self.down}
        return {name: self.hosts[name] for name in names if name not in errors}, errors

    def _role(self, site):
        inventory = site.context.inventory
        return self.roles[inventory.site.name] if inventory.site and site.hosts else None

    def _watched(self, function):
        def call(*arguments, **options):
            before = self.all_files()
            result = function(*arguments, **options)
            if self.all_files() != before:
                self.after_change()
            return result

        return call

    def all_files(self):
        found = {str(file): file.read_bytes() for file in PKI.glob("[!.]*")}
        for name, host in self.hosts.items():
            found |= {
                f"{name}:{path}": each.content for path, each in list(host.files.items()) if "/tls/" in path
            }
        return found

    def file(self, name, file):
        found = self.hosts[name].files.get(f"{directory_of(name)}/tls/{file}")
        return found.content if found else b""

    def kbpg(self, command, code=0, site="east"):
        self._capsys.readouterr()
        result = run_command_line(["-i", f"{site}/inventory.yaml", "--yes", *shlex.split(command)])
        self.out, err = self._capsys.readouterr()
        assert code is None or result == code, self.out + err
        return self.out + err if code is not None else result

    def install(self, *names, now=None):
        for number, (site, (db, proxy)) in enumerate(SITES.items()):
            settings = {
                "cluster": {"name": "test"},
                "credentials": "../credentials/postgres.env",
                "db": [{"name": db, "address": f"192.0.2.{number + 1}"}],
                "proxies": [{"name": proxy, "address": f"192.0.2.{number + 11}"}],
            }
            if len(names) > 1:
                settings["site"] = {"name": site, "peer": f"../{names[1 - number]}/inventory.yaml"}
            Path(site).mkdir()
            Path(f"{site}/inventory.yaml").write_text(yaml.safe_dump(settings))
        for site in names:
            self.kbpg("apply-all", site=site)
        self.old = self.all_files()

    def assert_all_verify_each_other(self, names):
        for one, other in itertools.product(names, repeat=2):
            assert verifies(self.file(one, "ca.crt"), self.file(other, "server.crt")), (one, other)

    def assert_sites_recognize_each_other(self):
        for one, other in itertools.permutations(("db-1", "db-2")):
            shown = self.file(other, "former.pem") or self.file(other, "server.crt")
            assert verifies(self.file(one, "ca.crt") + self.file(one, "former-ca.crt"), shown), (one, other)

    def assert_replaced(self, names):
        self.assert_all_verify_each_other(names)
        assert len(parse_certificates((PKI / "ca.crt").read_bytes())) == 1
        assert not set(self.all_files().values()) & set(self.old.values())
        assert not [name for name in self.all_files() if "former" in name or "new" in Path(name).name]

    def run_with_kills(self, command, check, code=0, site="east"):
        """Kill the command after each change, and run it again."""

        def kill():
            check()
            raise KeyboardInterrupt

        self.after_change, kills = kill, 0
        while (result := self.kbpg(command, None, site)) == EXIT_INTERRUPTED:
            kills += 1
            if command == FINISH and not list(PKI.glob("ca.*.*")):
                return
            if command == START and not (PKI / "ca.new.key").exists():
                self.after_change = check  # each run would add another CA
            assert kills < 100
        self.after_change = check
        assert kills
        assert result == code, self.kbpg(command, None, site)


def verifies(bundle, pem):
    leaf = parse_certificates(pem)[0]
    return any(is_issued_by(leaf, each) for each in parse_certificates(bundle))


@pytest.fixture
def hosts(monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    Path("credentials").mkdir()
    Path("credentials/postgres.env").write_text(CREDENTIALS)
    Path("credentials/postgres.env").chmod(0o600)
    return Hosts(monkeypatch, capsys)


def lose(*names):
    for name in names:
        for file in PKI.glob(name):
            file.unlink()


def test_both_sites_verify_each_other_wherever_it_is_killed(hosts):
    hosts.install("east", "west")
    lose("ca.key", "kbpg.*", "*-2.*")

    def check():
        hosts.assert_all_verify_each_other(hosts.hosts)

    hosts.run_with_kills(START, check, site="west")
    assert all(
        verifies(hosts.old["credentials/pki/ca.crt"], hosts.file(n, "server.crt")) for n in hosts.hosts
    )
    hosts.run_with_kills(FINISH, check)
    hosts.assert_replaced(hosts.hosts)


def test_a_lost_source_and_the_new_one_recognize_each_other_throughout(hosts):
    hosts.install("east", "west")
    hosts.down = set(SITES["east"])
    assert "promote the standby" in hosts.kbpg(START, 1, "west")
    assert hosts.all_files() == hosts.old
    hosts.roles = {"east": SiteRole.FENCED, "west": SiteRole.SOURCE}
    lose("ca.key", "*-1.*")
    hosts.after_change = hosts.assert_sites_recognize_each_other
    assert "site east is down" in hosts.kbpg(START, site="west")
    assert run_command_line(["-i", "west/inventory.yaml", *FINISH.split()]) == 1  # not confirmed
    assert (PKI / "ca.new.key").exists()
    hosts.run_with_kills(FINISH, hosts.assert_sites_recognize_each_other, 1, "west")
    assert "pending at site east: the new CA" in hosts.kbpg(f"{FINISH} --json", 1, "west")
    assert json.loads(hosts.out)["pending_sites"] == ["east"]
    assert not verifies(hosts.file("db-2", "ca.crt"), hosts.file("db-1", "server.crt"))
    hosts.kbpg("apply-all", site="west")

    hosts.down = set()
    for command in ("apply-all", "plan", "site rejoin", "pause"):
        assert "has not reached db-1" in hosts.kbpg(command, 1), command
    hosts.run_with_kills(FINISH, hosts.assert_sites_recognize_each_other)
    hosts.assert_replaced(hosts.hosts)


@pytest.mark.parametrize("runs", [1, 2])
def test_a_standby_that_misses_a_stage_catches_up(hosts, runs):
    hosts.install("east", "west")
    hosts.after_change = hosts.assert_sites_recognize_each_other
    hosts.down = set(SITES["west"]) if runs == 1 else set()
    hosts.kbpg(START)
    hosts.down = set(SITES["west"]) - hosts.down
    hosts.kbpg(FINISH, runs - 1)
    if hosts.down:
        hosts.down = set()
        hosts.kbpg(FINISH)
    hosts.assert_replaced(hosts.hosts)


@every_phase(ReplaceCaPhase)
def test_it_resumes_from_every_failpoint(hosts, phase):
    hosts.install("east", "west")
    hosts.after_change, hosts.down = hosts.assert_sites_recognize_each_other, set(SITES["west"])
    hosts.kbpg(START)
    if phase is ReplaceCaPhase.CATCH_UP:
        hosts.kbpg(FINISH, 1)
        hosts.down = set()
    with killed_at(phase, hosts.hosts.values()):
        hosts.kbpg(FINISH)
    hosts.down = set()
    hosts.kbpg("apply-all")
    hosts.kbpg(FINISH)
    hosts.assert_replaced(hosts.hosts)


def test_a_returned_source_that_does_not_fence_itself_is_an_error(hosts, monkeypatch):
    monkeypatch.setattr("kbpg.operations.replace_ca.ROLE_TIMEOUT", 0)
    hosts.install("east", "west")
    hosts.down = set(SITES["west"])
    hosts.kbpg(START)
    hosts.kbpg(FINISH, 1)
    hosts.down, hosts.roles["west"] = set(), SiteRole.SOURCE
    assert "site west claims to be the source too" in hosts.kbpg(FINISH, 1)
    hosts.roles["west"] = SiteRole.FENCED
    assert "site rejoin" in hosts.kbpg(FINISH)
    hosts.assert_replaced(hosts.hosts)


def test_a_second_replacement_keeps_the_first_ca_for_the_lost_site(hosts):
    hosts.install("east", "west")
    hosts.after_change, hosts.down = hosts.assert_sites_recognize_each_other, set(SITES["west"])
    hosts.kbpg(START)
    hosts.kbpg(FINISH, 1)
    lose("ca.key")
    hosts.down = set()
    hosts.kbpg(START)
    hosts.kbpg(FINISH)
    hosts.assert_replaced(hosts.hosts)


def test_a_site_that_is_given_up_leaves_nothing_behind(hosts):
    hosts.install("east", "west")
    hosts.down = set(SITES["west"])
    hosts.kbpg(START)
    hosts.kbpg(FINISH, 1)
    for name in hosts.down:
        hosts.hosts[name].files.clear()
    hosts.down = set()
    assert "cannot be installed" in hosts.kbpg("apply-all", 1, "west")
    hosts.kbpg(FINISH)
    hosts.kbpg("apply-all", site="west")
    hosts.assert_replaced(hosts.hosts)


def test_outdated_checkouts_are_refused(hosts):
    hosts.install("east")
    assert "has been started" in hosts.kbpg(FINISH, 1)
    copies = [shutil.copytree(PKI, "before")]
    hosts.kbpg(START)
    hosts.kbpg("plan")
    copies.append(shutil.copytree(PKI, "between"))
    hosts.kbpg(FINISH)
    hosts.assert_replaced(SITES["east"])
    for copy in copies:
        shutil.rmtree(PKI)
        shutil.copytree(copy, PKI)
        before = hosts.all_files()
        for command in ("apply-all", START, FINISH):
            assert "the CA was replaced by" in hosts.kbpg(command, 1)
        assert hosts.all_files() == before


def test_nothing_changes_while_a_host_is_down_or_a_site_is_fenced(hosts):
    hosts.install("east", "west")
    hosts.down = {"proxy-2"}
    assert "proxy-2" in hosts.kbpg(START, 1)
    hosts.down, hosts.roles["west"] = set(), SiteRole.FENCED
    assert "site rejoin" in hosts.kbpg(START, 1)
    assert hosts.all_files() == hosts.old


@pytest.mark.parametrize("key_lost", [False, True])
def test_an_expired_ca_is_replaced_at_once(hosts, monkeypatch, key_lost):
    class Past(datetime):
        @classmethod
        def now(cls, tz=None):
            return datetime.now(UTC) - CA_LIFETIME - timedelta(days=1)

    with monkeypatch.context() as patch:
        patch.setattr(cluster_ca, "datetime", Past)
        hosts.install("east")
    lose(*["ca.key"] * key_lost)
    assert "replace-ca" in hosts.kbpg("apply-all", 2)
    assert "replaced at once" in hosts.kbpg(START)
    hosts.assert_replaced(SITES["east"])


def test_one_expired_certificate_does_not_surprise_the_clients(hosts):
    hosts.install("east")
    issuer, issuer_key = ca_replacement.load_new_ca(PKI, "ca.key")
    issued = datetime.now(UTC) - LEAF_LIFETIME
    expired = issue_leaf_certificate(new_key(), "proxy-1", CLIENT_ONLY, issuer, issuer_key, issued)
    file = hosts.hosts["proxy-1"].files["/opt/keybuzz/pgbouncer/tls/server.crt"]
    file.content = certificate_pem(expired)
    assert "renew-tls" in hosts.kbpg(START, 1)
    lose("ca.key")
    assert "no host was changed" in hosts.kbpg(START, 1)
    assert hosts.file("db-1", "server.crt") == hosts.old["credentials/pki/db-1.crt"]
    bundle = (PKI / "ca.crt").read_bytes()
    hosts.kbpg(FINISH)
    assert verifies(bundle, hosts.file("db-1", "server.crt"))
    hosts.assert_replaced(SITES["east"])


@pytest.mark.external
@pytest.mark.skipif(not shutil.which("ssh-keygen"), reason="needs ssh-keygen")
def test_encrypted_credentials_never_have_a_plain_key(hosts, monkeypatch):
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "id"], check=True)
    monkeypatch.setenv("KBPG_AGE_IDENTITY", str(Path("id").absolute()))
    hosts.install("east")
    hosts.kbpg("credentials encrypt id.pub")
    plain = []
    hosts.after_change = lambda: plain.extend(PKI.glob("*.key"))
    hosts.kbpg(START)
    hosts.kbpg(FINISH)
    assert not plain
    hosts.assert_replaced(SITES["east"])
    hosts.kbpg("plan")
