"""A credentials file with only the four required variables is completed with the passwords that the hosts use."""

import json
from dataclasses import replace
from typing import Any

import pytest

from kbpg.capabilities.backup.services.pgbackrest import SecretsFact
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.common.errors import CredentialsError
from kbpg.common.secret import Secret
from kbpg.credentials.file import ParsedCredentialsFile, parse
from kbpg.credentials.model import BACKUP_KEY, ExtraSecrets
from kbpg.engine.facts import NotKnown
from kbpg.engine.transport.host import Output
from kbpg.inventory.load import parse as parse_inventory
from kbpg.operations.password_adoption import (
    HostPasswords,
    compare_across_hosts,
    extract_patroni_passwords,
    read_passwords_from_hosts,
    with_adopted_passwords,
)
from kbpg.services.files import NOT_FOUND_STATUS
from kbpg.services.running_config import PatroniInUseFact, PoolerInUseFact, RunningPatroniConfig

FOUR = """\
POSTGRES_SUPERUSER=kb_admin
POSTGRES_SUPERPASS=super-secret
POSTGRES_APP_USER=kb_app
POSTGRES_APP_PASS=app-secret
"""
FACT = PatroniInUseFact("/opt/keybuzz/patroni/secrets.yml")
POOLER = PoolerInUseFact("/opt/keybuzz/pgbouncer/userlist.txt")
PROGRAM: dict[str, Any] = {
    "scope": "keybuzz",
    "name": "db-1",
    "raft": "raft-secret",
    "rest": ["patroni", "rest-secret"],
    "roles": {
        "superuser": ["kb_admin", "super-secret"],
        "replication": ["replicator", "repl-secret"],
        "rewind": ["rewind_user", "rewind-secret"],
    },
}
HOSTS = """
cluster: {name: keybuzz}
db:
  - {name: db-1, address: 10.0.0.120}
  - {name: db-2, address: 10.0.0.121}
  - {name: db-3, address: 10.0.0.122}
proxies:
  - {name: px-1, address: 10.0.0.11}
"""


def four() -> ParsedCredentialsFile:
    return parse(FOUR, path="credentials/postgres.env", mode=0o600)


def running(**changed: Any) -> RunningPatroniConfig:
    found = FACT.parse(Output(0, json.dumps(PROGRAM | changed)))
    assert found is not None
    return found


class Host:
    """Answers all queries. The scripts themselves are tested in the lab."""

    def __init__(self, name: str, address: str, output: Output) -> None:
        self.name, self.address, self._output = name, address, output
        self.backups = Output(NOT_FOUND_STATUS, "")

    def read(self, questions: Any, *, timeout: float = 0) -> Any:
        return {
            question.key: self.backups if isinstance(question, SecretsFact) else self._output
            for question in questions
        }


def hosts(*answers: Output) -> dict[str, Any]:
    inventory = parse_inventory(HOSTS, "i.yaml")
    return {
        host.name: Host(host.name, str(host.address), answer)
        for host, answer in zip(inventory.hosts, answers, strict=True)
    }


def test_a_running_patronis_configuration_is_parsed() -> None:
    found = running()
    assert found.raft == Secret("raft-secret")
    assert found.rest == ("patroni", Secret("rest-secret"))
    assert found.roles["rewind"] == ("rewind_user", Secret("rewind-secret"))
    assert "secret" not in repr(found)


def test_a_configuration_without_passwords_is_parsed() -> None:
    found = running(raft=None, rest=[None, None], roles={"superuser": ["postgres", None]})
    assert (found.raft, found.rest, found.roles) == (None, None, {})


def test_kbpgs_secrets_file_is_parsed() -> None:
    text = (
        "file\n# Written by kbpg\nrestapi:\n  authentication: {username: kbpg, password: a-secret}\n"
        "raft: {password: b-secret}\npostgresql:\n  authentication:\n"
        "    replication: {username: replicator, password: c-secret}\n"
    )
    found = FACT.parse(Output(0, text))
    assert found is not None
    assert extract_patroni_passwords(found) == {
        "PATRONI_REST_PASS": Secret("a-secret"),
        "RAFT_PASS": Secret("b-secret"),
        "POSTGRES_REPLICATION_PASS": Secret("c-secret"),
    }


def test_an_absent_patroni_is_none_and_an_unreadable_one_is_unknown() -> None:
    assert FACT.parse(Output(NOT_FOUND_STATUS, "")) is None
    with pytest.raises(
        NotKnown, match="could not read the running Patroni's configuration: its container is exited"
    ):
        FACT.parse(Output(1, "", "its container is exited\n"))


def test_passwords_of_other_users_are_not_adopted() -> None:
    roles = PROGRAM["roles"] | {"replication": ["repl", "x-secret"]}
    assert extract_patroni_passwords(running(roles=roles)) == {
        "RAFT_PASS": Secret("raft-secret"),
        "POSTGRES_REWIND_PASS": Secret("rewind-secret"),
    }


@pytest.mark.parametrize(
    ("text", "password"),
    [
        ('"pgbouncer_auth" "a""b"\n', 'a"b'),
        ('"kb_app" "other"\n"pgbouncer_auth" "mine"\n', "mine"),
        ('"pgbouncer_auth" "SCRAM-SHA-256$4096:salt$stored:server"\n', None),
        ('"pgbouncer_auth" "md50123456789abcdef0123456789abcdef"\n', None),
        ("", None),
    ],
)
def test_pgbouncers_password_is_read_only_if_plaintext(text: str, password: str | None) -> None:
    assert POOLER.parse(Output(0, text)) == (Secret(password) if password else None)


def test_passwords_are_compared_across_hosts() -> None:
    a, b = Secret("a-secret"), Secret("b-secret")
    agreed, differing = compare_across_hosts(
        {"db-1": {"X": a, "Y": a}, "db-2": {"X": a, "Y": b}, "db-3": {"X": a}}
    )
    assert agreed == {"X": a}
    assert differing == {"Y": ["db-1", "db-2"]}


def test_the_file_is_completed_and_nothing_in_it_changes() -> None:
    program = Output(0, json.dumps(PROGRAM))
    pooler = Output(0, '"pgbouncer_auth" "pool-secret"\n')
    taken = read_passwords_from_hosts(
        parse_inventory(HOSTS, "i.yaml"), hosts(program, program, program, pooler), CAPABILITIES
    )
    whole = with_adopted_passwords(four(), taken, strict=True)
    assert whole.missing_names == ("PATRONI_REST_PASS",)  # another user's there, so kbpg's own is a new one
    assert whole.values["RAFT_PASS"] == Secret("raft-secret")
    assert whole.values["PGBOUNCER_AUTH_PASS"] == Secret("pool-secret")
    assert whole.values["POSTGRES_SUPERPASS"] == Secret("super-secret")
    assert Secret("rest-secret") in taken.seen


def test_a_password_in_use_is_never_regenerated() -> None:
    program = Output(0, json.dumps(PROGRAM))
    other = Output(0, json.dumps(PROGRAM | {"raft": "other-secret"}))
    silent = Output(1, "", "its container is exited")
    inventory = parse_inventory(HOSTS, "i.yaml")
    with pytest.raises(CredentialsError) as raised:
        with_adopted_passwords(
            four(),
            read_passwords_from_hosts(inventory, hosts(program, other, silent, silent), CAPABILITIES),
            strict=True,
        )
    assert raised.value.lines() == [
        "credentials/postgres.env: RAFT_PASS: missing, and it differs between the hosts: db-1, db-2\n"
        "credentials/postgres.env: RAFT_PASS: missing, and could not read the one in use on db-3: "
        "could not read the running Patroni's configuration: its container is exited",
        "hint: add the passwords that are in use to the file manually",
    ]
    # It is enough that the other hosts have it
    assert (
        "RAFT_PASS"
        not in with_adopted_passwords(
            four(),
            read_passwords_from_hosts(inventory, hosts(program, program, silent, silent), CAPABILITIES),
            strict=True,
        ).missing_names
    )


def test_the_backup_key_is_adopted_from_the_hosts() -> None:
    """A generated key would make all backups unreadable."""
    program = Output(0, json.dumps(PROGRAM))
    found = hosts(program, program, program, Output(0, ""))
    found["db-2"].backups = Output(0, "repo1-cipher-type=aes-256-cbc\nrepo1-cipher-pass=the-key\n")
    taken = read_passwords_from_hosts(parse_inventory(HOSTS, "i.yaml"), found, CAPABILITIES)
    extra_secrets = replace(four(), extra_secrets=ExtraSecrets((), (BACKUP_KEY,)))
    assert with_adopted_passwords(extra_secrets, taken, strict=False).values[BACKUP_KEY] == Secret("the-key")
    assert Secret("the-key") in taken.seen


def test_non_strict_adoption_tolerates_an_unreadable_host() -> None:
    taken = HostPasswords(unread={"db-1": "no answer"})
    assert "RAFT_PASS" in with_adopted_passwords(four(), taken, strict=False).missing_names
