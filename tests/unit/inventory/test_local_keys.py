"""Each key that takes text is declared as a local path, a local command, or neither."""

import inspect
from pathlib import Path
from typing import Any, get_args, get_type_hints

from kbpg.cluster.records.snapshot import COMMAND_KEYS
from kbpg.inventory.load import is_local_path, model_at
from kbpg.inventory.model import Inventory
from kbpg.inventory.services import LocalCommand
from kbpg.inventory.types import LocalPath, Section

NOT_LOCAL = """
cluster.name cluster.namespace cluster.database cluster.superuser cluster.app_user cluster.base_dir
cluster.load_balancer cluster.virtual_ip versions.patroni versions.pgvector versions.pgbackrest
versions.python external_etcd.endpoints external_etcd.user postgresql.parameters
postgresql.extension_packages.name postgresql.extension_packages.package postgresql.extension_packages.preload
postgresql.mounts postgresql.locale pgbouncer.ignored_parameters databases.name databases.owner
databases.schemas databases.extensions databases.publications.name databases.publications.tables
databases.publications.schemas databases.slots.name databases.slots.plugin databases.locale databases.settings
roles.name roles.settings roles.member_of roles.grants.on roles.direct_from roles.access.databases
roles.access.networks access.ldap.servers access.ldap.user_dn access.pg_hba backup.repositories.host
backup.repositories.path backup.repositories.address backup.repositories.user backup.repositories.fingerprint
backup.repositories.bucket backup.repositories.region backup.repositories.account backup.at
monitoring.scrape_from monitoring.server maintenance.start maintenance.time_zone log_shipping.receiver
site.name ssh.user ssh.jump ssh.jump_fingerprint build.args build.network build.packages build.revision
build.images.python build.images.pgvector build.images.debian prepare.allowed_clients db.name db.address
db.ssh.host db.ssh.user db.ssh.jump db.ssh.jump_fingerprint db.ssh.fingerprint db.zone db.parameters
proxies.name proxies.address proxies.ssh.host proxies.ssh.user proxies.ssh.jump proxies.ssh.jump_fingerprint
proxies.ssh.fingerprint proxies.zone build.apt_sources.name build.apt_sources.deb
"""


def text_keys(model=Inventory, prefix=()):
    """Yield each key that can hold text other than fixed choices, with its type."""
    hints = get_type_hints(model, include_extras=True)
    for name in model.model_fields:
        types = list(types_in(hints[name]))
        for section in {each for each in types if inspect.isclass(each) and Section in each.__mro__}:
            yield from text_keys(section, (*prefix, name))
        if any(each in types for each in (str, Path, Any, object)):
            yield (*prefix, name), types


def types_in(annotation):
    yield annotation
    for each in get_args(annotation):
        yield from types_in(each)


def keys_of_type(expected):
    return {key for key, types in text_keys() if expected in types}


def test_every_key_is_declared():
    local = keys_of_type(LocalPath) | keys_of_type(LocalCommand)
    others = {".".join(key) for key, _ in text_keys() if key not in local}
    assert others == set(NOT_LOCAL.split()), "use LocalPath or LocalCommand, or else add the key to NOT_LOCAL"


def test_pull_and_recover_recognize_every_declaration():
    assert keys_of_type(LocalCommand) == set(COMMAND_KEYS)
    for key in keys_of_type(LocalPath):
        assert is_local_path(key)
        assert model_at(key[:-1]).word != key[-1], "the section's shorthand would hide this path"
