"""200 databases with default pools. Half of them share one role, and the others have one each."""

from tests.lab.commands import passwords
from tests.lab.crowd import Account, undisturbed_crowd

OWNERS = {f"shop{n}": f"shop{n}" if n % 2 else "shops" for n in range(200)}


def max_connections(lab):
    """Return the values on the primary and on a replica."""
    return {int(lab.one(lab.proxies[0], port, "show max_connections")) for port in (5432, 5433)}


def run(lab, *words):
    ran = lab.kbpg("--yes", *words, timeout=900)
    print(f"kbpg {' '.join(words)}: {ran.seconds:.0f} s")
    assert ran.code == 0, ran.output[-8000:]
    return ran.output


def install_with_full_pools(lab):
    """Earlier versions gave each database two pools of 20. Return the owners' accounts."""
    lab.edit(
        failover="fast",
        monitoring={},
        pgbouncer={"shared_connections": 40 * len(OWNERS)},
        databases=[{"name": name, "owner": owner} for name, owner in OWNERS.items()],
        roles=[{"name": name} for name in dict.fromkeys(OWNERS.values())],
    )
    run(lab, "apply-all")
    known = passwords(lab)
    return [Account(name, role, known[f"POSTGRES_ROLE_{role.upper()}_PASS"]) for name, role in OWNERS.items()]


def test_200_databases_survive_a_lower_max_connections_and_a_switchover(bare):
    accounts = install_with_full_pools(bare)
    assert max_connections(bare) == {16570}

    bare.unset("pgbouncer")
    planned = bare.kbpg("plan").output
    assert "max_connections: 16570 → 1770" in planned, planned
    assert "the pools shrink before max_connections is lowered" in planned, planned

    # Each pool has more clients than server connections
    with undisturbed_crowd(bare, accounts, size=1200, interval=10) as crowd:
        run(bare, "apply-all")
        crowd.wait_until_each_has_written()
        assert max_connections(bare) == {1770}

        former_primary = bare.leader()
        print(run(bare, "switchover"))
        assert bare.leader() != former_primary

    run(bare, "status")
    run(bare, "plan")  # also scrapes every exporter
    assert "not checked" not in run(bare, "diagnose")
