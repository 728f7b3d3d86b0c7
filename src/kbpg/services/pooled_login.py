"""The login with which kbpg checks that PgBouncer serves the application's database."""

from __future__ import annotations

from kbpg.credentials.scram import is_verifier
from kbpg.engine.context import Context
from kbpg.engine.transport.sql import Login
from kbpg.services.layout import POOLER_USER


def pooled_login(context: Context) -> Login:
    """Return the application's login, or the superuser's if the application's password is unknown.

    Without `superuser_access`, it is then the auth role's. Both stay out of the application's database, whose
    search_path they could not override through PgBouncer.
    """
    credentials = context.credentials
    port = context.inventory.ports.pgbouncer
    if not is_verifier(credentials.app_password):
        return context.application_login(port)
    if context.inventory.pgbouncer.superuser_access:
        return context.make_login(credentials.superuser, "superuser_password", "postgres", port)
    return context.make_login(POOLER_USER, "pgbouncer_password", "postgres", port)
