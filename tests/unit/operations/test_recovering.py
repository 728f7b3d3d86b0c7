"""Recovering a lost credentials file from the hosts: complete, verified, and with no guessed values."""

import json
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import CREDENTIALS, DATABASES, PROXIES, context

from kbpg.capabilities.backup.services.pgbackrest import SecretsFact, render_backup_files
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.common.errors import HostError, Refused
from kbpg.common.secret import Secret
from kbpg.credentials import scram
from kbpg.credentials.file import parse, render
from kbpg.credentials.model import BACKUP_KEY, ExtraSecrets, generate
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.transport.host import Output
from kbpg.inventory import load
from kbpg.operations.credential_recovery import (
    RecoveredSecrets,
    build_credentials,
    is_application_password,
    match_passwords_to_verifiers,
    missing_external_keys,
    read_secrets_from_hosts,
    why_not_recover,
)
from kbpg.operations.password_adoption import read_passwords_from_hosts
from kbpg.services.files import NOT_FOUND_STATUS
from kbpg.services.running_config import PatroniInUseFact, PoolerInUseFact

CONTEXT = context()
LOGINS = {
    "superuser": ["kb_admin", CREDENTIALS.superuser_password.reveal()],
    "replication": ["replicator", CREDENTIALS.replication_password.reveal()],
    "rewind": ["rewind_user", CREDENTIALS.rewind_password.reveal()],
}
IN_USE = {
    "scope": "kb",
    "name": "x",
    "raft": CREDENTIALS.raft_password.reveal(),
    "rest": ["kbpg", CREDENTIALS.rest_password.reveal()],
    "roles": LOGINS,
}
VERIFIERS = {
    "kb_admin": CREDENTIALS.superuser_password,
    "kb_app": CREDENTIALS.app_password,
    "replicator": CREDENTIALS.replication_password,
    "rewind_user": CREDENTIALS.rewind_password,
    "pgbouncer_auth": CREDENTIALS.pgbouncer_password,
}


def rows(passwords: dict[str, Secret]) -> str:
    return "".join(f"{role} {scram.make_verifier(password)}\n" for role, password in passwords.items())


def remains(
    in_use: dict[str, Any] | None = None,
    *,
    only: Sequence[str] = (*DATABASES, *PROXIES),
    odd: dict[str, Any] | None = None,
    server: str | None = None,
    backups: str | None = None,
) -> RecoveredSecrets:
    """Return the facts when Patroni runs with `in_use` (db-3 with `odd`), and the server prints `server`.

    `backups` is pgBackRest's configuration on the db hosts.
    """
    told = rows(VERIFIERS) if server is None else server

    def patroni(host: FakeHost, question: object) -> Output:
        found = odd if odd and host.name == "db-3" else (in_use or IN_USE)
        return Output(0, json.dumps(found))

    def configuration(host: FakeHost, question: object) -> Output:
        return Output(NOT_FOUND_STATUS, "") if backups is None else Output(0, backups)

    def docker(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
        assert not any(password.reveal() in " ".join(argv) for password in VERIFIERS.values())
        return Output(0 if told else 1, told)

    hosts = {
        name: FakeHost(
            name, answers={PatroniInUseFact: patroni, SecretsFact: configuration}, programs={"docker": docker}
        )
        if name in DATABASES
        else FakeHost(name, answers={PoolerInUseFact: _userlist})
        for name in only
    }
    return read_secrets_from_hosts(make_cluster_runtime(CONTEXT, hosts, FakeHost("c")))


def _userlist(host: FakeHost, question: object) -> Output:
    return Output(0, f'"pgbouncer_auth" "{CREDENTIALS.pgbouncer_password.reveal()}"\n')


def refused(seen: RecoveredSecrets) -> Refused:
    refusal = why_not_recover(CONTEXT, seen)
    assert refusal is not None
    return refusal


def test_all_passwords_except_the_application_password_are_recovered() -> None:
    seen = remains()
    assert why_not_recover(CONTEXT, seen) is None
    assert set(match_passwords_to_verifiers(CONTEXT, seen).values()) == {True}
    assert build_credentials(CONTEXT, seen, CREDENTIALS.app_password) == CREDENTIALS
    new = build_credentials(CONTEXT, seen, None)
    assert new.app_password not in (CREDENTIALS.app_password, Secret(""))


def test_one_host_of_each_kind_is_enough() -> None:
    assert why_not_recover(CONTEXT, remains(only=("db-2", "px-2"))) is None


def test_the_applications_password_is_checked_against_the_server() -> None:
    seen = remains()
    assert is_application_password(CONTEXT, seen, CREDENTIALS.app_password)
    assert not is_application_password(CONTEXT, seen, Secret("another-password"))
    with pytest.raises(Refused, match="no PostgreSQL server returned its verifier"):
        is_application_password(CONTEXT, remains(server=""), CREDENTIALS.app_password)


def test_passwords_are_recovered_unverified_without_a_server() -> None:
    seen = remains(server="")
    assert why_not_recover(CONTEXT, seen) is None
    assert set(match_passwords_to_verifiers(CONTEXT, seen).values()) == {None}


def test_recovery_is_refused_without_a_db_host_or_a_proxy() -> None:
    assert refused(remains(only=DATABASES)).message == "no host has PGBOUNCER_AUTH_PASS"
    refusal = refused(remains(only=PROXIES))
    assert "POSTGRES_SUPERPASS" in refusal.message
    assert refusal.detail == tuple(f"{name}: {name} is not connected" for name in DATABASES)


def test_differing_passwords_are_refused() -> None:
    odd = {**IN_USE, "raft": "another-raft-password"}
    refusal = refused(remains(odd=odd))
    assert refusal.detail == ("RAFT_PASS: differs between db-1, db-2, db-3",)
    assert "another-raft-password" not in "\n".join(refusal.lines())


def test_superuser_that_differs_from_the_inventory_is_refused() -> None:
    roles = {**LOGINS, "superuser": ["postgres", "some-password"]}
    assert "the cluster's superuser is postgres" in refused(remains({**IN_USE, "roles": roles})).message


def test_passwords_that_do_not_match_the_verifiers_are_refused() -> None:
    stale = rows({**VERIFIERS, "replicator": Secret("changed-by-hand")})
    refusal = refused(remains(server=stale))
    assert refusal.detail == ("POSTGRES_REPLICATION_PASS",)


def test_lost_connection_does_not_abort_the_recovery() -> None:
    def lost(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
        raise HostError(host.name, "the SSH connection was lost")

    answers = {
        PatroniInUseFact: lambda host, question: Output(0, json.dumps(IN_USE)),
        SecretsFact: lambda host, question: Output(NOT_FOUND_STATUS, ""),
    }
    hosts = {
        "db-1": FakeHost("db-1", answers=answers, programs={"docker": lost}),
        "px-1": FakeHost("px-1", answers={PoolerInUseFact: _userlist}),
    }
    seen = read_secrets_from_hosts(make_cluster_runtime(CONTEXT, hosts, FakeHost("c")))
    assert why_not_recover(CONTEXT, seen) is None
    assert not seen.verifiers


def test_repr_reveals_no_secret() -> None:
    shown = repr(remains())
    assert not any(password.reveal() in shown for password in VERIFIERS.values())
    assert "SCRAM-SHA-256" not in shown


def test_unrecoverable_role_passwords_are_listed() -> None:
    from kbpg.cli.building.credentials import _format_recovery_result
    from kbpg.cli.console import to_plain_text

    with_roles = context("roles:\n  - {name: reports}\n  - {name: later}\n")
    seen = remains(server=rows({**VERIFIERS, "reports": Secret("one-more-password")}))
    shown = to_plain_text(_format_recovery_result(with_roles, seen, CREDENTIALS.app_password))
    assert "POSTGRES_ROLE_REPORTS_PASS: not found on any host" in shown
    assert "LATER" not in shown


def test_backup_secrets_in_the_file_are_kept_and_none_is_generated() -> None:
    extra_secrets = ExtraSecrets((), (BACKUP_KEY, "BACKUP_AZURE_KEY"))
    begun = parse("BACKUP_AZURE_KEY=abc\n", path="f", extra_secrets=extra_secrets)
    credentials = generate("kb_admin", "kb_app", extra_secrets, begun.values)
    found = build_credentials(replace(CONTEXT, credentials=credentials), remains(), None)
    text = render(found, begun).reveal()
    assert text.startswith("BACKUP_AZURE_KEY=abc\n# added by kbpg\nPOSTGRES_SUPERUSER=")
    assert BACKUP_KEY not in text
    assert parse(text, path="f", extra_secrets=extra_secrets).missing_names == (BACKUP_KEY,)


REPOSITORIES = """\
backup:
  repositories:
    - {type: host}
    - {type: s3, address: s3.example, bucket: b, region: r}
    - {type: azure, account: a, bucket: b}
"""
OF_BACKUPS = {
    BACKUP_KEY: Secret("eight-key-of-backups"),
    "BACKUP_S3_KEY": Secret("AKIA"),
    "BACKUP_S3_SECRET": Secret('a "b$c/é+='),
    "BACKUP_AZURE_KEY": Secret("azure=="),
}


def test_backup_secrets_are_recovered_from_the_pgbackrest_configuration() -> None:
    backed = replace(context(REPOSITORIES), credentials=replace(CREDENTIALS, external=OF_BACKUPS))
    written = render_backup_files(backed, backed.inventory.db[0])["pgbackrest.conf"].decode()
    lost = replace(backed, credentials=CREDENTIALS)
    seen = remains(backups=written)
    assert why_not_recover(lost, seen) is None
    assert seen.sources[BACKUP_KEY] == DATABASES
    assert build_credentials(lost, seen, CREDENTIALS.app_password) == backed.credentials
    assert missing_external_keys(lost, seen) == []
    assert missing_external_keys(lost, remains()) == list(OF_BACKUPS)


def test_backup_key_is_recovered_without_backups_in_the_inventory() -> None:
    found = build_credentials(CONTEXT, remains(backups="repo1-cipher-pass=the-key\n"), None)
    assert "BACKUP_KEY='the-key'" in render(found).reveal()


def test_different_backup_key_in_a_partial_file_is_refused() -> None:
    extra_secrets = ExtraSecrets((), (BACKUP_KEY,))
    begun = parse("BACKUP_KEY=one\n", path="f", extra_secrets=extra_secrets)
    mine = replace(CONTEXT, credentials=generate("kb_admin", "kb_app", extra_secrets, begun.values))
    refusal = why_not_recover(mine, remains(backups="repo1-cipher-pass=another\n"))
    assert refusal is not None
    assert (
        f"BACKUP_KEY in {mine.inventory.credentials_path} differs from the key that the hosts"
        in refusal.message
    )
    assert why_not_recover(mine, remains(backups="repo1-cipher-pass=one\n")) is None
    assert why_not_recover(mine, remains()) is None


def test_a_host_with_both_roles_has_the_passwords_of_both() -> None:
    entry = "[{name: one, address: 192.0.2.1}]"
    inventory = load.parse(
        f"cluster: {{name: kb}}\nports: {{postgresql: 5434}}\ndb: {entry}\nproxies: {entry}\n", "i.yaml"
    )
    answers = {
        PatroniInUseFact: lambda *_: Output(0, json.dumps(IN_USE)),
        SecretsFact: lambda *_: Output(NOT_FOUND_STATUS, ""),
        PoolerInUseFact: _userlist,
    }
    hosts = {"one": FakeHost("one", answers=answers, programs={"docker": lambda *_: Output(1, "")})}
    runtime = make_cluster_runtime(replace(CONTEXT, inventory=inventory), hosts, FakeHost("c"))
    assert read_secrets_from_hosts(runtime).missing_keys == []
    assert read_passwords_from_hosts(inventory, hosts, CAPABILITIES).values.keys() >= {
        "RAFT_PASS",
        "PGBOUNCER_AUTH_PASS",
    }
