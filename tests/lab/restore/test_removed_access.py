"""Removing something from the inventory admits nobody by accident, not even after a restore."""

from tests.lab.access import admitting_ports
from tests.lab.backups import PROXY, REPOSITORY_HOST
from tests.lab.harness import DB
from tests.lab.sites import SiteLab, install_first_site

ALL_PORTS, ELSEWHERE, PASSWORD = {5432, 5433, 6432}, {"networks": ["198.51.100.0/24"]}, "set-with-sql"
STAFF = {"name": "staff", "login": False}


def role(name, **more):
    return {"name": name, "grants": [{"on": "keybuzz", "access": "connect"}], **more}


def ports(cluster, name):
    return admitting_ports(cluster, PROXY, name, PASSWORD if name == "by_hand" else None)


def can_log_in(cluster, name):
    return cluster.sql(f"select rolcanlogin from pg_roles where rolname = '{name}'")  # noqa: S608


def admitted_roles(document):
    return {name for each in document["admits"] for name in each["roles"]}


def remove_a_role_with_its_rule(cluster):
    assert ports(cluster, "near") == set()
    cluster.edit(roles=[role("bob"), STAFF])
    assert cluster.json("plan", code=3)["admits"] == []
    cluster.apply()
    assert_only_the_removed_role_is_rejected(cluster)


def assert_only_the_removed_role_is_rejected(cluster):
    assert ports(cluster, "near") == set()
    assert ports(cluster, "by_hand") == ALL_PORTS
    assert not can_log_in(cluster, "near")
    assert "role near had an access rule" in str(cluster.json("plan")["notes"])


def reject_a_role_that_has_a_server_connection(cluster):
    cluster.edit(access={"pg_hba": ["host all by_hand,+staff all reject"]})
    assert ports(cluster, "by_hand") == ALL_PORTS
    cluster.json("step", "02")
    assert ports(cluster, "by_hand") == {6432}, "pg_hba.conf alone does not reach a pooled connection"
    cluster.apply()
    assert (ports(cluster, "by_hand"), ports(cluster, "bob")) == (set(), ALL_PORTS)
    cluster.edit(roles=[*(role(name, member_of=["staff"]) for name in ("bob", "eve")), STAFF])
    assert cluster.json("apply-all")["admits"] == []
    assert ports(cluster, "bob") == ports(cluster, "eve") == set()

    cluster.unset("access")
    assert admitted_roles(cluster.json("plan", code=3)) == {"bob", "by_hand", "eve"}
    assert "newly admitted: role bob, by_hand, eve to any database from any network" in cluster.apply().err
    assert ports(cluster, "bob") == ALL_PORTS


def open_the_firewall_only_after_the_rule(cluster):
    controller = f"{cluster.addresses[PROXY].rpartition('.')[0]}.1"
    cluster.set("prepare", firewall="managed", allowed_clients=[controller])
    assert cluster.json("apply-all")["admits"] == []
    cluster.edit(roles=[role("bob", access={"networks": [controller]}), STAFF])
    cluster.set("prepare", allowed_clients=None)
    print(refusal := cluster.fails("apply-all"))
    assert "would meanwhile admit role bob" in refusal
    cluster.set("prepare", allowed_clients=[controller])
    cluster.apply()
    assert ports(cluster, "bob") == {6432}
    cluster.set("prepare", allowed_clients=None)
    (opened,) = [each for each in cluster.json("apply-all")["admits"] if each["ports"] == sorted(ALL_PORTS)]
    assert (opened["roles"], opened["networks"]) == (["all"], ["all"])
    assert {"bob", "near"} - set(opened["except_roles"]) == {"near"}, "near cannot log in at all"


def create_a_role_only_with_its_rule(cluster):
    cluster.edit(roles=[*cluster.settings["roles"], role("far", access=ELSEWHERE)])
    assert "and so admit role far" in cluster.fails("app", "shop")
    assert cluster.sql("select count(*) from pg_roles where rolname = 'far'") == 0
    cluster.apply()
    cluster.json("app", "shop")
    assert ports(cluster, "far") == set()


def test_nobody_is_admitted_by_accident(bare):
    cluster = SiteLab(bare)
    cluster.edit(roles=[role("near", access=ELSEWHERE), role("bob"), STAFF])
    install_first_site(cluster, DB[:1])
    cluster.sql(
        f"create role by_hand login password '{PASSWORD}'; grant connect on database keybuzz to by_hand"
    )
    cluster.back_up()
    cluster.sh(REPOSITORY_HOST, "cp -a /srv/repository /srv/repository.old")
    before_removal = cluster.now()
    remove_a_role_with_its_rule(cluster)

    cluster.sql("alter role near login")
    assert ports(cluster, "near") == set(), "the hosts reject it whatever the data says"
    cluster.json("restore", "--to", before_removal)
    assert ports(cluster, "near") == set()
    cluster.json("restore", "discard")
    cluster.apply()
    assert_only_the_removed_role_is_rejected(cluster)

    cluster.json("destroy", "--with-data", "--confirm", "keybuzz", "--keep-images", "--force")
    older = "find repository -exec touch -d '5 minutes ago' {} +"
    cluster.sh(REPOSITORY_HOST, f"cd /srv && rm -r repository && mv repository.old repository && {older}")
    cluster.json("restore", "--from-nothing")
    assert_only_the_removed_role_is_rejected(cluster)

    reject_a_role_that_has_a_server_connection(cluster)
    open_the_firewall_only_after_the_rule(cluster)

    cluster.edit(roles=[role("near"), role("bob", access=ELSEWHERE), STAFF])
    assert "near" in admitted_roles(cluster.json("apply-all"))
    assert ports(cluster, "near") == ALL_PORTS
    create_a_role_only_with_its_rule(cluster)
    cluster.assert_healthy()
