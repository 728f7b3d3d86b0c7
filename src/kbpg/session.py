"""Open a command's session: inventory, credentials, journal, host connections and the cluster lock.

The inventory and credentials are always validated before the first connection is opened, so a mistake in them
affects no host.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import shlex
import signal
import socket
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import TYPE_CHECKING, Protocol

from kbpg.credentials import rotation
from kbpg.credentials.file import (
    ParsedCredentialsFile,
    check_users_match_inventory,
    complete_credentials,
    raise_if_user_secrets_needed,
)
from kbpg.credentials.file import load as load_credentials
from kbpg.credentials.model import NODE_SECRETS, SERVICE_SECRETS, ExtraSecrets, all_secrets, generate
from kbpg.engine.context import Context, Scope
from kbpg.engine.facts import Facts, FactStore, merge_facts
from kbpg.engine.gather import gather
from kbpg.engine.journal import Journal, Redactor, run_metadata
from kbpg.engine.lock import HostLocks, underlying_connection_error
from kbpg.engine.model import CONTROLLER
from kbpg.engine.preparation import NO_PREPARATION, Preparation
from kbpg.errors import CredentialsError, HostError, KbpgError, Refused
from kbpg.hosts.connect import connect_all, raise_if_unreachable
from kbpg.hosts.controller import LocalHost
from kbpg.hosts.host import Writer
from kbpg.hosts.settings import Recorder
from kbpg.hosts.trust import Trust
from kbpg.inventory.load import load, read_inventory_bytes
from kbpg.inventory.types import CLIENT
from kbpg.local import YesNoPrompt, current_username
from kbpg.records import outdated
from kbpg.records.keeper import Records, applied_facts
from kbpg.records.pairing import check_pair
from kbpg.services.consensus_record import (
    describe_migration,
    find_record,
    is_migration_due,
    record_facts,
    with_installed_store,
)
from kbpg.services.locked_roles import rule_file_facts, with_locked_roles
from kbpg.services.serving import serving_context
from kbpg.services.state_file import UPGRADE_STATE
from kbpg.unfinished import find_interrupted_on_hosts, find_unfinished_on_controller, finish_unfinished_work
from kbpg.workflow import OpeningSession, SessionHooks, UnfinishedWork, Workflow

if TYPE_CHECKING:
    from kbpg.engine.options import Options
    from kbpg.hosts.ssh import SshHost
    from kbpg.secret import Secret


# --- Command requirements ---


class UnfinishedRotation(Enum):
    """What a command that holds the lock does if a password rotation was interrupted.

    MEND: proceed with the passwords of both files, because the command may repair what blocks the rotation.
    ROTATE: finish the rotation. REFUSE: fail, as all other commands do.
    """

    REFUSE = "refuse"
    MEND = "mend"
    ROTATE = "rotate"


@dataclass(frozen=True)
class SessionRequirements:
    """What a command requires of its session.

    `lock`: it makes changes. `partial`: it proceeds without unreachable hosts. `credentials_exist`: passwords must
    not be generated in memory. `renewing`: certificates that expire soon are reissued in memory, for commands that
    save them; other commands tolerate expired certificates. `lenient`, for read-only commands: a key on the
    controller that other users can read is not an error, and is listed in `context.pki.exposed`. `pauses`: it pauses
    clients, so an interrupted pause or Raft rebuild is dealt with first. `salvaging`: it recovers from the hosts
    those entries of a lost credentials file that only the user could otherwise supply. `during_upgrade`: it may
    run during a major version upgrade, and then sees only the cluster that serves clients. `migrates`: it makes
    the consensus store match the inventory, which must happen before any other change. `rebuilds`: it installs
    the cluster on empty db hosts from existing data, whatever the other hosts have recorded.

    `secrets`: the only variables of the credentials file that it uses; the others may be missing or superseded. None
    stands for all. `configures`, with `lock`: it configures hosts from the inventory and the
    certificates. Otherwise an outdated inventory gets only a warning. `replaces_ca`: it brings hosts with
    any certificates up to date, at a site in any role.
    """

    lock: bool = False
    partial: bool = False
    credentials_exist: bool = False
    renewing: bool = False
    lenient: bool = False
    pauses: bool = False
    salvaging: bool = False
    during_upgrade: bool = True
    migrates: bool = False
    rebuilds: bool = False
    unfinished_rotation: UnfinishedRotation = UnfinishedRotation.REFUSE
    secrets: frozenset[str] | None = None
    configures: bool = True
    replaces_ca: bool = False

    @property
    def applies_inventory(self) -> bool:
        return self.lock and self.configures

    @property
    def installs_certificates(self) -> bool:
        """Whether the steps may install or compare the certificates that the session was opened with."""
        may_install = self.lock and (self.configures or self.secrets is None)
        return (self.renewing or may_install) and not self.replaces_ca


READ_ALL_HOSTS = SessionRequirements()
"""Read from every host, or from those in `only`."""
RECOVER_CREDENTIALS = SessionRequirements(partial=True, salvaging=True)
"""Read from the remaining hosts, without a credentials file if necessary."""
READ_REACHABLE_HOSTS = SessionRequirements(partial=True, credentials_exist=True, secrets=SERVICE_SECRETS)
READ_FOR_DIAGNOSIS = replace(READ_REACHABLE_HOSTS, lenient=True)
"""Read in order to report problems, including keys that other users can read. A hung host must not delay these
commands, so they look for an upgrade in their own queries."""
PLAN = SessionRequirements(renewing=True)
INSTALL = SessionRequirements(lock=True, renewing=True)
"""A run that includes step 00, which saves passwords and certificates."""
CHANGE_ALL_HOSTS = SessionRequirements(lock=True, credentials_exist=True)
CHANGE_REACHABLE_HOSTS = replace(CHANGE_ALL_HOSTS, partial=True)
"""A change that is possible while some hosts are unreachable."""
REPAIR = replace(CHANGE_REACHABLE_HOSTS, unfinished_rotation=UnfinishedRotation.MEND)
"""A change that may be needed before an interrupted rotation can finish."""
CHANGE_WITH_CLIENT_PAUSE = replace(CHANGE_REACHABLE_HOSTS, pauses=True)
"""A change that pauses clients."""
CHANGE_EVERY_NODE = replace(CHANGE_ALL_HOSTS, during_upgrade=False)
"""A change that the other cluster of an upgrade would miss."""
OPERATE_NODES = replace(CHANGE_REACHABLE_HOSTS, secrets=NODE_SECRETS, configures=False)
"""An operation on the running db hosts, such as a backup."""
REPAIR_NODES = replace(OPERATE_NODES, unfinished_rotation=UnfinishedRotation.MEND)
"""The same in an emergency, such as a failover."""
OPERATE_WITH_CLIENT_PAUSE = replace(OPERATE_NODES, secrets=SERVICE_SECRETS, pauses=True)
"""An operation that pauses clients, such as a switchover."""
ROTATE_PASSWORDS = replace(CHANGE_EVERY_NODE, pauses=True, unfinished_rotation=UnfinishedRotation.ROTATE)


# --- Interrupted operations ---


def _report_or_refuse_unfinished(
    work: UnfinishedWork, needs: SessionRequirements, tell: Callable[[str], None]
) -> None:
    """Report unfinished work unless this command finishes it; raise its refusal if it blocks this command."""
    if not needs.lock:
        tell(work.text)
    elif work.refusal and needs.unfinished_rotation is UnfinishedRotation.REFUSE:
        raise work.refusal
    elif work.refusal and needs.unfinished_rotation is UnfinishedRotation.MEND:
        tell(work.text)


# --- Passwords of an interrupted rotation ---


def with_unfinished_rotation(context: Context, found: ParsedCredentialsFile | None) -> Context:
    """Return the context with both the new and the previous passwords if a rotation is unfinished.

    `found` is the old credentials file. Raises `CredentialsError` if the new one is unusable or the only one left.
    """
    inventory = context.inventory
    new = rotation.load_unfinished_rotation(
        inventory.credentials_path, found.wanted if found else ExtraSecrets.from_inventory(inventory)
    )
    if new is None:
        return context
    if found is None:
        raise CredentialsError(
            f"{inventory.credentials_path}: no such file, but an interrupted rotation left {new.path.name}",
            hint=f"restore the old file from your backup, then run: {rotation.RESUME_COMMAND}",
        )
    changed = rotation.changed_variables(found, new)
    if rotation.ROTATED_SEPARATELY in changed and len(changed) > 1:
        raise CredentialsError(
            f"{new.path}:{new.lines[rotation.ROTATED_SEPARATELY]}: {rotation.ROTATED_SEPARATELY} and other "
            "passwords differ from "
            f"{found.path.name}, but {rotation.ROTATED_SEPARATELY} must be rotated separately",
            hint=f"set the same {rotation.ROTATED_SEPARATELY} in both files",
        )
    check_users_match_inventory(
        new, superuser=inventory.cluster.superuser, app_user=inventory.cluster.app_user
    )
    return replace(context, credentials=replace(complete_credentials(new), previous=context.credentials))


# --- Outdated files ---


COMMANDS_THAT_EDIT_INVENTORY = frozenset({"config set", "upgrade"})
"""They edit the file and apply that edit within one session."""
BACKGROUND_READ_TIMEOUT = 2.0
"""Seconds; no longer than `kbpg status` waits for its own queries."""


def _check_local_files(
    opening: OpeningSession,
    needs: SessionRequirements,
    read_records: Callable[[Facts], Records],
    known: FactStore,
) -> Records | None:
    """Refuse a change from outdated files, or warn about them. `plan` and `inventory` report them on their own."""
    facts = Facts(known, CONTROLLER)
    if needs.salvaging:
        gather(opening.hosts, known, applied_facts(opening.context))
    if needs.salvaging or needs == PLAN:
        return read_records(facts)
    if not needs.lock:
        if not needs.lenient:
            _warn_about_local_files(opening, read_records, facts)
        return None
    records = read_records(facts)
    if needs.rebuilds:  # it requires empty db hosts, and these may be the only files left
        records.warn(records.superseded, records.stale)
        return records
    if records.superseded and _uses_superseded_secret(opening, needs, records, known):
        records.require_current_secrets()
    else:
        records.warn(records.superseded)
    if needs.applies_inventory:
        records.require_current_inventory()
    else:
        records.warn(records.stale)
    return records


def _uses_superseded_secret(
    opening: OpeningSession, needs: SessionRequirements, records: Records, known: FactStore
) -> bool:
    """A command that installs no certificate can work with an outdated CA as long as that verifies the nodes."""
    from kbpg.services.installed_certificates import are_nodes_trusted, certificate_facts

    if needs.secrets is None:
        return True
    context, facts = opening.context, Facts(known, CONTROLLER)
    superseded = outdated.superseded_secrets(context, records.record, facts).keys()
    if superseded & needs.secrets:
        return True
    if not superseded & {outdated.OWN_CA, outdated.USER_CA}:
        return False
    gather(opening.hosts, known, certificate_facts(context))
    return needs.configures or not are_nodes_trusted(context, facts)


def _check_ca_replacement(opening: OpeningSession, needs: SessionRequirements, known: FactStore) -> None:
    """Refuse a change on hosts that have missed a replacement of the CA, or warn about them."""
    from kbpg.services.installed_certificates import certificate_facts, missed_replacement_error

    gather(opening.hosts, known, certificate_facts(opening.context))
    error = missed_replacement_error(
        opening.context, Facts(known, CONTROLLER), installs=needs.installs_certificates
    )
    if error and (needs.lock or needs.renewing):
        raise error
    if error:
        opening.say("warning: " + "\n".join(error.lines()))


def _warn_about_local_files(
    opening: OpeningSession, read_records: Callable[[Facts], Records], facts: Facts
) -> None:
    try:
        records = read_records(facts)
        records.warn(records.superseded, records.stale)
    except Refused as error:
        opening.say(f"warning: {error.message}")


def _warn_in_background(
    opening: OpeningSession, read_records: Callable[[Facts], Records]
) -> threading.Thread:
    """Read the db hosts' record alongside the command's own queries."""
    from kbpg.health.batch import query_hosts

    def warn() -> None:
        context = opening.context
        wanted = {name: facts for name, facts in applied_facts(context).items() if name in context.db_names}
        with contextlib.suppress(KbpgError, OSError):  # the command reports these itself
            facts = query_hosts(opening.hosts, wanted, deadline=BACKGROUND_READ_TIMEOUT)
            _warn_about_local_files(opening, read_records, facts)

    thread = threading.Thread(target=warn, name="check local files", daemon=True)
    thread.start()
    return thread


# --- Opening a session ---


@dataclass
class Session:
    """An open session. `hosts` excludes the `unreachable` ones; `found` is the credentials file, if there is one.

    `unknown` are the passwords found neither in the file nor on a host; None if the hosts were not searched. `learn`
    registers more secrets for masking in the journal, before they are used. `known` holds the facts read while
    it was opened. `records` is None for commands that do not wait for the hosts' record.
    """

    context: Context
    found: ParsedCredentialsFile | None
    hosts: Mapping[str, Writer]
    controller: Writer
    journal: Recorder
    unreachable: Mapping[str, HostError] = field(default_factory=dict)
    unknown: tuple[str, ...] | None = None
    learn: Callable[[Iterable[Secret]], None] = lambda secrets: None
    known: FactStore = field(default_factory=FactStore)
    records: Records | None = None


class CommandWatcher(Protocol):
    """Receives each command that ran on a host, with secrets masked."""

    def report_command(self, host: str, command: str, status: int | str, seconds: float) -> None:
        """Report a finished command: its exit status, or the reason why it has none, and its duration."""
        ...


def read_context(
    options: Options,
    *,
    credentials_exist: bool = False,
    salvaging: bool = False,
    secrets: frozenset[str] | None = None,
) -> tuple[Context, ParsedCredentialsFile | None]:
    """Read inventory and credentials; no host is contacted and nothing is written.

    If the credentials file is missing or incomplete, passwords are generated in memory, unless `credentials_exist` is
    set. For `salvaging` and `secrets`, see `SessionRequirements`. Expired certificates are not an error. Raises
    `InputError`.
    """
    context, found = _load_inventory_and_credentials(
        options, early=False, salvaging=salvaging, secrets=secrets
    )
    if credentials_exist:
        _require_complete_credentials(context, found)
    return context, found


def _load_inventory_and_credentials(
    options: Options,
    *,
    early: bool,
    lenient: bool = False,
    salvaging: bool = False,
    secrets: frozenset[str] | None = None,
) -> tuple[Context, ParsedCredentialsFile | None]:
    """Read the inventory, credentials and certificates; `early` reissues in memory those that expire soon.

    `lenient`: keys that other users can read are not an error. `salvaging`: without a credentials file, the
    external secrets are not required.
    """
    from kbpg.credentials.certificates import pki_for_inventory  # imports cryptography
    from kbpg.credentials.external_etcd import load_etcd_certificates

    inventory = load(options.inventory_path)
    for name in sorted(options.limit):
        inventory.host(name)
    cluster = inventory.cluster
    wanted = replace(ExtraSecrets.from_inventory(inventory), used=secrets)
    found = load_credentials(inventory.credentials_path, wanted)
    if found:
        check_users_match_inventory(found, superuser=cluster.superuser, app_user=cluster.app_user)
    elif salvaging:
        wanted = replace(wanted, external=())
    else:
        raise_if_user_secrets_needed(inventory.credentials_path, wanted)
    if found and not found.has_only_external_secrets:
        credentials = complete_credentials(found)
    else:
        given = found.values if found else {}
        credentials = generate(cluster.superuser, cluster.app_user, wanted, given)
    pki = pki_for_inventory(inventory, early=early, renew=options.renew_tls, lenient=lenient)
    context = Context(
        inventory,
        credentials,
        scope=Scope(options.limit),
        pki=pki,
        etcd_certificates=load_etcd_certificates(inventory, lenient=lenient),
        capabilities=options.capabilities,
    )
    return with_unfinished_rotation(context, found), found


def _require_complete_credentials(context: Context, found: ParsedCredentialsFile | None) -> None:
    if found is None or found.missing_needed_names:
        what = f"{', '.join(found.missing_needed_names)} missing" if found else "no such file"
        raise CredentialsError(f"{context.inventory.credentials_path}: {what}", hint="run kbpg step 00 first")


def _require_client_certificate(context: Context) -> None:
    trust = Trust.from_inventory(context.inventory)
    if trust.client_name is None:
        raise CredentialsError(
            f"{trust.directory} has neither {CLIENT}.crt nor the certificate of a db host, and Patroni requires one",
            hint="restore the directory from a backup, or run kbpg recover",
        )


def _read_missing_passwords_from_hosts(
    context: Context,
    found: ParsedCredentialsFile,
    hosts: Mapping[str, Writer],
    redactor: Redactor,
    *,
    strict: bool,
) -> tuple[Context, ParsedCredentialsFile]:
    """Return the context and file with missing passwords filled in from the hosts. Raises `CredentialsError`."""
    from kbpg.operations.password_adoption import (
        read_passwords_from_hosts,  # seldom needed
        with_adopted_passwords,
    )

    taken = read_passwords_from_hosts(context.inventory, hosts, context.capabilities)
    redactor.add(taken.seen)
    whole = with_adopted_passwords(found, taken, strict=strict)
    credentials = replace(complete_credentials(whole), previous=context.credentials.previous)
    redactor.add(all_secrets(credentials))
    return replace(context, credentials=credentials), whole


@dataclass(frozen=True)
class UserInteraction:
    """Callbacks for interacting with the user.

    `ask` confirms an unknown host key; without it, the key is rejected unless the options allow it. An `Asking` also
    prompts for the sudo password. `tell` receives warnings for the user, and `watcher` every command.
    """

    ask: YesNoPrompt | None = None
    tell: Callable[[str], None] = lambda text: None
    watcher: CommandWatcher | None = None


NO_INTERACTION = UserInteraction()
"""No prompts and no output."""


@contextlib.contextmanager
def open_session(
    options: Options,
    doing: str,
    needs: SessionRequirements,
    talk: UserInteraction = NO_INTERACTION,
    *,
    only: Collection[str] = (),
    connected: Callable[[Context, Writer], object] = lambda context, host: None,
    preparation: Preparation = NO_PREPARATION,
) -> Iterator[Session]:
    """Open a session that meets `needs`; `doing` names the command to anyone who finds the cluster locked.

    Hosts outside `--limit` may always be unreachable. With `only`, no other host is connected. Passwords missing from
    the credentials file are read from the hosts that use them; the session's context then differs from the one passed
    to `preparation`. A command that takes the lock either finishes an interrupted operation or is refused because of
    it; other commands get a warning.

    `connected` is called for each host in the thread that connected it, before the lock is taken; it may start
    queries but must not wait for them.

    Raises `InputError` before any connection is opened, and afterwards `KbpgError` with every host's problem.
    """
    context, found = _load_inventory_and_credentials(
        options, early=needs.renewing, lenient=needs.lenient, salvaging=needs.salvaging, secrets=needs.secrets
    )
    source = read_inventory_bytes(options.inventory_path)
    check_pair(context.inventory, doing, talk.tell, applies=needs == PLAN or needs.applies_inventory)
    for note in context.pki.notes:
        talk.tell(note)
    left = find_unfinished_on_controller(context, options)
    for work in left:
        _report_or_refuse_unfinished(work, needs, talk.tell)
    if needs.credentials_exist and (found is None or found.has_only_external_secrets):
        _require_complete_credentials(context, found)
    if needs.lock and CLIENT in context.pki.unavailable:
        _require_client_certificate(context)
    with ExitStack() as stack:
        redactor = Redactor.from_context(context)
        about = run_metadata(options.words, options.inventory_path)
        journal = stack.enter_context(Journal(options.journal_directory, doing, redactor, about))
        options.mask = journal.mask
        options.passwords.set_mask_callback(redactor.add)
        options.journals.append(journal)
        recorder = _WatchingRecorder(journal, talk.watcher) if talk.watcher else journal
        opening = OpeningSession(context, options, recorder, talk.tell)
        for work in left if needs.lock else ():
            work.before_connecting(opening)
        getting_ready = _start_preload_thread(preparation, context)
        hosts, unreachable = connect_all(
            context.inventory,
            options,
            recorder,
            talk.ask,
            stack,
            only,
            functools.partial(connected, context),
        )
        stack.enter_context(close_on_interrupt(list(hosts.values())))
        if unreachable and not needs.partial:
            getting_ready.join()
            others = functools.partial(preparation.unreachable_details, context, hosts, LocalHost(recorder))
            raise_if_unreachable(unreachable, options.limit, others)
        opening, interrupted, known = replace(opening, hosts=hosts), list[Workflow](), FactStore()
        on_nodes = (*record_facts(context), *rule_file_facts(context))
        state = merge_facts(dict.fromkeys(context.db_names, on_nodes), applied_facts(context))
        if needs.lock:
            who = f"{current_username()}@{socket.gethostname()}"
            stack.enter_context(HostLocks.acquire(hosts.values(), who=who, doing=doing))
            interrupted = find_interrupted_on_hosts(
                opening, known, merge_facts(preparation.first_queries(context), state), pauses=needs.pauses
            )
        elif not (needs.lenient or needs.salvaging):
            gather(hosts, known, merge_facts(UPGRADE_STATE.facts_by_host(context), state))
        getting_ready.join()
        if needs.secrets is not None and any(not each.only_before_pause for each in interrupted):
            needs = replace(needs, secrets=None)  # finishing a restore or an upgrade may install any of them
            load_credentials(
                context.inventory.credentials_path, ExtraSecrets.from_inventory(context.inventory)
            )
        read_records = functools.partial(
            Records, opening, doing, source, ask=talk.ask, rebuilds=needs.rebuilds
        )
        if needs.lenient:
            stack.callback(_warn_in_background(opening, read_records).join)
        records = _check_local_files(opening, needs, read_records, known)
        if context.pki.former_ca and not (needs.lenient or needs.replaces_ca or doing == "destroy"):
            _check_ca_replacement(opening, needs, known)
        if context.pki.unavailable and needs.installs_certificates:
            from kbpg.services.installed_certificates import with_certificates_from_hosts

            context = with_certificates_from_hosts(context, hosts, early=needs.renewing)
            redactor.add(context.pki.private_keys())
        context = with_locked_roles(context, Facts(known, CONTROLLER))
        context = _with_installed_store(context, Facts(known, CONTROLLER), needs)
        if records and needs.applies_inventory and doing != "destroy" and not needs.rebuilds:
            records.confirm_guarded(records.guarded_changes(context))
        whole, context = context, serving_context(context, Facts(known, CONTROLLER))
        if context.sibling and not needs.during_upgrade:
            raise Refused(
                f"kbpg {doing} cannot run during a major version upgrade",
                hint="end it with kbpg upgrade --finish or --undo",
            )
        if (needs.lock or doing == "validate") and not needs.replaces_ca:
            for hooks in context.capabilities.hooks(SessionHooks):
                hooks.before_command(replace(opening, context=context), doing)
        if needs.lock:
            finish_unfinished_work(replace(opening, context=context), left, interrupted)
        if needs.lock and context.sibling:  # an interrupted cutover may have ended either way
            context = serving_context(
                whole, opening.make_site().refresh_facts(UPGRADE_STATE.facts_by_host(whole))
            )
        unknown = None
        # A command that changes something does not wait for passwords that it will not use
        missing = found and (found.missing_needed_names if needs.lock else found.missing_names)
        if found and missing and not found.has_only_external_secrets:
            context, completed = _read_missing_passwords_from_hosts(
                context, found, hosts, redactor, strict=needs.lock
            )
            unknown = completed.missing_names
            if needs.credentials_exist and needs.lock:  # read-only commands can do without a password
                _require_complete_credentials(context, completed)
        controller = LocalHost(recorder)
        try:
            yield Session(
                context,
                found,
                hosts,
                controller,
                recorder,
                unreachable,
                unknown,
                redactor.add,
                known,
                records,
            )
        except HostError as error:
            ended = underlying_connection_error(error, hosts)
            if ended is None:
                raise
            raise ended from error
        finally:
            if records and needs.lock and doing in COMMANDS_THAT_EDIT_INVENTORY:
                records.record_edit()


def _with_installed_store(context: Context, facts: Facts, needs: SessionRequirements) -> Context:
    """Raises `Refused` if this command could start a node on the wrong consensus store."""
    installed = with_installed_store(context, facts)
    if is_migration_due(installed, facts) and needs.lock and not needs.migrates:
        record = find_record(context, facts)
        revert = "" if record.leaving else f", or set consensus: {record.store} again"
        raise Refused(describe_migration(installed, record), hint=f"run kbpg apply-all first{revert}")
    return installed


def _start_preload_thread(preparation: Preparation, context: Context) -> threading.Thread:
    """Start and return a thread that imports psycopg and then preloads what the command needs.

    No other thread may import psycopg until it finishes: Python fails if one thread imports a package while another
    starts with a module that this package imports. The connecting threads import other packages.
    """
    importlib.import_module("kbpg.hosts.ssh")  # needed before any connection can start

    def preload() -> None:
        with contextlib.suppress(Exception):  # raised again where it is needed
            importlib.import_module("psycopg")
            preparation.preload(context)

    thread = threading.Thread(target=preload, name="get ready", daemon=True)
    thread.start()
    return thread


@contextlib.contextmanager
def close_on_interrupt(hosts: Sequence[SshHost]) -> Iterator[None]:
    """Close the connections on Ctrl-C, so that threads waiting for a host finish and kbpg can exit."""

    def close_connections() -> None:
        for host in hosts:
            host.close()

    def handle_sigint(signum: int, frame: object) -> None:
        # In a thread: the interrupted one may hold a lock that closing needs
        threading.Thread(target=close_connections, daemon=True).start()
        signal.signal(signal.SIGINT, signal.default_int_handler)
        raise KeyboardInterrupt

    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(signal.SIGINT, handle_sigint)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


class _WatchingRecorder:
    """A recorder that also passes each command to a watcher (`-v`)."""

    def __init__(self, journal: Recorder, watcher: CommandWatcher) -> None:
        self._journal = journal
        self._watcher = watcher

    def record(
        self,
        host: str,
        command: Sequence[str],
        *,
        status: int | str,
        seconds: float,
        sent: int = 0,
        received: int = 0,
    ) -> None:
        self._journal.record(host, command, status=status, seconds=seconds, sent=sent, received=received)
        self._watcher.report_command(host, self._journal.mask(shlex.join(command)), status, seconds)

    def mask(self, text: str) -> str:
        return self._journal.mask(text)
