"""Many databases with default pools. Half of them share one role, and the others have one each."""

import json

from tests.lab.commands import passwords
from tests.lab.crowd import Account, undisturbed_crowd


def max_connections(lab):
    """Return the values on the primary and on a replica."""
    return {int(lab.one(lab.proxies[0], port, "show max_connections")) for port in (5432, 5433)}


def run(lab, *words):
    ran = lab.kbpg("--yes", *words, timeout=900)
    print(f"kbpg {' '.join(words)}: {ran.seconds:.0f} s")
    assert ran.code == 0, ran.output[-8000:]
    return ran.output


def install(lab, count, **sections):
    """Return the accounts of the databases' owners."""
    owners = {f"shop{n}": f"shop{n}" if n % 2 else "shops" for n in range(count)}
    databases = [{"name": name, "owner": owner} for name, owner in owners.items()]
    roles = [{"name": name} for name in dict.fromkeys(owners.values())]
    lab.edit(failover="fast", databases=databases, roles=roles, **sections)
    run(lab, "apply-all")
    known = passwords(lab)
    return [Account(name, role, known[f"POSTGRES_ROLE_{role.upper()}_PASS"]) for name, role in owners.items()]


def test_200_databases_survive_a_switchover(bare):
    accounts = install(bare, 200, monitoring={})
    assert max_connections(bare) == {1770}

    former_primary = bare.leader()
    # Each pool has more clients than server connections
    with undisturbed_crowd(bare, accounts, size=1200, interval=10):
        print(run(bare, "switchover"))
    assert bare.leader() != former_primary

    run(bare, "status")
    run(bare, "plan")  # also scrapes every exporter
    diagnosis = json.loads(bare.kbpg("diagnose", "--json", timeout=900).out)
    print(f"kbpg diagnose: {diagnosis['seconds']:.0f} s")
    problems = {each["id"] for each in diagnosis["findings"] if each["severity"] != "notice"}
    assert problems <= {"host-slow"}, diagnosis  # which depends on this machine
    assert "not checked:" not in json.dumps(diagnosis)


def test_max_connections_is_lowered_without_client_errors(bare):
    """Earlier versions gave each database two pools of 20."""
    accounts = install(bare, 20, pgbouncer={"shared_connections": 800})
    assert max_connections(bare) == {2110}

    bare.unset("pgbouncer")
    planned = bare.kbpg("plan").output
    assert "max_connections: 2110 → 1710" in planned, planned
    assert "the pools shrink before max_connections is lowered" in planned, planned

    with undisturbed_crowd(bare, accounts, size=40, interval=1):
        run(bare, "apply-all")
    assert max_connections(bare) == {1710}
    run(bare, "plan")
