"""Open a session, one step after the other.

The inventory and credentials are always validated before the first connection is opened, so a mistake in them
affects no host.
"""

import contextlib
import functools
import socket
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace

from kbpg.cli.session import checks
from kbpg.cli.session.files import read_context
from kbpg.cli.session.host_secrets import with_missing_certificates, with_missing_passwords
from kbpg.cli.session.journaling import open_journal
from kbpg.cli.session.model import NO_INTERACTION, Session, UserInteraction
from kbpg.cli.session.outdated_files import check_local_files
from kbpg.cli.session.renewed_certificates import with_renewed_certificates
from kbpg.cli.session.threads import close_on_interrupt, start_preload_thread
from kbpg.cli.session.unfinished import (
    find_interrupted_on_hosts,
    find_unfinished_on_controller,
    finish_unfinished_work,
)
from kbpg.cluster.records.applied import with_recorded_images
from kbpg.cluster.records.keeper import Records, applied_facts
from kbpg.cluster.workflow import OpeningSession, UnfinishedWork, Workflow
from kbpg.common.errors import HostError
from kbpg.common.local import current_username
from kbpg.common.parallel import Task
from kbpg.credentials.file import ParsedCredentialsFile
from kbpg.credentials.file import load as load_credentials
from kbpg.credentials.gitignore import ignore_credentials
from kbpg.credentials.model import ExtraSecrets
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactStore, merge_facts
from kbpg.engine.gather import gather
from kbpg.engine.journal import Redactor
from kbpg.engine.lock import HostLocks, underlying_connection_error
from kbpg.engine.model import CONTROLLER
from kbpg.engine.needs import Access, Effect, Needs, Situation
from kbpg.engine.options import Options
from kbpg.engine.preparation import NO_PREPARATION, Preparation
from kbpg.engine.transport.connect import Logins, connect_all, raise_if_unreachable
from kbpg.engine.transport.controller import LocalHost
from kbpg.engine.transport.host import Writer
from kbpg.inventory.load import read_inventory_bytes
from kbpg.services.consensus_record import record_facts, with_installed_store
from kbpg.services.locked_roles import rule_file_facts, with_locked_roles
from kbpg.services.serving import serving_context
from kbpg.services.state_file import UPGRADE_STATE
lazy from kbpg.cli.session.client_effects import confirm_effects_on_clients
lazy from kbpg.cli.session.lost_hosts import without_lost_hosts
lazy from kbpg.engine.transport.ssh import SshHost


@contextlib.contextmanager
def open_session(
    options: Options,
    doing: str,
    needs: Needs,
    talk: UserInteraction = NO_INTERACTION,
    *,
    only: Collection[str] = (),
    connected: Callable[[Context, Writer], object] = lambda context, host: None,
    preparation: Preparation = NO_PREPARATION,
) -> Iterator[Session]:
    """Open a session that meets `needs`. `doing` only names the command, in messages, the lock and the journal.

    Hosts outside `--host` may always be unreachable. With `only`, no other host is connected. Passwords missing from
    the credentials file are read from the hosts that use them; the session's context then differs from the one passed
    to `preparation`. A command that takes the lock either finishes an interrupted operation or is refused because of
    it; other commands get a warning.

    `connected` is called for each host in the thread that connected it, before the lock is taken; it may start
    queries but must not wait for them.

    Raises `InputError` before any connection is opened, and afterwards `KbpgError` with every host's problem.
    """
    checks.check_declared(options, needs)
    files = _read_local_files(options, needs, talk.warn)
    context = files.context
    if files.credentials is not None:
        ignore_credentials(context.inventory)
    redactor = Redactor.from_context(context)
    with ExitStack() as stack:
        journal = stack.enter_context(open_journal(options, doing, redactor, talk.watcher))
        controller = LocalHost(journal)
        opening = OpeningSession(context, options, journal, talk.warn, command=doing)
        if needs.takes_lock:
            for work in files.unfinished:
                work.before_connecting(opening)

        preloading = start_preload_thread(preparation, context)
        on_connect = functools.partial(connected, context)
        on_delay = functools.partial(_report_slow_logins, preparation, files, preloading)
        hosts, unreachable = connect_all(
            context.inventory,
            options,
            journal,
            talk.ask,
            stack,
            only,
            on_connect,
            needs.connect_deadline,
            on_delay,
        )
        stack.enter_context(close_on_interrupt(list(hosts.values())))
        opening = replace(opening, hosts=hosts)
        details = functools.partial(preparation.unreachable_details, context, hosts, controller)
        opening = _handle_unreachable_hosts(opening, needs, unreachable, preloading, details)
        locks = _lock_hosts(opening, needs, hosts.values(), stack)

        known = FactStore()
        interrupted = _read_host_state(opening, needs, preparation, known)
        preloading.result()
        needs = _with_secrets_to_finish(interrupted, needs, context)

        rebuilds = Effect.REBUILDS_CLUSTER in needs.effects
        read_records = functools.partial(
            Records, opening, files.inventory_source, ask=talk.ask, rebuilds=rebuilds
        )
        records = check_local_files(opening, needs, read_records, known, stack)
        checks.check_ca_replacement(opening, needs, known)

        facts = Facts(known, CONTROLLER)
        installed = _installed_context(opening, needs, facts, redactor)
        if records and needs.is_refused_by(Situation.UNCONFIRMED_CHANGE):
            records.confirm_guarded(records.guarded_changes(installed))
            confirm_effects_on_clients(replace(opening, context=installed), records, talk.ask)
        serving = _handle_operations_in_progress(
            opening, needs, installed, facts, files.unfinished, interrupted
        )

        session = Session(
            serving,
            files.credentials,
            opening.hosts,
            controller,
            journal,
            unreachable,
            learn=redactor.add,
            known=known,
            records=records,
            locks=locks,
        )
        session = with_missing_passwords(session, needs)
        if records and Effect.EDITS_INVENTORY in needs.effects:
            stack.callback(records.record_edit)
        try:
            yield session
        except HostError as error:
            if connection_error := underlying_connection_error(error, hosts):
                raise connection_error from error
            raise


@dataclass(frozen=True)
class _LocalFiles:
    """What is known before any host is contacted."""

    context: Context
    credentials: ParsedCredentialsFile | None
    inventory_source: bytes
    unfinished: list[UnfinishedWork]


def _read_local_files(options: Options, needs: Needs, warn: Callable[[str], None]) -> _LocalFiles:
    context, credentials = read_context(
        options,
        early=Effect.RENEWS_CERTIFICATES in needs.effects,
        new_keys=Effect.REPLACES_KEYS in needs.effects,
        lenient=needs.diagnoses,
        salvaging=needs.access is Access.SALVAGE,
        secrets=needs.secrets,
    )
    inventory_source = read_inventory_bytes(options.inventory_path)
    checks.check_peer_file(context.inventory, needs, warn)
    for note in context.pki.notes:
        warn(note)
    unfinished = find_unfinished_on_controller(context, options)
    for work in unfinished:
        checks.check_unfinished_work(work, needs, warn)
    checks.check_credentials(context, credentials, needs)
    return _LocalFiles(context, credentials, inventory_source, unfinished)


def _report_slow_logins(
    preparation: Preparation, files: _LocalFiles, preloading: Task[None], logins: Logins
) -> None:
    preloading.result()
    has_passwords = files.credentials is not None and not files.credentials.missing_names
    preparation.while_logins_are_slow(files.context, logins, has_passwords=has_passwords)


def _handle_unreachable_hosts(
    opening: OpeningSession,
    needs: Needs,
    unreachable: dict[str, HostError],
    preloading: Task[None],
    details: Callable[[], Sequence[str]],
) -> OpeningSession:
    """Leave out the lost hosts, or refuse the command, if its needs require that."""
    if Effect.LEAVES_OUT_LOST_HOSTS in needs.effects:
        preloading.result()
        return without_lost_hosts(opening, unreachable)
    if unreachable and needs.is_refused_by(Situation.UNREACHABLE_HOST):
        preloading.result()
        raise_if_unreachable(unreachable, opening.options.limit, details)
    return opening


def _lock_hosts(
    opening: OpeningSession, needs: Needs, hosts: Collection[SshHost], stack: ExitStack
) -> HostLocks:
    if not needs.takes_lock:
        return HostLocks()
    who = f"{current_username()}@{socket.gethostname()}"
    urgent = needs.is_for_emergencies
    locking = HostLocks.acquire(hosts, who=who, doing=opening.command, urgent=urgent, warn=opening.report)
    return stack.enter_context(locking)


def _read_host_state(
    opening: OpeningSession, needs: Needs, preparation: Preparation, known: FactStore
) -> list[Workflow]:
    """Read it into `known` in one round trip, and return the interrupted workflows that this session must finish."""
    if needs.diagnoses or needs.access is Access.SALVAGE:
        return []
    context = opening.context
    on_nodes = (*record_facts(context), *rule_file_facts(context))
    state = merge_facts(dict.fromkeys(context.db_names, on_nodes), applied_facts(context))
    if not needs.takes_lock:
        gather(opening.hosts, known, merge_facts(UPGRADE_STATE.facts_by_host(context), state))
        return []
    queries = merge_facts(preparation.first_queries(context), state)
    return find_interrupted_on_hosts(opening, known, queries, pauses=Effect.PAUSES_CLIENTS in needs.effects)


def _installed_context(opening: OpeningSession, needs: Needs, facts: Facts, redactor: Redactor) -> Context:
    """Add what only the hosts know to the context from the local files."""
    context = with_missing_certificates(opening, needs, redactor)
    context = with_renewed_certificates(context, opening.hosts, needs)
    context = with_locked_roles(context, facts)
    context = with_recorded_images(context, facts)
    checks.check_consensus_store(context, facts, needs, opening.report)
    return with_installed_store(context, facts)


def _handle_operations_in_progress(
    opening: OpeningSession,
    needs: Needs,
    installed: Context,
    facts: Facts,
    unfinished: list[UnfinishedWork],
    interrupted: list[Workflow],
) -> Context:
    """Refuse the command or finish them, and return the context of the cluster that then serves clients."""
    serving = replace(opening, context=serving_context(installed, facts))
    checks.check_upgrade(serving, needs)
    checks.check_capabilities(serving, needs)
    if not needs.takes_lock:
        return serving.context
    finish_unfinished_work(serving, needs, unfinished, interrupted)
    if not serving.context.sibling:
        return serving.context
    # An interrupted cutover may have ended either way
    upgrade_state = opening.make_runtime().refresh_facts(UPGRADE_STATE.facts_by_host(installed))
    return serving_context(installed, upgrade_state)


def _with_secrets_to_finish(interrupted: Sequence[Workflow], needs: Needs, context: Context) -> Needs:
    """Finishing a restore or an upgrade may install any secret. Raises `CredentialsError` if one is unusable."""
    if needs.secrets is None or all(each.only_before_pause for each in interrupted):
        return needs
    load_credentials(context.inventory.credentials_path, ExtraSecrets.from_inventory(context.inventory))
    return replace(needs, secrets=None)
