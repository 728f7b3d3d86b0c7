"""Take the passwords and certificates that the controller lacks from the hosts that use them."""

from dataclasses import replace

from kbpg.cli.session.files import require_complete_credentials
from kbpg.cli.session.model import Session
from kbpg.cluster.workflow import OpeningSession
from kbpg.credentials.file import complete_credentials
from kbpg.credentials.model import all_secrets
from kbpg.engine.context import Context
from kbpg.engine.journal import Redactor
from kbpg.engine.needs import Effect, Needs, Situation
lazy from kbpg.operations import password_adoption
lazy from kbpg.services.installed_certificates import with_certificates_from_hosts


def with_missing_certificates(opening: OpeningSession, needs: Needs, redactor: Redactor) -> Context:
    context = opening.context
    if not (context.pki.unavailable and needs.installs_certificates):
        return context
    renews = Effect.RENEWS_CERTIFICATES in needs.effects
    selected = {name: host for name, host in opening.hosts.items() if name in context.scope}
    context = with_certificates_from_hosts(context, selected, early=renews)
    redactor.add(context.pki.private_keys())
    return context


def with_missing_passwords(session: Session, needs: Needs) -> Session:
    """Raises `CredentialsError`, but not for a password that a read-only command can do without."""
    found = session.found
    if found is None or found.has_only_external_secrets:
        return session
    # A command that changes something does not wait for passwords that it will not use
    missing = found.missing_needed_names if needs.takes_lock else found.missing_names
    if not missing:
        return session
    context = session.context
    on_hosts = password_adoption.read_passwords_from_hosts(
        context.inventory, session.hosts, context.capabilities
    )
    session.learn(on_hosts.seen)
    completed = password_adoption.with_adopted_passwords(found, on_hosts, strict=needs.takes_lock)
    credentials = replace(complete_credentials(completed), previous=context.credentials.previous)
    session.learn(all_secrets(credentials))
    if needs.takes_lock and needs.is_refused_by(Situation.MISSING_CREDENTIALS):
        require_complete_credentials(context, completed)
    return replace(
        session, context=replace(context, credentials=credentials), unknown=completed.missing_names
    )
