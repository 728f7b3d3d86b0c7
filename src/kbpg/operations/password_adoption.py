"""Fill in passwords that the credentials file lacks from the running cluster, instead of generating new ones.

Nodes with different Raft passwords cannot communicate, and a replication password that is only in the file would stop
every replica at its next connection. So a file with only POSTGRES_SUPERUSER, POSTGRES_SUPERPASS, POSTGRES_APP_USER
and POSTGRES_APP_PASS is completed from the hosts. The same applies to the backup key, without which the backups are
unreadable.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from kbpg.common.errors import CredentialsError
from kbpg.common.secret import Secret
from kbpg.credentials.file import ParsedCredentialsFile, value_problems
from kbpg.engine.capability import Capabilities
from kbpg.engine.facts import Facts, FactStore, NotKnown, merge_facts
from kbpg.engine.gather import gather
from kbpg.engine.model import CLUSTER
from kbpg.engine.transport.host import Reader
from kbpg.inventory.model import Inventory
from kbpg.operations.hooks import OperationHooks
from kbpg.services.layout import REPLICATION_USER, REWIND_USER, Layout
from kbpg.services.patroni import REST_USER
from kbpg.services.running_config import PatroniInUseFact, PoolerInUseFact, RunningPatroniConfig

RAFT_PASSWORD_KEY = "RAFT_PASS"  # noqa: S105
"""The one password that must not be generated while a node runs: a different one would split the Raft cluster."""


@dataclass(frozen=True)
class HostPasswords:
    """The passwords found on the hosts, by credentials file key, and the problems encountered.

    `differing` has, by key, the hosts that disagree. `unread` are hosts whose Patroni configuration is unreadable.
    `unfit` has, by key, why the password in use is not valid in the file.
    """

    values: Mapping[str, Secret] = field(default_factory=dict)
    differing: Mapping[str, Sequence[str]] = field(default_factory=dict)
    unread: Mapping[str, str] = field(default_factory=dict)
    unfit: Mapping[str, str] = field(default_factory=dict)
    seen: Sequence[Secret] = ()

    def fill_missing_values(self, found: ParsedCredentialsFile) -> ParsedCredentialsFile:
        more = {name: value for name, value in self.values.items() if name in found.missing_names}
        return replace(found, values={**found.values, **more})


def extract_patroni_passwords(running: RunningPatroniConfig) -> dict[str, Secret]:
    """Return one Patroni's passwords by credentials file key, only for roles that have kbpg's own names."""
    found = {"RAFT_PASS": running.raft} if running.raft else {}
    users = {"replication": ("POSTGRES_REPLICATION_PASS", REPLICATION_USER)}
    users["rewind"] = ("POSTGRES_REWIND_PASS", REWIND_USER)
    for kind, (name, user) in users.items():
        login = running.roles.get(kind)
        if login and login[0] == user:
            found[name] = login[1]
    if running.rest and running.rest[0] == REST_USER:
        found["PATRONI_REST_PASS"] = running.rest[1]
    return found


def compare_across_hosts(
    passwords_by_host: Mapping[str, Mapping[str, Secret]],
) -> tuple[dict[str, Secret], dict[str, list[str]]]:
    """Return the values on which all hosts agree and, for the other keys, the hosts that disagree."""
    agreed: dict[str, Secret] = {}
    differing: dict[str, list[str]] = {}
    for name in dict.fromkeys(name for each in passwords_by_host.values() for name in each):
        by_host = {host: each[name] for host, each in passwords_by_host.items() if name in each}
        if len(set(by_host.values())) == 1:
            agreed[name] = next(iter(by_host.values()))
        else:
            differing[name] = list(by_host)
    return agreed, differing


def find_invalid_passwords(passwords: Mapping[str, Secret]) -> dict[str, str]:
    """Return, by key, why a password is not valid in a credentials file. A host may return anything."""
    problems = {name: next(value_problems(name, value), "") for name, value in passwords.items()}
    return {name: why for name, why in problems.items() if why}


@dataclass(frozen=True)
class SecretsInUse:
    """By host: the `secrets` by credentials file key, and Patroni's configuration or why it is `unread`."""

    secrets: dict[str, dict[str, Secret]] = field(default_factory=dict)
    patroni: dict[str, RunningPatroniConfig] = field(default_factory=dict)
    unread: dict[str, str] = field(default_factory=dict)


def read_secrets_in_use(
    inventory: Inventory, hosts: Mapping[str, Reader], capabilities: Capabilities
) -> SecretsInUse:
    paths = Layout(inventory.cluster.base_dir)
    known = FactStore()
    found = SecretsInUse()
    patroni = PatroniInUseFact(f"{paths.patroni_dir}/secrets.yml")
    pooler = PoolerInUseFact(f"{paths.pgbouncer_dir}/userlist.txt")
    more = [fact for hooks in capabilities.hooks(OperationHooks) for fact in hooks.secret_facts(inventory)]
    db, proxies = [host.name for host in inventory.db], [host.name for host in inventory.proxies]
    queries = merge_facts(dict.fromkeys(db, (patroni, *more)), dict.fromkeys(proxies, (pooler,)))
    gather(hosts, known, queries)
    facts = Facts(known, CLUSTER)
    for name in db:
        secrets = found.secrets[name] = {}
        for fact in more:
            secrets.update(facts.get_or_none(fact, name) or {})
        try:
            if running := facts.get(patroni, name):
                found.patroni[name] = running
                secrets.update(extract_patroni_passwords(running))
        except NotKnown as reason:
            found.unread[name] = reason.reason
    for name in proxies:
        if password := facts.get_or_none(pooler, name):
            found.secrets.setdefault(name, {})["PGBOUNCER_AUTH_PASS"] = password
    return found


def read_passwords_from_hosts(
    inventory: Inventory, hosts: Mapping[str, Reader], capabilities: Capabilities
) -> HostPasswords:
    """Read the passwords in use on the connected hosts. Changes nothing and never raises."""
    found = read_secrets_in_use(inventory, hosts, capabilities)
    unread = {name: why for name, why in found.unread.items() if name in hosts}
    seen = [secret for each in found.secrets.values() for secret in each.values()]
    seen += [secret for running in found.patroni.values() for secret in running.all_passwords()]
    agreed, differing = compare_across_hosts(found.secrets)
    unusable = find_invalid_passwords(agreed)
    fit = {name: value for name, value in agreed.items() if name not in unusable}
    return HostPasswords(fit, differing, unread, unusable, tuple(seen))


def with_adopted_passwords(
    found: ParsedCredentialsFile, taken: HostPasswords, *, strict: bool
) -> ParsedCredentialsFile:
    """Return the file's contents, completed from the hosts. What no host has stays missing.

    With `strict`, raises `CredentialsError` if a missing password is in use but cannot be determined: generating a
    new one would split the Raft cluster or lock a client out.
    """
    whole = taken.fill_missing_values(found)
    problems = [
        f"{found.path}: {problem}" for problem in _describe_unrecoverable_keys(taken, whole.missing_names)
    ]
    if strict and problems:
        change = any(name in whole.missing_names for name in taken.unfit)
        hint = "add the passwords that are in use to the file manually"
        raise CredentialsError("\n".join(problems), hint="change it on the hosts first" if change else hint)
    return whole


def _describe_unrecoverable_keys(taken: HostPasswords, missing: Collection[str]) -> Iterator[str]:
    for name, hosts in taken.differing.items():
        if name in missing:
            yield f"{name}: missing, and it differs between the hosts: {', '.join(hosts)}"
    for name, why in taken.unfit.items():
        if name in missing:
            yield f"{name}: missing, and the one in use {why}"
    if RAFT_PASSWORD_KEY in missing:
        for host, why in taken.unread.items():
            yield f"{RAFT_PASSWORD_KEY}: missing, and could not read the one in use on {host}: {why}"
