"""Refuse a command in a `Situation` that it has not declared.

Outdated files are checked in `outdated_files.py`, and a capability checks its own situations in `before_command`.
"""

from collections.abc import Callable

from kbpg.cli.session.files import require_client_certificate, require_complete_credentials
from kbpg.cluster.workflow import OpeningSession, SessionHooks, UnfinishedWork
from kbpg.common.errors import Refused
from kbpg.common.local import format_kbpg_command
from kbpg.credentials.file import ParsedCredentialsFile
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactStore
from kbpg.engine.gather import gather
from kbpg.engine.model import CONTROLLER
from kbpg.engine.needs import Effect, Needs, Situation
from kbpg.engine.options import Options
from kbpg.inventory.model import Inventory
from kbpg.inventory.types import CLIENT
from kbpg.services.consensus_record import (
    describe_migration,
    find_record,
    is_migration_due,
    with_installed_store,
)
lazy from kbpg.services.installed_certificates import certificate_facts, missed_replacement_error


def check_declared(options: Options, needs: Needs) -> None:
    """A command may read whatever it likes, such as the other site, but writes only as it has declared."""
    if needs.writes and options.declared_needs is not None and needs not in options.declared_needs:
        raise TypeError(f"this command has not declared {needs}")


def check_peer_file(inventory: Inventory, needs: Needs, warn: Callable[[str], None]) -> None:
    error = inventory.pair_error
    if error is None:
        return
    if needs.is_refused_by(Situation.UNUSABLE_PEER_FILE):
        raise error
    warn("warning: " + "\n".join(error.lines()))


def check_unfinished_work(work: UnfinishedWork, needs: Needs, warn: Callable[[str], None]) -> None:
    """Only a rotation has a `refusal`. Any command that takes the lock finishes the other kinds of work."""
    if work.refusal and needs.is_refused_by(Situation.PASSWORD_ROTATION):
        raise work.refusal
    finishes_it = Effect.ROTATES_PASSWORDS in needs.effects if work.refusal else needs.takes_lock
    if not finishes_it:
        warn(work.text)


def check_credentials(context: Context, found: ParsedCredentialsFile | None, needs: Needs) -> None:
    """Single passwords may still be missing, because the hosts can supply them."""
    has_no_passwords = found is None or found.has_only_external_secrets
    if has_no_passwords and needs.is_refused_by(Situation.MISSING_CREDENTIALS):
        require_complete_credentials(context, found)
    if needs.takes_lock and CLIENT in context.pki.unavailable:
        require_client_certificate(context)


def check_ca_replacement(opening: OpeningSession, needs: Needs, known: FactStore) -> None:
    """Refuse a change on hosts that have missed a replacement of the CA. A command that reads gets a warning."""
    context = opening.context
    if not context.pki.former_ca or needs.diagnoses or Situation.MISSED_CA_REPLACEMENT in needs.runs_despite:
        return
    gather(opening.hosts, known, certificate_facts(context))
    error = missed_replacement_error(context, Facts(known, CONTROLLER), installs=needs.installs_certificates)
    if error is None:
        return
    if needs.is_refused_by(Situation.MISSED_CA_REPLACEMENT):
        raise error
    opening.report("warning: " + "\n".join(error.lines()))


def check_consensus_store(context: Context, facts: Facts, needs: Needs, warn: Callable[[str], None]) -> None:
    """Raises `Refused` if this command could start a node on the wrong consensus store."""
    installed = with_installed_store(context, facts)
    if not is_migration_due(installed, facts):
        return
    record = find_record(context, facts)
    problem = describe_migration(installed, record)
    command = format_kbpg_command(context.inventory.path, "apply-all")
    if not record.leaving:
        if needs.is_refused_by(Situation.UNAPPLIED_CONSENSUS):
            raise Refused(problem, hint=f"run {command} first, or set consensus: {record.store} again")
    elif needs.is_refused_by(Situation.CONSENSUS_MIGRATION):
        raise Refused(problem, hint=f"run {command} first")
    elif Effect.RESTORES_PRIMARY in needs.effects:
        warn(
            f"warning: {problem}, and a replica on {record.leaving} cannot be promoted while another "
            f"is on {record.store}; if no primary emerges, run {command}, or "
            "kbpg consensus rebuild if a quorum is lost"
        )


def check_upgrade(serving: OpeningSession, needs: Needs) -> None:
    if serving.context.sibling and needs.is_refused_by(Situation.UPGRADE):
        raise upgrade_refusal(serving.command)


def upgrade_refusal(command: str) -> Refused:
    return Refused(
        f"kbpg {command} cannot run during a major version upgrade",
        hint="end it with kbpg upgrade finish or kbpg upgrade undo",
    )


def check_capabilities(serving: OpeningSession, needs: Needs) -> None:
    if needs.writes:
        for hooks in serving.context.capabilities.hooks(SessionHooks):
            hooks.before_command(serving, needs)
