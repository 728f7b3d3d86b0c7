"""With two sites: removed roles, logical slots, and destroying the right site."""

import pytest
from tests.lab.access import admitting_ports
from tests.lab.backups import PROXY, REPOSITORY_HOST, until
from tests.lab.faults import psql
from tests.lab.harness import DB
from tests.lab.sites import describe_second_site, install_first_site, open_sites

CONNECT = [{"on": "keybuzz", "access": "connect"}]
NEAR = {"name": "near", "grants": CONNECT, "access": {"networks": ["198.51.100.0/24"]}}
SLOTS = [{"name": "keybuzz", "slots": [{"name": "orders", "plugin": "test_decoding"}]}]
DESTROY = ("destroy", "--with-data", "--keep-images", "--confirm")


@pytest.fixture
def sites(bare):
    bare.edit(roles=[NEAR])
    install_first_site(bare, DB[:1], REPOSITORY_HOST)
    describe_second_site(bare, DB[1:2], PROXY)
    first, second = open_sites(bare.directory)
    for site in (first, second):
        site.apply()
    return first, second


def edit_both(sites, **sections):
    for site in sites:
        site.edit(**sections)


def logical_slots(site):
    query = "select slot_name from pg_replication_slots where slot_type = 'logical'"
    return psql(site, site.leader(), query).split()


def slot_findings(site):
    return {name for name in site.findings() if name.startswith("slot-")}


def assert_standby_has_no_slot(standby):
    until(lambda: not logical_slots(standby), 30, "Patroni to drop the slot")
    assert standby.json("slots", "list")["slots"] == []
    assert "slot orders" not in str(standby.json("plan")["notes"])
    until(lambda: standby.status()["status"] == "healthy", 30, "a healthy standby")
    assert slot_findings(standby) == set()


def assert_lost_until_reset(source):
    source.apply()
    assert logical_slots(source) == []
    assert source.findings()["slot-lost"]["remedy"].endswith("slots reset orders")
    source.json("slots", "reset", "orders")
    source.create_table(7)
    changes = source.sql("select array_agg(data) from pg_logical_slot_peek_changes('orders', null, null)")
    assert "n[integer]:7" in str(changes)
    assert slot_findings(source) == set()


def replace_a_role_one_site_at_a_time(source, standby):
    """The standby gets the new role by replication, and its rule only from its own apply-all."""
    edit_both((source, standby), roles=[NEAR | {"name": "added"}])
    assert f"site {standby.name} would admit added" in source.fails("apply-all")
    source.json("step", "00")
    standby.json("step", "02")
    for applied in (source, standby):
        applied.apply()
        for site in (source, standby):
            assert [admitting_ports(site, site.proxy, name) for name in ("near", "added")] == [set(), set()]
    source.sql("alter role near login")
    assert admitting_ports(standby, standby.proxy, "near") == set()


def test_access_slots_and_destroy(sites):
    first, second = sites
    replace_a_role_one_site_at_a_time(first, second)

    edit_both(sites, databases=SLOTS, roles=[NEAR | {"name": "third"}])
    first.json("apply-all", "--all-sites")
    assert admitting_ports(second, second.proxy, "third") == set()
    assert logical_slots(first) == ["orders"]
    assert_standby_has_no_slot(second)

    print(refusal := first.fails("site", "switchover", "--to", second.name))
    assert "would lose the slots orders" in refusal
    assert logical_slots(first) == ["orders"]
    for old, new in (sites, sites[::-1]):
        assert old.json("site", "switchover", "--to", new.name, "--lose-slots")["lost_slots"] == ["orders"]
        assert_standby_has_no_slot(old)
        assert_lost_until_reset(new)

    for name in ("keybuzz", f"keybuzz/{first.name}/standby"):
        print(refusal := first.fails(*DESTROY, name))
        assert f"site {first.name}, role source" in refusal
        assert "must name this site and its current role" in refusal
    with first.powered_off(DB[0]):
        until(lambda: not second.rest(DB[1], "/site")["peer_writable"], 30, "the standby to miss the source")
        assert "may have the last copy" in second.fails(*DESTROY, "keybuzz")
        assert "role unknown" in first.fails(*DESTROY, "keybuzz", "--force")
        second.json("site", "promote", "--force")
        assert_lost_until_reset(second)
    until(lambda: first.roles() == {DB[0]: "demoted"}, 120, "the old source to stop")
    until(lambda: first.rest(DB[0], "/site")["fenced"], 30, "the old source to fence itself")
    assert first.json(*DESTROY, "keybuzz")["site"] == {"name": first.name, "role": "fenced"}
    assert second.query("select 1") == 1
