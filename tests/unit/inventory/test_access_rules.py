"""Which access rules are refused, and which logins the others admit."""

import json
from contextlib import suppress
from dataclasses import replace

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st
from tests.fakes.small_cluster import context

from kbpg.common.errors import InventoryError
from kbpg.credentials.certificates.loading import pki_for_inventory
from kbpg.inventory.hba import parse_record
from kbpg.operations.access import accepts_password_on_proxy, explain
from kbpg.steps.node import render_patroni_config
from kbpg.steps.resources.access import describe_limits

LDAP = 'ldap: {servers: [dir.test], user_dn: "uid={role},dc=test", ca_file: ca.crt}'
NETWORK, INSIDE, OUTSIDE = "198.51.100.0/24", "198.51.100.7", "203.0.113.7"
NEAR = f"access: {{networks: [{NETWORK}]}}"
PROXIED = {"pooled", "direct", "read-only"}


def settings(role="", *lines, more=""):
    return f"roles: [{{name: ann, {role}}}]\naccess: {{{LDAP}, pg_hba: {json.dumps(lines)}}}\n{more}\n"


def refusal(text):
    with pytest.raises(InventoryError) as caught:
        context(text)
    return "\n".join(caught.value.lines())


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("local all all peer", "one of the types"),
        ("hostssl all bob all", "expected TYPE"),
        ("hostssl all bob all rejcet", "one of the methods"),
        ("hostssl all bob all trust", "one of the methods"),
        (f"hostssl all bob {INSIDE} reject", "IPv4 network"),
        (f"hostssl all bob {INSIDE}/24 reject", "IPv4 network"),
        ("hostssl all @file all reject", "expected a name"),
        ("hostssl all /^kb all reject", "expected a name"),
        ("hostssl all bob all reject\nhost all all all trust", "one line"),
        ("hostssl all bob all ldap ldapbindpasswd=hunter2", "only supported option"),
        ("host all bob all ldap", "requires the type hostssl"),
        ("host all bob all scram-sha-256", "without TLS"),
        ("host replication all 192.0.2.3/32 reject", "lock out replication"),
        ("hostssl postgres rewind_user all cert", "lock out replication"),
        ("host all all 192.0.2.12/32 reject", "lock out kbpg"),
        ("host other all all reject", "lock out kbpg"),
        ("hostssl all +kb_app all ldap", "lock out kbpg"),
        ("hostssl all kb_admin all scram-sha-256 clientcert=verify-full", "lock out kbpg"),
        ("host all pgbouncer_auth all reject", "lock out PgBouncer"),
        ("host all +pg_monitor all reject", "lock out monitoring"),
        (f"hostssl replication replicator {INSIDE}/32 scram-sha-256", "reserved for the nodes"),
        ("hostssl all ann all scram-sha-256", "has no effect on ann"),
    ],
)
def test_a_bad_custom_line_is_refused(line, said):
    found = refusal(settings(NEAR, line, more="monitoring: {}"))
    assert said in found
    assert "access.pg_hba" in found
    assert "hunter2" not in found


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (settings("login: false, access: cert"), "group role"),
        (settings("access: {networks: []}"), "empty list"),
        (settings("access: {databases: [all]}"), "not in the inventory"),
        (settings(NEAR, more="tls: off"), "require tls: require"),
        (settings(f"{NEAR}, replication: true"), "no port would admit"),
        (settings(f"access: {{method: ldap, networks: [{NETWORK}]}}"), "no port would admit"),
        (settings(f"{NEAR}, direct_from: [{OUTSIDE}]"), "not within"),
        (settings(f"access: cert, direct_from: [{INSIDE}]"), "only PgBouncer"),
        (settings().replace("{role}", "x"), "{role} once"),
        (settings().replace("dc=test", r"\" ldaptls=0"), "no double quotes"),
        ("roles: [{name: ann, access: ldap}]\n", "requires the section"),
        ("roles: [{name: kb_app, access: cert}]\n", "lock out kbpg"),
        ("roles: [{name: kb_app, access: {databases: [postgres]}}]\n", "lock out kbpg"),
        ("tls: off\naccess: {pg_hba: [hostnossl all all all reject]}\n", "lock out replication"),
    ],
)
def test_a_rule_that_cannot_hold_is_refused(text, said):
    assert said in refusal(text)


@pytest.mark.parametrize(
    ("text", "inside", "outside"),
    [
        (settings("", "hostnossl all all all reject"), PROXIED, PROXIED),
        (settings(NEAR), {"pooled"}, set()),
        (settings(NEAR, "hostssl all all all scram-sha-256"), {"pooled"}, set()),
        (settings(f"{NEAR}, direct_from: [{INSIDE}], replication: true"), {"db hosts"}, set()),
        (
            settings("access: {method: ldap, networks: [192.0.0.0/5]}, direct_from: [192.0.0.0/5]"),
            {"db hosts"},
            set(),
        ),
        (settings("access: cert"), {"pooled"}, {"pooled"}),
        (settings("access: ldap"), PROXIED - {"pooled"}, PROXIED - {"pooled"}),
        (settings(f"access: {{databases: [postgres]}}, direct_from: [{INSIDE}]"), set(), set()),
        (settings("member_of: [pg_monitor]", "host all +pg_monitor all reject"), set(), set()),
        (settings("", f"hostssl all ann {NETWORK} ldap"), {*PROXIED, "db hosts"}, PROXIED),
        (settings(more=f"prepare: {{firewall: managed, allowed_clients: [{NETWORK}]}}"), PROXIED, set()),
    ],
)
def test_the_routes_that_admit_a_role(text, inside, outside):
    inventory = context(text).inventory
    for address, expected in ((INSIDE, inside), (OUTSIDE, outside)):
        assert {
            r.route for r in explain(inventory, "ann", "keybuzz", address) if r.decision.method
        } == expected


@pytest.mark.parametrize(
    ("role", "ports"), [("", [5432, 6432]), (NEAR, [6432]), ("access: cert", []), ("access: ldap", [])]
)
def test_a_rotation_logs_in_only_where_a_password_is_enough(role, ports):
    inventory = context(settings(role)).inventory
    assert [
        p for p in (5432, 6432) if accepts_password_on_proxy(inventory, "px-1", p, "ann", "keybuzz")
    ] == ports


def test_plan_names_what_a_port_cannot_enforce():
    inventory = context(
        settings(NEAR, "hostssl all bob 192.0.2.0/24 ldap", f"host all bob {NETWORK} reject")
    ).inventory
    assert list(describe_limits(inventory)) == [
        "ports 5432 and 5433 reject ann: they cannot check its address",
        "access.pg_hba[0] applies to every client of px-1, px-2, whatever its address",
        "port 6432 rejects the logins that access.pg_hba[0] matches",
        "access.pg_hba[1] applies only to connections to the db hosts, not to clients of the proxies",
    ]


def test_with_the_users_ca_only_the_proxies_own_certificates_pass(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    pki = pki_for_inventory(context().inventory)
    pki = replace(pki, ca_key=None, hosts={**pki.hosts, "px-2": pki.client})
    made = replace(context(settings(NEAR, more="tls: {certificates: own}")), pki=pki)
    config = yaml.safe_load(render_patroni_config(made, made.inventory.first_db))["postgresql"]
    assert config["pg_ident"][1:] == ['kbpg_pgbouncer "px-1" ann', 'kbpg_pgbouncer "kbpg" ann']
    assert "hostssl all ann 192.0.2.11/32 cert map=kbpg_pgbouncer" in config["pg_hba"]


@given(st.text(alphabet='ab+@/,"\\# \n\t', max_size=5))
def test_a_name_in_a_custom_line_stays_one_field(name):
    with suppress(ValueError):
        text = str(parse_record(f"hostssl all {name} all reject"))
        assert len(text.split()) == 5
        assert not any(part in text for part in ('"', "\\", "#", "\n", " @", ",@", ", ", " /", ",/"))
