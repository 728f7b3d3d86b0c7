"""Run the password rotations of one command in sequence, and keep the credentials files in step with them.

A rotation writes the new file, puts its passwords into effect (`password_rotation.py`), and then replaces the old
file with it. If it fails in between, both files are kept.
"""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from kbpg.cluster.combined_sites import await_source_position
from kbpg.cluster.records.keeper import Records
from kbpg.cluster.session_rule import require_short_transactions
from kbpg.common.errors import CredentialsError, KbpgError, NotConverged, Refused, UsageError
from kbpg.common.local import format_kbpg_command
from kbpg.common.phases import Progress
from kbpg.common.secret import Secret
from kbpg.credentials import file, rotation
from kbpg.credentials.file import ParsedCredentialsFile, complete_credentials
from kbpg.credentials.model import Credentials, all_secrets
from kbpg.credentials.rotation import RESUME_COMMAND, ROTATED_SEPARATELY
from kbpg.engine.compare import ProgressListener
from kbpg.engine.context import Context
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.model import CONTROLLER, Runtime
from kbpg.engine.options import CUT_TRANSACTIONS_FLAG
from kbpg.engine.run import Run
from kbpg.engine.transport.host import Writer
from kbpg.operations import password_rotation
from kbpg.operations.consensus import store_operations
from kbpg.operations.password_rotation import PasswordRotationPhase, RotatingSite
from kbpg.operations.raft_password import raft_rotation_blockers
from kbpg.steps.rotation import ALL_ROTATION_STEPS

BOTH_FILES_KEPT = f"both credentials files are kept; continue with {RESUME_COMMAND}"


@dataclass(frozen=True)
class SiteSession:
    """The command's session at one site, which holds the lock. `mask` keeps secrets out of the journal and output."""

    context: Context
    hosts: Mapping[str, Writer]
    controller: Writer
    records: Records | None
    mask: Callable[[Iterable[Secret]], None]


@dataclass(frozen=True)
class Operator:
    """The ways to inform the person who runs the command.

    `confirm_warning` raises `KbpgError` unless they agree. `repair_hint` names the commands that make the cluster
    match the inventory.
    """

    listener: ProgressListener
    show_activity: Callable[[str], None]
    confirm_warning: Callable[[str], None]
    repair_hint: str


def interrupted_names(found: ParsedCredentialsFile) -> tuple[str, ...]:
    """Return the keys of the passwords whose rotation was interrupted."""
    new = rotation.load_unfinished_rotation(found.path, found.extra_secrets)
    return rotation.changed_variables(found, new) if new else ()


def require_part_of_interrupted_rotation(begun: Sequence[str], names: Sequence[str]) -> None:
    """Raise `UsageError` if `names` includes passwords that are not part of the interrupted rotation."""
    later = {ROTATED_SEPARATELY} - set(begun)  # rotated separately, after the interrupted rotation
    if more := [name for name in names if name not in begun and name not in later]:
        what = ", ".join(rotation.arguments_for_variables(begun))
        raise UsageError(
            f"a rotation of {what} was interrupted, and {', '.join(rotation.arguments_for_variables(more))} "
            "is not part of it",
            hint=f"finish it first: {RESUME_COMMAND}",
        )


class RotationSeries:
    """`sessions` has the source's first, and `found` is the credentials file as they read it.

    The attributes describe the result, also after an error: `current_file` is the credentials file, `resumed` whether
    an interrupted rotation was found, `rotated` has the passwords' keys, and `verified` a line for each verification.
    """

    def __init__(
        self,
        found: ParsedCredentialsFile,
        sessions: Sequence[SiteSession],
        operator: Operator,
    ) -> None:
        self.current_file = found
        self.resumed = False
        self.rotated: list[str] = []
        self.verified: list[str] = []
        self._sessions = sessions
        self._operator = operator
        self._credentials = sessions[0].context.credentials
        self._progress = Progress(partial(operator.listener.report_progress, CONTROLLER))

    def run(self, names: Sequence[str]) -> None:
        """Finish any interrupted rotation, then rotate the remaining `names`.

        Raises `password_rotation.RotationStepFailed`, or another `KbpgError`.
        """
        if interrupted := self._reload_interrupted_rotation():
            self._resume(interrupted)
        remaining = [name for name in names if name not in self.rotated]
        if ROTATED_SEPARATELY in remaining:
            for runtime in self._create_runtimes():
                self._require_no_obstacles(raft_rotation_blockers(runtime))
                require_short_transactions(runtime, store_operations(runtime).password_change_interruption)
        for batch in rotation.split_into_batches(remaining):
            self._require_healthy_cluster()
            new = self._write_new_file(batch)
            self._apply_new_passwords(new)
            self.rotated += batch

    def _reload_interrupted_rotation(self) -> ParsedCredentialsFile | None:
        """Reread the files and return the new one of an interrupted rotation. Raises `CredentialsError`."""
        path = self.current_file.path
        extra_secrets = self.current_file.extra_secrets
        new = rotation.load_unfinished_rotation(path, extra_secrets)
        old = file.load(path, extra_secrets)
        was_interrupted = self._credentials.previous is not None
        if old is None or old.text != self.current_file.text or (new is not None) != was_interrupted:
            raise CredentialsError(
                f"{path}: changed while this command was starting", hint="run the same command again"
            )
        return new

    def _resume(self, new: ParsedCredentialsFile) -> None:
        self.resumed = True
        names = rotation.changed_variables(self.current_file, new)
        if ROTATED_SEPARATELY in names:
            for runtime in self._create_runtimes():
                if warning := store_operations(runtime).password_change_warning():
                    self._operator.confirm_warning(warning)
        self._apply_new_passwords(new)
        self.rotated += names

    def _require_healthy_cluster(self) -> None:
        """Raise `Refused` unless the cluster matches the current file, and the standby site has caught up."""
        self._operator.show_activity("checking the cluster's health")
        runtimes = self._create_runtimes()
        for runtime in runtimes:
            report = Run(runtime.context, runtime.hosts, runtime.controller).plan(ALL_ROTATION_STEPS)
            self._require_no_obstacles(password_rotation.rotation_blockers(report))
        source, *standbys = runtimes
        try:
            await_source_position(source, standbys)
        except NotConverged as error:
            self._require_no_obstacles([error.message])

    def _require_no_obstacles(self, obstacles: Sequence[str]) -> None:
        if not obstacles:
            return
        done = f"rotated {', '.join(rotation.arguments_for_variables(self.rotated))}, but nothing else"
        raise Refused(
            f"{done if self.rotated else 'nothing'} was changed: password rotation requires a healthy cluster "
            "that matches the inventory",
            detail=list(obstacles),
            hint=self._operator.repair_hint,
        )

    def _write_new_file(self, names: Sequence[str]) -> ParsedCredentialsFile:
        new = rotation.start_rotation(self.current_file, names)
        credentials = complete_credentials(new)
        for session in self._sessions:
            session.mask(all_secrets(credentials))
        self._record_in_journal("written", str(new.path))
        self._progress.begin(PasswordRotationPhase.RECORD_START)
        self._use_credentials(replace(credentials, previous=self._credentials))
        return new

    def _apply_new_passwords(self, new: ParsedCredentialsFile) -> None:
        """Put the passwords in `new` into effect, and replace the current file with it."""
        lock = rotation.acquire_rotation_lock(new)
        try:
            sites = [RotatingSite(runtime, self._operator.listener) for runtime in self._create_runtimes()]
            names = rotation.changed_variables(self.current_file, new)
            try:
                verified = password_rotation.rotate(sites, names)
            except KbpgError as error:
                error.detail = (*error.detail, BOTH_FILES_KEPT)
                raise
            self._replace_file(new)
        finally:
            os.close(lock)
        self.verified += verified

    def _replace_file(self, new: ParsedCredentialsFile) -> None:
        old = self.current_file
        self._progress.begin(PasswordRotationPhase.REPLACE_FILE)
        rotation.finish_rotation(old, new)
        self._record_in_journal("replaced", str(old.path))
        self._progress.begin(PasswordRotationPhase.RECORD_END)
        self._use_credentials(replace(self._credentials, previous=None))
        self.current_file = file.load(old.path, old.extra_secrets) or new

    def _use_credentials(self, credentials: Credentials) -> None:
        self._credentials = credentials
        for session in self._sessions:
            if session.records:
                session.records.record_rotation(self._context(session))

    def _context(self, session: SiteSession) -> Context:
        context = replace(session.context, credentials=self._credentials)
        if self._credentials.previous is None:
            return context
        resume = format_kbpg_command(
            context.inventory.path, "credentials", "resume-rotation", CUT_TRANSACTIONS_FLAG
        )
        return replace(context, transactions=replace(context.transactions, cut_command=resume))

    def _create_runtimes(self) -> list[Runtime]:
        report = self._operator.listener.report_progress
        return [
            make_cluster_runtime(self._context(session), session.hosts, session.controller, report)
            for session in self._sessions
        ]

    def _record_in_journal(self, *words: str) -> None:
        """Record a change to the files in the journal, whose first line already names the passwords."""
        self._sessions[0].controller.record_in_journal(("credentials file", *words), status=0, seconds=0.0)
