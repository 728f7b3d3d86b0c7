"""`kbpg access`, and the commands that log in as a role with an access rule."""

import json
from pathlib import Path

import pytest

from kbpg.__main__ import run_command_line
from kbpg.inventory.edit import set_value

RULES = """
databases: [{name: shop}]
access: {ldap: {servers: [dir.test], user_dn: "{role}@test", ca_file: credentials/pki/ca.crt}}
roles:
  - {name: kb_app, access: {networks: [198.51.100.0/24]}}
  - {name: service, access: cert}
  - {name: ann, access: {method: ldap, databases: [shop]}}
"""


@pytest.fixture(autouse=True)
def rules(scenario):
    Path("inventory.yaml").write_text(Path("inventory.yaml").read_text() + RULES)


def test_explain_names_the_rule_and_exits_with_the_verdict(capsys):
    assert run_command_line(["access", "explain", "kb_app", "198.51.100.7"]) == 0
    assert (
        "pooled, port 6432: allowed with scram-sha-256 (rule: roles[kb_app].access)"
        in capsys.readouterr().out
    )
    assert run_command_line(["access", "explain", "kb_app", "203.0.113.7", "--json"]) == 1
    assert [each["method"] for each in json.loads(capsys.readouterr().out)["routes"]] == [None] * 4


def test_uri_chooses_a_port_and_database_that_admit_the_role(capsys):
    assert run_command_line(["uri", "--role", "ann"]) == 0
    assert ":5432/shop?" in capsys.readouterr().out


def test_uri_of_the_superuser_avoids_a_pgbouncer_that_rejects_it(capsys):
    inventory = Path("inventory.yaml")
    inventory.write_text(set_value(inventory.read_text(), ("pgbouncer", "superuser_access"), "true"))
    assert run_command_line(["uri", "--role", "kb_admin"]) == 0
    assert ":6432/" in capsys.readouterr().out
    inventory.write_text(set_value(inventory.read_text(), ("pgbouncer", "superuser_access"), "false"))
    assert run_command_line(["uri", "--role", "kb_admin"]) == 0
    assert ":5432/" in capsys.readouterr().out
    assert run_command_line(["uri", "--role", "kb_admin", "--pooled"]) == 2
    assert "pgbouncer.superuser_access" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("command", "said"),
    [
        ("access explain ann somewhere", "expected an IPv4 address"),
        ("access issue ann .", "does not log in with a certificate"),
        ("access issue service .", "service.key already exists"),
        ("uri --direct", "the access rule of kb_app rejects"),
        ("uri --role ann --pooled", "the access rule of ann rejects"),
        ("uri --role ann --database keybuzz", "the access rule of ann rejects"),
        ("drill all", "its access rule forbids"),
    ],
)
def test_refusals(command, said, capsys):
    Path("service.key").touch()
    assert run_command_line(command.split()) == 2
    assert said in capsys.readouterr().err


def test_uri_for_rails_notes_that_the_rule_rejects_migrations(capsys):
    assert run_command_line(["uri", "--format", "rails"]) == 0
    assert "the access rule of kb_app rejects direct connections" in capsys.readouterr().err
