"""Give the proxies a changed list of client certificates, without applying anything else."""

from __future__ import annotations

from collections.abc import Sequence

from kbpg.credentials import client_certificates as store
from kbpg.credentials.client_certificates import ClientCertificates
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import Site
from kbpg.errors import HostError, NotConverged
from kbpg.inventory.access_rules import certificate_roles
from kbpg.resources.client_certificates import list_contents, list_fact, list_facts, merged_with_proxies
from kbpg.services import pgbouncer
from kbpg.services.files import FileFact
from kbpg.services.layout import OWNER, PGBOUNCER, host_paths


def read_known(site: Site) -> ClientCertificates:
    """Return what the controller and the reachable proxies know. Raises `CredentialsError`."""
    context = site.context
    facts = site.refresh_facts(
        {name: list_facts(context) for name in context.proxy_names if name in site.hosts}
    )
    return merged_with_proxies(store.load(context.inventory.pki_path), context, facts)


def merge_into_controller(sites: Sequence[Site]) -> None:
    """Save what the proxies of these sites know, so that step 04 takes it from each site to the other."""
    for site in sites:
        if certificate_roles(site.context.inventory):
            store.save(site.context.inventory.pki_path, read_known(site))


def publish(
    site: Site,
    known: ClientCertificates,
    done: str,
    *,
    disconnect: str | None = None,
    remedy: str | None = None,
) -> None:
    """Save the lists, load them on every proxy, and close the client connections of the role `disconnect`.

    Raises `NotConverged`, beginning with what is `done`, after trying all proxies. `remedy` is the command to run.
    """
    store.save(site.context.inventory.pki_path, known)
    failed = {name: "unreachable" for name in site.context.proxy_names if name not in site.hosts}
    for name in (name for name in site.context.proxy_names if name in site.hosts):
        try:
            _load_lists(site.for_place(name), known)
            if disconnect:
                _disconnect_clients(site.for_place(name), disconnect)
        except (HostError, NotKnown) as error:
            failed[name] = error.reason
    if failed:
        raise NotConverged(
            f"{done}, but this is not in effect on {', '.join(failed)}",
            detail=[f"{name}: {reason}" for name, reason in failed.items()],
            hint=remedy and f"run {remedy} as soon as every proxy is reachable",
        )


def _load_lists(site: Site, known: ClientCertificates) -> None:
    """The marker is absent meanwhile, so that step 04 finishes an interrupted reload."""
    context = site.context
    for fact in list_facts(context):
        site.facts.get(fact)  # `known` must include what is about to be replaced
    marker = FileFact(host_paths(context).loaded_config_marker(PGBOUNCER))
    loaded = site.read(marker, site.place)
    site.host.run(["rm", "-f", marker.path])
    for name, content in list_contents(context, site.place, known).items():
        site.host.write(list_fact(context, name).path, content, owner=OWNER, mode=0o600)
    since = site.host.run(["date", "+%s.%N"]).stdout.strip()
    pgbouncer.run_console_command(context, site.host, "RELOAD")
    log = site.host.run(["docker", "logs", "--since", since, PGBOUNCER])  # RELOAD succeeds regardless
    if "TLS configuration could not be reloaded" in log.stdout + log.stderr:
        raise HostError(site.place, "PgBouncer could not reload its TLS files")
    if loaded and loaded.text:
        site.host.write(marker.path, loaded.text.encode(), owner=loaded.owner, mode=loaded.mode)
    config = {row["key"]: row["value"] for row in pgbouncer.run_show_command(context, site.host, "CONFIG")}
    if certificate_roles(context.inventory) and not config.get("client_tls_ca_file"):
        raise HostError(site.place, "PgBouncer does not have the inventory's access rules yet")


def _disconnect_clients(site: Site, role: str) -> None:
    """PgBouncer does not show which certificate a client has used, so all of the role's are closed."""
    import psycopg

    from kbpg.hosts import sql

    try:
        with sql.connect(site.host, pgbouncer.console_login(site.context), pooled=True) as console:
            for row in pgbouncer.fetch_show_rows(console, "CLIENTS"):
                try:
                    if row["user"] == role:
                        pgbouncer.execute_on_console(site.host, console, f"KILL_CLIENT {int(row['id'])}")
                except psycopg.Error as error:
                    if "client not found" not in str(error):
                        raise
    except (OSError, psycopg.Error) as error:
        raise HostError(
            site.place, f"could not disconnect {role}: {sql.short_error_message(error)}"
        ) from error
