"""A cluster that can be put into any `Situation`, behind the real command line and the real session.

Its hosts only store files, from which the session reads their state. Once a command has the lock, a model of its
operation takes over. `credentials replace-ca` and `inventory pull` run unchanged. tests/lab/dead_ends checks the
models' hardest assumptions on real hosts.
"""

import shlex
import shutil
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import typer
import yaml
from tests.fakes.command_line import parse
from tests.fakes.fake_host import FakeDirectory, FakeFile, FakeHost
from tests.fakes.steps import use_steps
from tests.unit.cli.conftest import CREDENTIALS, DATABASES, INVENTORY, PROXIES
from tests.unit.cli.test_replace_ca import cat, certificate_files, directory_of, read_file

from kbpg.__main__ import run_command_line
from kbpg.capabilities.sites.state import SiteReport
from kbpg.capabilities.sites.status import STATUS
from kbpg.cli.applying.apply import apply_steps
from kbpg.cli.session import open_session
from kbpg.common.errors import NotConverged, Refused, Unreachable
from kbpg.engine.model import Step
from kbpg.engine.needs import Access
from kbpg.engine.run import Run
from kbpg.engine.transport.host import Output
from kbpg.engine.transport.trust import Trust
from kbpg.operations.fence import FencePlan
from kbpg.services.consensus_record import ConsensusRecord
from kbpg.services.files import FileFact
from kbpg.steps import s00_credentials

STATE = "/opt/keybuzz/kbpg"
INVENTORY_FILE = Path("inventory.yaml")
PEER_FILE = Path("west/inventory.yaml")
PASSWORDS = Path("credentials/postgres.env")
NEW_PASSWORDS = Path("credentials/postgres.env.new")
PKI = Path("credentials/pki")
PEER_HOSTS = ("db-west", "proxy-west")
SOURCE = SiteReport(writable=True)
STANDBY = SiteReport(standby=True)
STEPS = (
    Step(0, "credentials", "", lambda context: list(s00_credentials.certificate_stages(context))),
    Step(2, "files", "", certificate_files),
)


def write_passwords(path, text):
    path.write_text(text)
    path.chmod(0o600)


def empty_host(name):
    host = FakeHost(name, answers={FileFact: read_file, object: lambda host, fact: Output(0, "")})
    host.programs["cat"] = cat
    host.directories |= dict.fromkeys((STATE, f"{directory_of(name)}/tls"), FakeDirectory())
    return host


class TroubledCluster:
    """`remedy` is the command that `kbpg diagnose` prints for a broken node or a missing primary, if there is one."""

    def __init__(self, monkeypatch, capsys):
        self._capsys = capsys
        self._operation = None
        self.hosts = {name: empty_host(name) for name in (*DATABASES, *PROXIES, *PEER_HOSTS)}
        self.down = set()
        self.remedy = None
        self.sites = {"east": STANDBY, "west": SOURCE}
        self._patch(monkeypatch)

    def _patch(self, monkeypatch):
        use_steps(monkeypatch, STEPS)
        replacements = {
            "cli.session.opening.connect_all": self._connect,
            "cli.session_setup.open_session": self._open_session,
            "cli.building.replace_ca.apply_steps": self._apply_steps,
            "capabilities.sites.restrictions.site_report": lambda context, facts: self._site_report(context),
            "capabilities.sites.restrictions.is_cluster_initialized": self._is_initialized,
            "capabilities.sites.status.STATUS": replace(STATUS, site_role=self._site_role),
            "engine.run.WriteOutageGuard.can_start_changes": lambda *arguments: True,
            "operations.fence.plan_fencing": lambda *_, **__: FencePlan("db-1", ("db-2",), (), False),
        }
        for name in (
            "require_new_ca_trusted",
            "_reload_node",
            "_await_consensus_store",
            "_restart_containers",
        ):
            replacements[f"operations.certificate_reload.{name}"] = lambda *arguments: None
        for name, replacement in replacements.items():
            monkeypatch.setattr(f"kbpg.{name}", replacement)

    def _connect(self, inventory, options, journal, ask, stack, only, connected, *_):
        names = [host.name for host in inventory.hosts if host.name in (only or self.hosts)]
        for name in names:
            self.hosts[name].trust = Trust.from_inventory(inventory)
        errors = {name: Unreachable(name, "no route to host") for name in names if name in self.down}
        return {name: self.hosts[name] for name in names if name not in errors}, errors

    def _site_report(self, context):
        return self.sites[context.inventory.site.name]

    def _site_role(self, runtime):
        return (
            self._site_report(runtime.context).role
            if runtime.context.inventory.site and runtime.hosts
            else None
        )

    def _is_initialized(self, context, facts):
        return any(map(self.is_installed, context.db_names))

    # --- State ---

    def install(self, *, two_sites):
        PASSWORDS.parent.mkdir(mode=0o700)
        write_passwords(PASSWORDS, CREDENTIALS)
        INVENTORY_FILE.write_text(INVENTORY)
        self.edit(cluster={"name": "test", "protect": True})
        if two_sites:
            self._install_source()
        self.succeed("kbpg apply-all")
        self.commit()

    def _install_source(self):
        self.edit(site={"name": "east", "peer": str(PEER_FILE)})
        peer = yaml.safe_load(INVENTORY_FILE.read_text()) | {
            "site": {"name": "west", "peer": f"../{INVENTORY_FILE}"},
            "credentials": f"../{PASSWORDS}",
            "db": [{"name": PEER_HOSTS[0], "address": "192.0.2.121"}],
            "proxies": [{"name": PEER_HOSTS[1], "address": "192.0.2.122"}],
        }
        PEER_FILE.parent.mkdir()
        PEER_FILE.write_text(yaml.safe_dump(peer))
        self.succeed(f"kbpg -i {PEER_FILE} apply-all")

    def edit(self, **sections):
        INVENTORY_FILE.write_text(yaml.safe_dump(yaml.safe_load(INVENTORY_FILE.read_text()) | sections))

    def commit(self):
        shutil.copytree(PASSWORDS.parent, "repository", dirs_exist_ok=True)

    def pull(self):
        shutil.copytree("repository", PASSWORDS.parent, dirs_exist_ok=True)

    def write_state(self, file, text, names=DATABASES):
        for name in names:
            self.hosts[name].files[f"{STATE}/{file}"] = FakeFile(text.encode())

    def remove_state(self, file):
        for host in self.hosts.values():
            host.files.pop(f"{STATE}/{file}", None)

    def replace_lost_hosts(self):
        self.hosts |= {name: empty_host(name) for name in self.down}
        self.down.clear()

    def is_installed(self, name):
        return name not in self.down and f"{directory_of(name)}/tls/server.crt" in self.hosts[name].files

    def fingerprint(self):
        """Return a value that changes with any progress. The record of a run is none."""
        local = [path for path in (INVENTORY_FILE, PEER_FILE, *PASSWORDS.parent.rglob("*")) if path.is_file()]
        files = {(path, path.read_bytes()) for path in local}
        for name, host in self.hosts.items():
            files |= {
                (name, path, each.content) for path, each in host.files.items() if "applied" not in path
            }
        return frozenset(files), frozenset(self.down), self.remedy, repr(self.sites)

    # --- Commands ---

    def run(self, command):
        """Return the exit code and the output."""
        if command == "kbpg diagnose":
            return (1, f"fix: {self.remedy}") if self.remedy else (0, "")
        words = shlex.split(command)[1:]
        self._operation = self._model_of(parse(words).command_path)
        self._capsys.readouterr()
        code = run_command_line(words)
        output = "".join(self._capsys.readouterr())
        assert not list(Path().glob(".kbpg/crash*")), output
        return code, output

    def succeed(self, command):
        code, output = self.run(command)
        assert code == 0, output

    @contextmanager
    def _open_session(self, options, doing, needs, *arguments, **more):
        with open_session(options, doing, needs, *arguments, **more) as session:
            if self._operation and (needs.takes_lock or needs.access is Access.SALVAGE):
                self._operation(session)
                raise typer.Exit(0)
            yield session

    def _model_of(self, path):
        if self.remedy and parse(shlex.split(self.remedy)[1:]).command_path == path:
            return self._repair
        return {
            "kbpg apply-all": self._apply_all,
            "kbpg step": self._require_passwords,
            "kbpg images update": self._require_working_hosts,
            "kbpg credentials recover": lambda session: self.pull(),
            "kbpg credentials resume-rotation": self._resume_rotation,
            "kbpg credentials replace-ca": None,
            "kbpg credentials replace-ca finish": None,
            "kbpg inventory diff": None,
            "kbpg inventory pull": None,
            "kbpg site rejoin": self._rejoin,
            "kbpg upgrade finish": self._end_upgrade,
            "kbpg upgrade undo": self._end_upgrade,
        }[path]

    # --- Models of the operations ---

    def _repair(self, session):
        self.remedy = None

    def _require_passwords(self, session):
        if session.found is None:
            raise Refused("the hosts have a cluster", hint="kbpg credentials recover")

    def _require_no_fault(self):
        if self.remedy:
            raise NotConverged("the cluster is not healthy", hint="kbpg diagnose")

    def _require_working_hosts(self, session):
        self._require_no_fault()
        if not all(map(self.is_installed, session.hosts)):
            raise NotConverged("a host is not installed", hint="kbpg apply-all")

    def _apply_steps(self, run):
        self._require_no_fault()
        return apply_steps(run)

    def _apply_all(self, session):
        self._require_passwords(session)
        self._require_no_fault()
        context = session.context
        install = partial(Run(context, session.hosts, session.controller).apply, STEPS)
        assert not session.records.record_run(context, install, whole=True, passwords=True).has_failures
        nodes = [host.name for host in context.inventory.db if host.name in session.hosts]
        self.write_state("consensus.json", ConsensusRecord(context.declared.consensus).to_text(), nodes)
        if site := context.inventory.site:
            self.sites[site.name] = replace(self.sites[site.name], paired=True)

    def _resume_rotation(self, session):
        self._require_working_hosts(session)
        NEW_PASSWORDS.replace(PASSWORDS)

    def _rejoin(self, session):
        """Every node is cloned again, including a corrupt one, but its Patroni must be running."""
        if self.remedy and "reinit" in self.remedy:
            self.remedy = None
        self._require_working_hosts(replace(session, hosts=session.hosts.keys() - PROXIES))
        self.sites["east"] = STANDBY

    def _end_upgrade(self, session):
        """A standby site, and the hosts of the version that does not serve, are installed again like new ones."""
        for error in session.unreachable.values():
            raise error
        if not session.context.inventory.site:
            self._require_working_hosts(replace(session, hosts=session.context.host_names))
        self.remove_state("upgrade.json")
