"""One command changes both sites, whichever inventory it is given."""

import pytest
from tests.lab import shared_changes as changes
from tests.lab.commands import passwords, run
from tests.lab.faults import psql
from tests.lab.harness import DB, PROXIES
from tests.lab.load import no_client_errors, writing
from tests.lab.sites import assert_replicates, describe_second_site, open_sites


@pytest.fixture
def sites(bare):
    """One node each, on Raft. The standby also has a replica-only host."""
    bare.list_hosts(DB[:1], PROXIES[:1])
    bare.edit(consensus="raft", roles=[changes.CERTIFICATE_ROLE])
    bare.set("haproxy", check_interval=1000, check_fast_interval=500)
    bare.apply()
    describe_second_site(bare, DB[1:], PROXIES[1])
    source, standby = open_sites(bare.directory)
    voter, replica = standby.settings["db"]
    standby.edit(db=[voter, replica | {"replica_only": True}])
    run(standby, "apply-all", "--all-sites", "--yes")
    return source, standby


def change_under_load(sites, directory):
    source, standby = sites
    with no_client_errors(source, PROXIES):
        changes.add_application(standby, sites, "shop")
        changes.set_parameter(standby, sites, "log_lock_waits", "off")
        with changes.growing_pools(source, PROXIES):
            changes.rotate_passwords(standby, sites, "all")
        changes.revoke_certificate(source, sites, directory)
        run(standby, "credentials", "renew-tls")
    psql(source, source.leader(), "select pg_terminate_backend(pid, 5000) from pg_stat_replication")
    assert_replicates(source, standby)


def raise_a_limit_and_add_a_role(sites):
    """The limit and the role's rule need the standby first, the role itself the source."""
    source, standby = sites
    for site in sites:
        site.edit(
            roles=[*site.settings["roles"], {"name": "reporting", "access": {"databases": ["keybuzz"]}}]
        )
    source.set("postgresql", max_connections=700)
    assert set(standby.json("plan", "--all-sites", code=3)["sites"]) == {source.name, standby.name}
    with writing(source, PROXIES):
        run(source, "apply-all", "--all-sites", "--yes")
    changes.assert_setting(sites, "max_connections", "700")
    for host in standby.db:
        assert "insufficient parameter" not in standby.sh(host, "docker logs patroni 2>&1")
    standby.set("postgresql", max_connections=700)


def interrupt_a_rotation(sites):
    """The first is resumed with the other inventory, and the second aborted."""
    source, standby = sites
    old = passwords(source)
    source.interrupt(
        "password-rotation.pgbouncer-role", "credentials", "rotate", "replication", "pgbouncer", "app"
    )
    run(standby, "credentials", "resume-rotation")
    changes.assert_passwords_in_effect(sites, old)

    old = passwords(source)
    source.interrupt("password-rotation.verify", "credentials", "rotate", "replication", "superuser", "app")
    (source.ca.parent.parent / "postgres.env.new").unlink()
    assert f"site {standby.name} has" in source.apply().err
    run(source, "apply-all", "--all-sites", "--yes")
    changes.assert_writes_everywhere(sites, user="kb_app", password=old["POSTGRES_APP_PASS"])
    assert_replicates(source, standby)


def test_changes_reach_both_sites_or_are_reported_as_pending(sites, tmp_path):
    source, standby = sites
    change_under_load(sites, tmp_path / "first")
    raise_a_limit_and_add_a_role(sites)
    interrupt_a_rotation(sites)
    with no_client_errors(source):
        changes.change_without_the_standby(source, standby, tmp_path / "second")
    assert "site-change-pending" not in source.findings()
