"""Rebuild the credentials file. A value that the hosts cannot supply is left out, and never generated."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from kbpg.cluster.records.applied import AppliedRecord
from kbpg.common.secret import Secret
from kbpg.credentials import scram
from kbpg.credentials.file import is_client_password, quote, value_problems
from kbpg.credentials.model import NAMES, ExtraSecrets, role_password_name
from kbpg.engine.capability import Capabilities
from kbpg.engine.transport.host import Writer
from kbpg.inventory.model import Inventory
from kbpg.inventory.types import METRICS_ROLE
from kbpg.operations.credential_recovery import (
    APP_PASSWORD,
    read_password_verifiers,
    read_secrets_by_host,
    service_roles,
)
from kbpg.operations.recover.host_files import HostFiles
from kbpg.services.layout import POSTGRESQL_METRICS, Layout

_HEADER = """\
# Credentials of the PostgreSQL cluster, from kbpg recover. Keep a copy in a safe place.
# A value that starts with SCRAM-SHA-256 is the verifier of a password that kbpg does not know, and leaves unchanged.
"""


@dataclass
class RecoveredPasswords:
    """`values` is indexed by variable. `unknown` has the roles with only a verifier among them.

    `problems` has, by variable, why it is missing or doubtful.
    """

    values: dict[str, Secret] = field(default_factory=dict)
    unknown: list[str] = field(default_factory=list)
    problems: dict[str, str] = field(default_factory=dict)

    def render(self) -> Secret:
        return Secret(
            _HEADER + "".join(f"{name}={quote(value.reveal())}\n" for name, value in self.values.items())
        )


def recover_passwords(
    inventory: Inventory, hosts: Mapping[str, Writer], record: AppliedRecord, capabilities: Capabilities
) -> RecoveredPasswords:
    cluster = inventory.cluster
    found = RecoveredPasswords()
    copies = read_secrets_by_host(inventory, hosts, capabilities).secrets
    for host, password in _metrics_passwords(inventory, hosts).items():
        copies.setdefault(host, {})[role_password_name(METRICS_ROLE)] = password
    verifiers = read_password_verifiers(inventory, hosts, cluster.superuser)
    roles = {APP_PASSWORD: cluster.app_user, **service_roles(inventory)}
    roles |= {role_password_name(role): role for role in inventory.login_roles}
    users = {"POSTGRES_SUPERUSER": cluster.superuser, "POSTGRES_APP_USER": cluster.app_user}
    for name in (*NAMES, *ExtraSecrets.from_inventory(inventory).names):
        verifier = verifiers.get(roles.get(name, ""))
        if name in users:
            found.values[name] = Secret(users[name])
        elif not is_client_password(name):
            _add_from_copies(
                found, name, [each[name] for each in copies.values() if name in each], verifier, record
            )
        elif verifier and scram.is_verifier(Secret(verifier)):
            found.values[name] = Secret(verifier)
            found.unknown.append(roles[name])
        elif not verifiers:
            found.problems[name] = "only PostgreSQL has its verifier, and no node responds"
        elif verifier or name == APP_PASSWORD:  # step 00 adds a password for any other role that has none
            found.problems[name] = f"PostgreSQL has no SCRAM verifier for {roles[name]}"
    return found


def _metrics_passwords(inventory: Inventory, hosts: Mapping[str, Writer]) -> dict[str, Secret]:
    if not inventory.has_metrics_role:
        return {}
    paths = Layout(inventory.cluster.base_dir)
    directory = (
        paths.monitoring_service_dir(POSTGRESQL_METRICS) if inventory.monitoring else paths.history_config_dir
    )
    path = f"{directory}/password"
    return {host: Secret(text) for host, text in HostFiles(hosts, [path]).all_copies(path).items()}


def _add_from_copies(
    found: RecoveredPasswords, name: str, copies: list[Secret], verifier: str | None, record: AppliedRecord
) -> None:
    """Where the hosts disagree, as during a rotation, PostgreSQL decides, or else the record."""
    candidates = [each for each in dict.fromkeys(copies) if not any(value_problems(name, each))]
    accepted = [each for each in candidates if scram.verifier_matches(verifier, each)]
    if len(candidates) > 1:
        current = [each for each in candidates if not record.changed_secrets({name: each.reveal()})]
        candidates = accepted or current or candidates
    if not candidates:
        found.problems[name] = "no reachable host has it"
    elif len(candidates) > 1:
        found.problems[name] = "the hosts have different values"
    else:
        found.values[name] = candidates[0]
        if verifier and not accepted:
            found.problems[name] = "the hosts' value was written, but PostgreSQL has another password"
