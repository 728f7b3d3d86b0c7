"""Compare the controller's files with the hosts' record, and refuse the command or warn if they are outdated."""

import contextlib
from collections.abc import Callable
from contextlib import ExitStack

from kbpg.cluster.records import outdated
from kbpg.cluster.records.keeper import Records, applied_facts
from kbpg.cluster.workflow import OpeningSession
from kbpg.common.errors import KbpgError, Refused
from kbpg.common.parallel import Task, join_tasks, run_in_background
from kbpg.engine.facts import Facts, FactStore
from kbpg.engine.gather import gather
from kbpg.engine.model import CONTROLLER
from kbpg.engine.needs import Access, Needs, Situation
lazy from kbpg.health.batch import query_hosts
lazy from kbpg.services.installed_certificates import are_nodes_trusted, certificate_facts

BACKGROUND_READ_TIMEOUT = 2.0
"""Seconds; no longer than `kbpg status` waits for its own queries."""


RecordsReader = Callable[[Facts], Records]


def check_local_files(
    opening: OpeningSession, needs: Needs, read_records: RecordsReader, known: FactStore, stack: ExitStack
) -> Records | None:
    """Return the hosts' record, or None for a command that only gets a warning from it."""
    facts = Facts(known, CONTROLLER)
    if needs.diagnoses:
        stack.callback(join_tasks, [_warn_in_background(opening, read_records)])
        return None
    if needs.access is Access.READ:
        _warn_about_local_files(opening, read_records, facts)
        return None
    if needs.access is Access.SALVAGE:
        gather(opening.hosts, known, applied_facts(opening.context))
    records = read_records(facts)
    if needs.takes_lock:  # the other commands report outdated files themselves
        _check_secrets(opening, needs, records, known)
        _check_inventory(needs, records)
    return records


def _check_secrets(opening: OpeningSession, needs: Needs, records: Records, known: FactStore) -> None:
    if not records.superseded:
        return
    if needs.is_refused_by(Situation.SUPERSEDED_SECRETS) and _uses_superseded_secret(
        opening, needs, records, known
    ):
        records.require_current_secrets()
    else:
        records.warn(records.superseded)


def _check_inventory(needs: Needs, records: Records) -> None:
    if needs.is_refused_by(Situation.OUTDATED_INVENTORY):
        records.require_current_inventory()
    else:
        records.warn(records.stale)


def _uses_superseded_secret(
    opening: OpeningSession, needs: Needs, records: Records, known: FactStore
) -> bool:
    """A command that installs no certificate can work with an outdated CA as long as that verifies the nodes."""
    if needs.secrets is None:
        return True
    context = opening.context
    facts = Facts(known, CONTROLLER)
    superseded = outdated.superseded_secrets(context, records.record, facts).keys()
    if superseded & needs.secrets:
        return True
    if not superseded & {outdated.OWN_CA, outdated.USER_CA}:
        return False
    gather(opening.hosts, known, certificate_facts(context))
    return needs.access is Access.CONFIGURE or not are_nodes_trusted(context, facts)


def _warn_about_local_files(opening: OpeningSession, read_records: RecordsReader, facts: Facts) -> None:
    try:
        records = read_records(facts)
        records.warn(records.superseded, records.stale)
    except Refused as error:
        opening.report(f"warning: {error.message}")


def _warn_in_background(opening: OpeningSession, read_records: RecordsReader) -> Task[None]:
    """Read the db hosts' record alongside the command's own queries."""

    def warn() -> None:
        context = opening.context
        queries = {name: facts for name, facts in applied_facts(context).items() if name in context.db_names}
        with contextlib.suppress(KbpgError, OSError):  # the command reports these itself
            facts = query_hosts(opening.hosts, queries, deadline=BACKGROUND_READ_TIMEOUT)
            _warn_about_local_files(opening, read_records, facts)

    return run_in_background(warn, unattended=True)
