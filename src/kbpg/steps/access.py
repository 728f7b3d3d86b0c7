"""The stages that access rules add to step 02."""

from collections.abc import Iterator

from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import Change, Impact, PlanNotes, Resource, Runtime, Stage, Want, on_each
from kbpg.inventory.access_rules import pooler_only_roles, restricted_roles
from kbpg.services import pgbouncer
from kbpg.services.docker import PROXY_CONTAINERS, is_container_running
from kbpg.services.files import FileFact
from kbpg.services.layout import OWNER, PGBOUNCER, host_paths
from kbpg.services.templates import render
from kbpg.steps.images import patroni_image
from kbpg.steps.resources.access import (
    ImageSupportsLdap,
    PgHbaWritten,
    PoolerCanPresentCertificate,
    describe_limits,
)
from kbpg.steps.resources.locked_roles import LockedRoles
from kbpg.steps.s04_pgbouncer import CERTIFICATE_SETTING, own_certificate_file, reload_while_paused
from kbpg.steps.stage_list import on_cluster, on_host


def authentication_stages(context: Context, *, adopting: bool) -> Iterator[Stage]:
    """Provide what LDAP and certificate authentication need, before the nodes get rules that use them."""
    inventory = context.inventory
    proxies = context.proxy_names
    if inventory.access.ldap:
        image = patroni_image(context)
        support = ImageSupportsLdap(image.name, image.inputs, inventory.versions.postgresql)
        first = next((name for name in context.db_names if name in context.scope), context.db_names[0])
        yield Stage("LDAP support", on_host(first, support))
    if pooler_only_roles(inventory):
        possible = PoolerCanPresentCertificate(context, adopting=adopting)
        yield Stage("PgBouncer uses TLS", on_each(proxies, possible), requirement=True)
        yield Stage("PgBouncer's certificate", on_each(proxies, PoolerPresentsCertificate(context)))


def rule_check_stages(context: Context) -> Iterator[Stage]:
    access = context.inventory.access
    if restricted_roles(context.inventory) or access.pg_hba or access.locked_roles:
        notes = on_cluster(PlanNotes("access rules", describe_limits(context.inventory)))
        yield Stage("access rules", on_each(context.db_names, PgHbaWritten(context)) + notes)


def locked_roles_stage(context: Context) -> Stage:
    """Return the stage that restored data needs before any proxy serves it."""
    return Stage("locked roles", on_cluster(LockedRoles(context)))


class PoolerPresentsCertificate(Resource):
    """A running PgBouncer presents its certificate before pg_hba.conf requires it. Step 04 would be too late."""

    id = "pgbouncer:client certificate"

    def __init__(self, context: Context) -> None:
        self._ini = FileFact(f"{host_paths(context).pgbouncer_dir}/pgbouncer.ini")
        self._loaded = pgbouncer.PoolerConfigFact(pgbouncer.console_login(context))
        self.facts = (PROXY_CONTAINERS, self._ini, self._loaded)

    def want(self, facts: Facts) -> Want:
        return {"presented to PostgreSQL": True}

    def have(self, facts: Facts) -> Want:
        """A PgBouncer whose console does not respond is left to step 04, which may be the cure."""
        settings = facts.get_or_none(self._loaded)
        if not (
            settings and facts.get(self._ini) and is_container_running(facts.get(PROXY_CONTAINERS), PGBOUNCER)
        ):
            return self.want(facts)
        return {"presented to PostgreSQL": bool(settings.get(CERTIFICATE_SETTING))}

    def impact(self, change: Change, facts: Facts) -> Impact:
        return Impact.RELOAD

    def fix(self, runtime: Runtime, change: Change) -> None:
        context = runtime.context
        ini = runtime.facts.get(self._ini)
        bundle = own_certificate_file(context, context.inventory.host(runtime.place))
        text = (ini and ini.text) or ""
        runtime.host.write(bundle.path, bundle.desired_content(runtime.facts), owner=OWNER, mode=bundle.mode)
        if CERTIFICATE_SETTING not in text:
            text = text.replace(
                "\n[pgbouncer]\n", f"\n[pgbouncer]\n{render('pgbouncer/own_certificate.ini.j2')}", 1
            )
            runtime.host.write(self._ini.path, text.encode(), owner=OWNER, mode=0o600)
        reload_while_paused(runtime, lambda: pgbouncer.run_console_command(context, runtime.host, "RELOAD"))
