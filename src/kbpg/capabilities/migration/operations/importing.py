"""`kbpg import`: copy a database from another server, follow it, and cut over."""

import time
from collections.abc import Callable, Mapping
from concurrent.futures import wait
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from kbpg.capabilities.migration.operations.check import disk_obstacles, read_disk_space
from kbpg.capabilities.migration.operations.sides import apply_stages, await_primary
from kbpg.capabilities.migration.services import agent
from kbpg.capabilities.migration.services.progress import ImportProgressFact, describe_import
from kbpg.capabilities.migration.services.state import (
    ABORTING,
    COPYING,
    FINISHING,
    Import,
    ImportPhase,
    MigrationProgress,
)
from kbpg.cluster.replicas import disk_space_for_clone, find_primary
from kbpg.common.errors import KbpgError, Refused
from kbpg.common.meter import Meter, format_estimate
from kbpg.common.parallel import run_in_background
from kbpg.engine.model import Runtime
from kbpg.on_host.migration import IMPORT, messages
from kbpg.on_host.migration.messages import Obstacle
from kbpg.on_host.migration.rules import IMPORT as FOLLOWING_MODE
from kbpg.on_host.migration.rules import OFFLINE
from kbpg.on_host.protocol import Reply
from kbpg.services.agent_client import AgentFailed
from kbpg.services.state_file import IMPORT_STATE
from kbpg.steps.images import patroni_image
from kbpg.steps.resources.extensions import list_extension_files

FILES = {"passfile": "import.pgpass", "sslrootcert": "import-ca.crt"}
"""The libpq parameters that name a file, and that file on the db hosts."""
PROGRESS_INTERVAL = 1.0


@dataclass(frozen=True)
class Source:
    """libpq's `parameters`, and the contents of the `files` for the keys of `FILES`, which include the password."""

    parameters: Mapping[str, str]
    files: Mapping[str, str]


def check_import(
    runtime: Runtime, source: Source, database: str, *, offline: bool, keep_roles: bool
) -> tuple[Import, list[Obstacle]]:
    """Return the first state of an import, and the obstacles with the blocking ones first. Raises `KbpgError`."""
    primary = runtime.hosts[find_primary(runtime)]
    request = messages.CheckImport(
        source=source.parameters,
        files=source.files,
        target=agent.local_server(runtime.context),
        into=database,
        mode=OFFLINE if offline else FOLLOWING_MODE,
        keep_roles=keep_roles,
        image_files=sorted(list_extension_files(primary, patroni_image(runtime.context).name)),
    )
    found = agent.call_agent(primary, request)
    free = {name: space for name, (_, space) in read_disk_space(runtime).items()}
    obstacles = [
        *found.obstacles,
        *disk_obstacles(dict.fromkeys(free, disk_space_for_clone(found.size)), free),
    ]
    paths = {key: f"{agent.CONTAINER_CONFIG_DIR}/{FILES[key]}" for key in source.files}
    stamp = f"{datetime.now(UTC):%Y%m%d%H%M%S}"
    state = Import(
        stamp,
        database,
        offline,
        found.size,
        found.read_only,
        {**source.parameters, **paths},
        keep_roles=keep_roles,
    )
    return state, sorted(obstacles, key=lambda each: not each.blocking)


class Importer(MigrationProgress[Import]):
    """An import in progress. Each method can be repeated after an interruption, and raises `KbpgError`."""

    def __init__(
        self, runtime: Runtime, state: Import, *, source_gone: bool = False, skip_checksums: bool = False
    ) -> None:
        super().__init__(runtime, IMPORT_STATE, state)
        self._source_gone = source_gone
        self._skip_checksums = skip_checksums
        self.tables: int | None = None
        """How many tables this command has found equal."""
        self._hosts = [runtime.hosts[name] for name in runtime.context.db_names if name in runtime.hosts]

    @property
    def _link(self) -> messages.ImportLink:
        state = self.state
        return messages.ImportLink(
            source=state.source,
            target=agent.local_server(self._runtime.context),
            into=state.database,
            slot="" if state.offline else f"{IMPORT}_{state.stamp}",
            keep_roles=state.keep_roles,
        )

    def _call(self, request: messages.MigrationRequest[Reply]) -> Reply:
        primary = self._runtime.hosts[await_primary(self._runtime)]
        return agent.call_agent(primary, request)

    def store_credentials(self, source: Source) -> None:
        """Give every db host the source's password, because any of them may become the primary."""
        self.begin(ImportPhase.STORE_CREDENTIALS, self.state)
        for key, content in source.files.items():
            agent.write_private_file(self._runtime.context, self._hosts, FILES[key], content)

    def copy(self, jobs: int, progress: Callable[[str], None]) -> float:
        """Return how many seconds it took."""
        if self.has_reached(ImportPhase.FOLLOW):
            return 0.0
        self.begin(ImportPhase.COPY)
        started = time.monotonic()
        runtime = self._runtime
        fact = ImportProgressFact(self._runtime.context.superuser_login())
        primary = await_primary(runtime)
        job = run_in_background(self._call, messages.CopyDatabase(self._link, jobs, self._skip_checksums))
        meter = Meter("copying", lambda _: None)  # its estimate is added to the line of kbpg status
        while wait([job], PROGRESS_INTERVAL).not_done:
            found = runtime.read(fact, primary)
            if found:
                meter.update(self.state.size - found.copied)
            seconds = meter.seconds_remaining()
            estimate = f"; about {format_estimate(seconds)} remaining" if seconds else ""
            progress(describe_import(self.state, found) + estimate)
        try:
            job.result()
        except AgentFailed as error:
            self._abort_after(error)
            raise
        self.begin(ImportPhase.FOLLOW)
        return time.monotonic() - started

    def _abort_after(self, error: KbpgError) -> None:
        """A slot that nothing reads would fill the source's disk."""
        try:
            self.abort()
        except KbpgError as problem:
            error.detail = (*error.detail, f"could not clean up: {problem.message}")
            error.hint = "run kbpg import abort, or the source may keep WAL for this import"
        else:
            error.detail = (*error.detail, "the import was aborted, and left nothing on the source")

    def verify(self) -> None:
        self.begin(ImportPhase.VERIFY)
        primary = self._runtime.hosts[await_primary(self._runtime)]
        request = messages.VerifyImport(self._link, self._skip_checksums)
        with agent.resumed_comparison(primary, self.report, skip_checksums=self._skip_checksums):
            found = agent.call_with_progress(primary, request, self.report)
        agent.report_verification(found, self.report)
        self.tables = found.tables
        self.record(verified=found.seal, rows_compared=self.tables is not None)

    def cut_over(self) -> float:
        """Close the source, and put the copy in place. Return the seconds from the one to the other."""
        if self.state.phase in (COPYING, ABORTING):
            raise Refused(
                "the copy is not complete",
                hint="run kbpg import start again, or kbpg import abort",
            )
        if not self.has_reached(ImportPhase.REPLACE_TARGET):
            # An interrupted cutover may have closed the source, and the verification can take hours
            if self.state.reopen:
                self._call(messages.ReopenSource(self._link, self.state.read_only))
                self.record(reopen=False)
            self.verify()
        started = time.monotonic()
        if not self.has_reached(ImportPhase.REPLACE_TARGET):
            if not self.state.offline:
                self.begin(ImportPhase.CLOSE_SOURCE, replace(self.state, reopen=True))
                closed = self._call(
                    messages.CloseSource(self._link, self.state.verified, self.state.read_only)
                )
                started = time.monotonic() - closed
            self.begin(ImportPhase.COMMIT)
            self.begin(ImportPhase.REPLACE_TARGET)
        self._call(messages.ReplaceTarget(self._link))
        self.begin(ImportPhase.GRANT)
        apply_stages(self._runtime, 5)
        seconds = time.monotonic() - started
        self._clean_up(reopen=False)
        return seconds

    def abort(self) -> None:
        if self.state.phase == FINISHING:
            raise Refused("the cutover cannot be aborted any more", hint="finish it with kbpg import cutover")
        self.begin(ImportPhase.ABORT)
        self._clean_up(reopen=self.state.reopen)

    def _clean_up(self, *, reopen: bool) -> None:
        self._call(messages.DiscardCopy(self._link))
        if not self.state.offline:
            self.begin(ImportPhase.CLEAN_SOURCE)
            try:
                if reopen:
                    self._call(messages.ReopenSource(self._link, self.state.read_only))
                self._call(messages.CleanSource(self._link))
            except KbpgError as error:
                error.hint = (
                    "once the source is reachable, run the same command again; add --source-gone if it never "
                    "will be"
                )
                if not self._source_gone:
                    raise
                self.report(
                    f"warning: the source may still have slot {IMPORT}_{self.state.stamp} and publication {IMPORT}"
                )
        missing = [name for name in self._runtime.context.db_names if name not in self._runtime.hosts]
        if missing:
            raise Refused(
                f"{', '.join(missing)} still has the source's password",
                hint="run the same command again once it is back",
            )
        self.begin(ImportPhase.REMOVE_CREDENTIALS)
        agent.remove_private_files(self._runtime.context, self._hosts, *FILES.values())
        self.remove_state()
