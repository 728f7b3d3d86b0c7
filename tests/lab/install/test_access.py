"""Access rules hold for real clients on every port. Changing them is in tests/lab/soak."""

from itertools import product

import psycopg
import pytest
from tests.golden.containers import docker
from tests.lab.access import LDAP_PASSWORD, clients_and_directory, role
from tests.lab.commands import run
from tests.lab.faults import psql

from kbpg.inventory.load import load
from kbpg.operations.access import explain

DATABASES = ("keybuzz", "shop")
POOLED, UNPOOLED, NODES = ("pooled", "pooled read-only"), ("direct", "read-only"), ("db hosts",)


def test_rules_hold_on_every_port_before_and_after_a_failover(bare, tmp_path):
    with clients_and_directory(bare, tmp_path) as clients:
        inside, both = [clients.inside], [clients.inside, clients.outside]
        bare.edit(
            failover="instant",
            databases=[{"name": "shop"}],
            access={
                "ldap": clients.ldap,
                "pg_hba": ["hostssl shop +staff all ldap", "host all +staff all reject"],
            },
            roles=[
                role("free"),
                role("shopper", access={"databases": ["shop"]}),
                role("near", access={"networks": inside[:]}, direct_from=inside[:]),
                role("service", access={"method": "cert", "databases": ["keybuzz"]}),
                role("strict", access={"method": "cert", "networks": inside[:]}),
                role("ann", access="ldap"),
                role("staff", login=False),
                role("bob", member_of=["staff"]),
            ],
        )
        run(bare, "apply-all")
        old, service = clients.issue("service", "old")
        logins = {name: clients.password(name) for name in ("free", "shopper", "near")}
        logins |= {name: f"user={name} password={LDAP_PASSWORD}" for name in ("ann", "bob")}
        logins |= {"service": service, "strict": clients.issue("strict", "old")[1]}
        wrong = {
            "a password for a certificate": clients.password("service"),
            "another role's certificate": f"{service} user=strict",
            "a password that is not LDAP's": clients.password("ann"),
        }
        expected = {
            *product(["free"], both, DATABASES, POOLED + UNPOOLED),
            *product(["shopper"], both, ["shop"], POOLED + UNPOOLED),
            *product(["near"], inside, DATABASES, POOLED + NODES),
            *product(["service"], both, ["keybuzz"], POOLED),
            *product(["strict"], inside, DATABASES, POOLED),
            *product(["ann"], both, DATABASES, UNPOOLED),
            *product(["bob"], both, ["shop"], UNPOOLED + NODES),
        }
        assert explained(bare, logins, both) == {each for each in expected if each[3] != "pooled read-only"}
        assert admitted(clients, logins | wrong, bare.proxies[0]) == expected
        bare.lose_primary()
        assert admitted(clients, logins | wrong, bare.proxies[1]) == expected

        docker("pause", clients.slapd)
        during = {name: (bare.proxies[0], 5432, "keybuzz", logins[name]) for name in ("ann", "free")}
        during["service"] = (bare.proxies[0], 6432, "keybuzz", service)
        assert clients.admitted(clients.outside, during) == {"free", "service"}
        docker("unpause", clients.slapd)
        assert clients.admitted(clients.outside, during) == set(during)

        new, renewed = clients.issue("service", "new")
        address = bare.addresses[bare.proxies[0]]
        with psycopg.connect(
            f"{service} host={address} port=6432 dbname=keybuzz", autocommit=True
        ) as session:
            bare.json("access", "revoke", old, "--disconnect")
            with pytest.raises(psycopg.OperationalError):
                session.execute("select 1")
        assert [clients.proxies_admitting(each) for each in (service, renewed)] == [0, 2]
        states = {each["id"]: each["state"] for each in bare.json("access", "certificates")["certificates"]}
        assert (states[old], states[new]) == ("revoked", "valid")

        # PostgreSQL does not apply VALID UNTIL to a certificate, so only PgBouncer can reject it
        psql(bare, bare.leader(), "alter role service valid until '2001-01-01'")
        bare.until(lambda: clients.proxies_admitting(renewed) == 0, 60, "it is rejected", interval=1)
        psql(bare, bare.leader(), "alter role service valid until 'infinity'")
        bare.until(lambda: clients.proxies_admitting(renewed) == 2, 60, "it is admitted", interval=1)

        # An outdated checkout does not bring it back
        (bare.ca.parent / f"revoked_{old}.crt").rename(bare.ca.parent / f"client_{old}.crt")
        assert "ports 5432 and 5433 reject near" in run(bare, "plan").out


def admitted(clients, logins, proxy):
    ports = dict(zip(POOLED + UNPOOLED, (6432, 6432, 5432, 5433), strict=True))
    routes = {route: (proxy, port) for route, port in ports.items()} | {
        "db hosts": (clients.lab.leader(), 5432)
    }
    found = set()
    for address in (clients.inside, clients.outside):
        attempts = {
            (name, address, database, route): (
                *routes[route],
                database + "_ro" * (route == POOLED[1]),
                logins[name],
            )
            for name, database, route in product(logins, DATABASES, routes)
        }
        found |= clients.admitted(address, attempts)
    return found


def explained(lab, roles, addresses):
    inventory = load(lab.inventory)
    return {
        (name, address, database, each.route)
        for name, address, database in product(roles, addresses, DATABASES)
        for each in explain(inventory, name, database, address)
        if each.decision.method
    }


def test_validate_tests_the_ports_that_reject_the_application(cluster):
    network = f"{cluster.addresses[cluster.proxies[0]].rpartition('.')[0]}.0/24"
    cluster.edit(roles=[{"name": "kb_app", "access": {"networks": [network]}}])
    run(cluster, "apply-all", "--yes")
    assert "kb_app is refused, as set by its access rule" in str(cluster.json("validate")["checks"])
