"""Rebuild a lost credentials file from the hosts' configuration, without displaying any secret.

Patroni's secrets.yml, PgBouncer's userlist.txt and pgBackRest's configuration hold the secrets in plain text. The
application's password is not stored anywhere, but a remembered one can be checked against the server's verifier.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from kbpg.common.errors import HostError, Refused
from kbpg.common.secret import Secret
from kbpg.credentials import scram
from kbpg.credentials.model import (
    BACKUP_KEY,
    ETCD_PASSWORD,
    EXTERNAL_SECRET_NAMES,
    PASSWORDS,
    Credentials,
    ExtraSecrets,
    generate_password,
)
from kbpg.engine.capability import Capabilities
from kbpg.engine.context import Context
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Reader, Writer
from kbpg.inventory.model import Inventory
from kbpg.inventory.types import POOLER_ROLE
from kbpg.operations.password_adoption import (
    SecretsInUse,
    compare_across_hosts,
    find_invalid_passwords,
    read_secrets_in_use,
)
from kbpg.services.layout import OWNER, PATRONI, REPLICATION_USER, REWIND_USER

APP_PASSWORD = "POSTGRES_APP_PASS"  # noqa: S105 (a name)
RECOVERABLE = tuple(name for name in PASSWORDS if name != APP_PASSWORD)
"""The credentials file keys whose passwords are on some host, with or without backups."""
_VERIFIERS = "select rolname || ' ' || coalesce(rolpassword, '') from pg_catalog.pg_authid where rolcanlogin"


@dataclass(frozen=True)
class RecoveredSecrets:
    """The secrets found on the hosts. `passwords` is indexed by credentials file key; `sources` are their hosts.

    `differing` are keys on which the hosts disagree. `verifiers` are the server's, by role; empty if no PostgreSQL
    responds. `unresponsive` has the read errors, by host.
    """

    superuser: str = ""
    passwords: Mapping[str, Secret] = field(default_factory=dict)
    sources: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    differing: Mapping[str, Sequence[str]] = field(default_factory=dict)
    verifiers: Mapping[str, str] = field(default_factory=dict, repr=False)
    unresponsive: Mapping[str, str] = field(default_factory=dict)

    @property
    def missing_keys(self) -> list[str]:
        """Return the keys that no host has, not counting the application's password."""
        return [name for name in RECOVERABLE if name not in self.passwords]

    @property
    def external_secrets(self) -> dict[str, Secret]:
        return {name: value for name, value in self.passwords.items() if name in EXTERNAL_SECRET_NAMES}


def read_secrets_by_host(
    inventory: Inventory, hosts: Mapping[str, Reader], capabilities: Capabilities
) -> SecretsInUse:
    """Like `read_secrets_in_use`, with the passwords of the superuser and of an external etcd."""
    found = read_secrets_in_use(inventory, hosts, capabilities)
    for name, running in found.patroni.items():
        if "superuser" in running.roles:
            found.secrets[name]["POSTGRES_SUPERPASS"] = running.roles["superuser"][1]
        if running.external_etcd:
            found.secrets[name][ETCD_PASSWORD] = running.external_etcd
    return found


def read_secrets_from_hosts(runtime: Runtime) -> RecoveredSecrets:
    """Read the secrets from the connected hosts. Changes and stores nothing."""
    inventory = runtime.context.inventory
    found = read_secrets_by_host(inventory, runtime.hosts, runtime.context.capabilities)
    superusers = {each.roles["superuser"][0] for each in found.patroni.values() if "superuser" in each.roles}
    agreed, differing = compare_across_hosts(found.secrets)
    sources = {key: tuple(host for host, each in found.secrets.items() if key in each) for key in agreed}
    user = " or ".join(sorted(superusers))
    verifiers = read_password_verifiers(inventory, runtime.hosts, user)
    return RecoveredSecrets(user, agreed, sources, differing, verifiers, found.unread)


def read_password_verifiers(
    inventory: Inventory, hosts: Mapping[str, Writer], superuser: str
) -> dict[str, str]:
    """Return the verifiers of all login roles from the first node that responds, or {}. Delayed replicas come last.

    The query goes over the node's socket, which needs no password.
    """
    port = str(inventory.ports.postgresql)
    psql = ["psql", "-XAtq", "-U", superuser, "-p", port, "-d", "postgres", "-c", _VERIFIERS]
    names = sorted((host.name for host in inventory.db), key=inventory.topology.delay_of)
    for host in (hosts[name] for name in names if name in hosts):
        try:
            output = host.run(["docker", "exec", "--user", OWNER, PATRONI, *psql], check=False)
        except HostError:
            continue
        if output.ok:
            rows = (line.partition(" ") for line in output.stdout.splitlines())
            return {role: verifier for role, _, verifier in rows}
    return {}


def why_not_recover(context: Context, seen: RecoveredSecrets) -> Refused | None:
    unresponsive = [f"{name}: {why}" for name, why in seen.unresponsive.items()]
    if seen.differing:
        return Refused(
            "the hosts have different passwords",
            detail=[f"{name}: differs between {', '.join(hosts)}" for name, hosts in seen.differing.items()],
            hint="an earlier run was interrupted; the server logs show which password is in effect",
        )
    if seen.missing_keys:
        return Refused(
            f"no host has {', '.join(seen.missing_keys)}",
            detail=unresponsive,
            hint="bring back a host that has them, or restore the file from your own copy",
        )
    if invalid := find_invalid_passwords(seen.passwords):
        return Refused(
            "the passwords in use are not valid in a credentials file",
            detail=[f"{name} {why}" for name, why in invalid.items()],
            hint="change them with kbpg psql and in the hosts' files, then try again",
        )
    written = _external_secrets_in_file(context).get(BACKUP_KEY)
    used = seen.external_secrets.get(BACKUP_KEY)
    if written and used and written != used:
        return Refused(
            f"{BACKUP_KEY} in {context.inventory.credentials_path} differs from the key that the hosts "
            "encrypt backups with",
            hint="remove that line, or the file; kbpg then writes the hosts' key into it",
        )
    expected = context.inventory.cluster.superuser
    if seen.superuser != expected:
        return Refused(
            f"the cluster's superuser is {seen.superuser}, but cluster.superuser in the inventory is {expected}"
        )
    wrong = [name for name, fits in match_passwords_to_verifiers(context, seen).items() if fits is False]
    if wrong:
        return Refused(
            "the passwords in the hosts' configuration files do not match those in PostgreSQL",
            detail=wrong,
            hint="they were changed manually; change them back with kbpg psql, then try again",
        )
    return None


def service_roles(inventory: Inventory) -> dict[str, str]:
    """Return the roles with which the cluster's services log in, by the key of their password."""
    return {
        "POSTGRES_SUPERPASS": inventory.cluster.superuser,
        "POSTGRES_REPLICATION_PASS": REPLICATION_USER,
        "POSTGRES_REWIND_PASS": REWIND_USER,
        "PGBOUNCER_AUTH_PASS": POOLER_ROLE,
    }


def match_passwords_to_verifiers(context: Context, seen: RecoveredSecrets) -> dict[str, bool | None]:
    """Return, by key, whether each role's password matches the server's verifier; None if unknown."""
    roles = service_roles(context.inventory)
    return {
        name: scram.verifier_matches(seen.verifiers[role], seen.passwords[name])
        if role in seen.verifiers and name in seen.passwords
        else None
        for name, role in roles.items()
    }


def is_application_password(context: Context, seen: RecoveredSecrets, password: Secret) -> bool:
    """Return whether this is the application's password. Raises `Refused` if no server can verify it."""
    stored = seen.verifiers.get(context.inventory.cluster.app_user)
    if stored is None:
        raise Refused(
            "could not verify the application's password: no PostgreSQL server returned its verifier",
            hint="start a db host, or use --new-app-password",
        )
    return not scram.is_verifier(password) and scram.verifier_matches(stored, password)


def build_credentials(context: Context, seen: RecoveredSecrets, app_password: Secret | None) -> Credentials:
    """Return the credentials. Without `app_password` a new one is generated.

    External secrets come from the user's file, or else from the hosts, even if the inventory has no backups now: old
    ones may exist. They are never generated.
    """
    cluster = context.inventory.cluster
    found = {**seen.passwords, APP_PASSWORD: app_password or generate_password()}
    passwords: dict[str, Any] = {attribute: found[name] for name, attribute in PASSWORDS.items()}
    external = {**seen.external_secrets, **_external_secrets_in_file(context)}
    return Credentials(cluster.superuser, cluster.app_user, external=external, **passwords)


def _external_secrets_in_file(context: Context) -> dict[str, Secret]:
    """Return the external secrets in the credentials file, which the user may have started by hand."""
    known = context.credentials
    return {name: value for name, value in known.external.items() if name not in known.generated}


def missing_external_keys(context: Context, seen: RecoveredSecrets) -> list[str]:
    """Return the external secrets that the inventory requires and that neither the file nor a host has."""
    found = build_credentials(context, seen, None).external
    return [name for name in ExtraSecrets.from_inventory(context.inventory).external if name not in found]
