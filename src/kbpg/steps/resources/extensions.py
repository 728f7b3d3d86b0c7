"""Keep extensions usable: update those that kbpg queries, and refuse changes that would remove their files."""

from collections.abc import Collection, Mapping
from typing import Any

lazy from psycopg.sql import SQL, Identifier

from kbpg.cluster.catalog import query_all_databases
from kbpg.common.errors import HostError, Refused
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, NotKnown
from kbpg.engine.model import Change, Runtime, Want
from kbpg.engine.transport.host import Writer
from kbpg.inventory.extensions import extension_catalog, extension_libraries
from kbpg.services.patroni import parameters_of
from kbpg.services.postgres import PRELOAD_SETTING, split_libraries
from kbpg.services.psql_command import kbpg_psql_command
from kbpg.services.sql_facts import RowsFact
from kbpg.services.templates import sql_literal
from kbpg.steps.resources.container import ONE_OFF_OPTIONS
from kbpg.steps.resources.databases import PrimaryResource

# An extension whose files are missing already is no reason to keep the current image
_INSTALLED_QUERY = """
select current_database()::text, name::text from pg_catalog.pg_available_extensions
 where installed_version is not null order by 2
"""
_UPDATE_QUERY = """
select installed_version, default_version
  from pg_catalog.pg_available_extensions, pg_catalog.pg_extension_update_paths(name)
 where name = {name} and (source, target) = (installed_version, default_version) and path is not null
"""
_LIBRARIES_QUERY = "select pg_ls_dir(setting) from pg_catalog.pg_config where name = 'PKGLIBDIR'"
_LIST_FILES_SCRIPT = 'ls "$(pg_config --sharedir)/extension" "$(pg_config --pkglibdir)"'
_KEEP_OR_DROP_HINT = "list it under the database's extensions in the inventory, or run DROP EXTENSION first"


class UpdatedExtension(PrimaryResource):
    """If it is installed in the database postgres, an extension has the newest version that it can be updated to.

    pg_upgrade keeps the old version, so an adopted cluster may lack the views and columns that kbpg reads.
    """

    def __init__(self, context: Context, name: str) -> None:
        super().__init__(context)
        self.id = f"extension version:postgres.{name}"
        self._name = name
        self._fact = RowsFact(self._login, f"update of {name}", _UPDATE_QUERY.format(name=sql_literal(name)))
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        for _, newest in self.on_primary(facts, self._fact):
            return {"version": newest}
        return {}

    def have(self, facts: Facts) -> Want:
        for installed, _ in self.on_primary(facts, self._fact):
            return {"version": installed}
        return {}

    def fix(self, runtime: Runtime, change: Change) -> None:
        try:
            self.execute(runtime, SQL("ALTER EXTENSION {} UPDATE").format(Identifier(self._name)))
        except HostError as error:
            if "other objects depend on it" not in error.reason:
                raise
            listing = kbpg_psql_command(f"alter extension {self._name} update").format(kbpg="kbpg")
            hint = f"drop those objects until it is updated; this lists them: {listing}"
            raise HostError(error.host, error.reason, hint=hint) from error


def preloaded_libraries(config: Mapping[str, Any]) -> dict[str, str]:
    """Return `split_libraries` of Patroni's dynamic configuration."""
    return split_libraries(parameters_of(config).get(PRELOAD_SETTING, ""))


def _installed_extensions(runtime: Runtime, primary: str) -> list[tuple[Any, ...]]:
    return query_all_databases(runtime, primary, "installed extensions", _INSTALLED_QUERY)


def require_safe_preload_change(
    runtime: Runtime, primary: str, before: Collection[str], after: Collection[str]
) -> None:
    """Raise `Refused` if a node lacks a library that an extension adds, or an extension needs one that is removed."""
    inventory = runtime.context.inventory
    added = [name for name in extension_libraries(inventory) if name in after and name not in before]
    removed = {
        name
        for name, setup in extension_catalog(inventory).items()
        if setup.preload in before and setup.preload not in after
    }
    try:
        if added:
            _require_libraries_on_every_node(runtime, added)
        installed = _installed_extensions(runtime, primary) if removed else []
    except NotKnown as error:
        raise Refused(
            f"could not check whether {PRELOAD_SETTING} can be changed: {error.reason}",
            hint="run this again when every db host is up",
        ) from error
    if needed := [f"{name} in database {database}" for database, name in installed if name in removed]:
        raise Refused(
            f"an installed extension needs a library that would be removed from {PRELOAD_SETTING}",
            detail=needed,
            hint=_KEEP_OR_DROP_HINT,
        )


def _require_libraries_on_every_node(runtime: Runtime, libraries: Collection[str]) -> None:
    fact = RowsFact(runtime.context.superuser_login(), "libraries", _LIBRARIES_QUERY, live=True)
    facts = runtime.refresh_facts(dict.fromkeys(runtime.context.db_names, (fact,)))
    for host in runtime.context.db_names:
        if runtime.context.inventory.topology.delay_of(host) and facts.get_or_none(fact, host) is None:
            continue  # it gets kbpg's password late
        if missing := [name for name in libraries if (f"{name}.so",) not in facts.get(fact, host)]:
            raise Refused(
                f"cannot preload {', '.join(missing)}: the image on {host} does not have it",
                hint="run kbpg apply-all without --host, which installs the new image first",
            )


def list_extension_files(host: Writer, image: str) -> set[str]:
    """Return the names of an image's control files, extension scripts and libraries. Raises `HostError`."""
    run = ["docker", "run", "--pull", "never", *ONE_OFF_OPTIONS, image, "sh", "-c", _LIST_FILES_SCRIPT]
    return set(host.run(run).stdout.split())


def require_extensions_in_image(
    runtime: Runtime, primary: str, host: Writer, image: str, libraries: Collection[str]
) -> None:
    """Raise `Refused` if `image` lacks an installed extension or one of `libraries`. Raises `NotKnown`."""
    installed = _installed_extensions(runtime, primary)
    files = list_extension_files(host, image)
    missing = [
        *(
            f"extension {name} in database {where}"
            for where, name in installed
            if f"{name}.control" not in files
        ),
        *(
            f"library {name} in {PRELOAD_SETTING}"
            for name in libraries
            if "/" not in name and f"{name}.so" not in files
        ),
    ]
    if missing:
        raise Refused(
            "the new image lacks extensions that are in use; no node was changed",
            detail=missing,
            hint=_KEEP_OR_DROP_HINT,
        )
