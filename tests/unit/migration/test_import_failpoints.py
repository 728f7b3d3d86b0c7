"""An import that is killed in any phase can be completed, or aborted until the copy has replaced the target."""

import pytest
from tests.fakes.failpoints import every_phase
from tests.fakes.simulation import Simulation

from kbpg.capabilities.migration.operations import importing
from kbpg.capabilities.migration.operations.importing import Importer, Source
from kbpg.capabilities.migration.services import agent
from kbpg.capabilities.migration.services.state import Import, ImportPhase, find_import, read_state_files
from kbpg.common.errors import Refused
from kbpg.on_host.migration.messages import Verified
from kbpg.services.agent_client import AgentFailed

SOURCE = Source({"host": "source", "dbname": "shop", "user": "owner"}, {"passfile": "*:*:*:*:secret\n"})
BEFORE_COPY = (ImportPhase.STORE_CREDENTIALS, ImportPhase.COPY)
IRREVERSIBLE = (
    ImportPhase.REPLACE_TARGET,
    ImportPhase.GRANT,
    ImportPhase.CLEAN_SOURCE,
    ImportPhase.REMOVE_CREDENTIALS,
)


class ImportSimulation(Simulation):
    """`source`, `staging` and `target` are each database's number of commits; None if it has no data."""

    def __init__(self, monkeypatch):
        super().__init__(monkeypatch)
        self.source, self.staging, self.target = 1, None, None
        self.source_open, self.slot, self.granted = True, False, False
        self.simulate(agent, call_agent=self.agent, call_with_progress=self.agent)
        self.simulate(importing, apply_stages=lambda *_: setattr(self, "granted", self.target is not None))

    def advance(self):
        self.source += self.source_open
        assert self.target in (None, self.source), "the imported database lacks commits of the source"

    def agent(self, host, request, *_):
        command = request.command
        has_password = f"{self.paths.patroni_dir}/import.pgpass" in host.files
        if command not in ("replace_target", "discard_copy") and not has_password:
            raise AgentFailed(host.name, "no password supplied")
        match command:
            case "copy":
                self.staging, self.slot = self.source, True
            case "verify_import" | "close_source":
                assert self.slot
                assert self.source_open
                assert self.staging
                self.staging = self.source
                self.source_open &= command != "close_source"
            case "reopen_source":
                self.source_open = True
            case "replace_target":
                self.target, self.staging = self.staging or self.target, None
            case "discard_copy":
                self.staging = None
            case "clean_source":
                self.slot = False
        return 0.1 if command == "close_source" else Verified("e", tables=1, warnings=[])

    def importer(self, **options):
        """Return what a new command would work with."""
        runtime = self.runtime()
        state = find_import(self.context, read_state_files(runtime))
        return Importer(
            runtime, state or Import("1", "app", False, 1, None, dict(SOURCE.parameters)), **options
        )

    def start(self):
        importer = self.importer()
        importer.store_credentials(SOURCE)
        importer.copy(1, print)

    def kill_at(self, phase):
        with self.killed_at(phase):
            self.start()
            (Importer.abort if phase is ImportPhase.ABORT else Importer.cut_over)(self.importer())

    def assert_ended(self, *, imported):
        assert self.target == (self.source if imported else None)
        assert (self.granted, self.source_open) == (imported, not imported)
        assert (self.staging, self.slot) == (None, False)
        assert not any(host.files for host in self.hosts.values())


@pytest.fixture
def cluster(monkeypatch):
    return ImportSimulation(monkeypatch)


def complete(cluster, phase):
    if phase in (*BEFORE_COPY, ImportPhase.ABORT):
        with pytest.raises(Refused, match="the copy is not complete"):
            cluster.importer().cut_over()
        if phase is ImportPhase.ABORT:
            cluster.importer().abort()
        cluster.start()
    cluster.importer().cut_over()
    cluster.assert_ended(imported=True)


@every_phase(ImportPhase)
def test_killed_import_is_completed(cluster, phase):
    cluster.kill_at(phase)
    complete(cluster, phase)


@every_phase(ImportPhase)
def test_killed_import_is_aborted_unless_the_copy_may_serve_clients(cluster, phase):
    cluster.kill_at(phase)
    if phase in IRREVERSIBLE:
        with pytest.raises(Refused, match="cannot be aborted"):
            cluster.importer().abort()
        assert not cluster.source_open
    else:
        # Without the password the source cannot be checked, but nothing was created there yet
        cluster.importer(source_gone=phase is ImportPhase.STORE_CREDENTIALS).abort()
        cluster.assert_ended(imported=False)


@pytest.mark.parametrize(
    "phase", [ImportPhase.ABORT, ImportPhase.CLEAN_SOURCE, ImportPhase.REMOVE_CREDENTIALS]
)
def test_killed_abort_still_reopens_the_source(cluster, phase):
    cluster.kill_at(ImportPhase.COMMIT)
    with cluster.killed_at(phase):
        cluster.importer().abort()
    cluster.importer().abort()
    cluster.assert_ended(imported=False)


FILE_OF_60160AB = (
    '{"stamp": "20261224120000", "database": "app", "offline": false, "size": 8192, "read_only": null, '
    '"source": {"user": "owner", "host": "source", "dbname": "shop", "passfile": "/etc/patroni/import.pgpass"}, '
    '"phase": "PHASE", "verified": "", "reopen": true, "serial": 4}\n'
)


@pytest.mark.parametrize(
    ("phase", "recorded"),
    [
        (ImportPhase.COPY, "copying"),
        (ImportPhase.VERIFY, "following"),
        (ImportPhase.COMMIT, "cutting over"),
        (ImportPhase.GRANT, "finishing"),
        (ImportPhase.ABORT, "aborting"),
    ],
)
def test_state_file_of_an_earlier_release_resumes(cluster, phase, recorded):
    cluster.kill_at(phase)
    cluster.put_state_file("import.json", FILE_OF_60160AB.replace("PHASE", recorded))
    complete(cluster, phase)
