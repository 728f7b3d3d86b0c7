"""What follows from listing extensions, publications and slots, and from the major version."""

import pytest
from tests.fakes.small_cluster import context

from kbpg.common.errors import InventoryError
from kbpg.common.units import GB
from kbpg.inventory.extensions import extension_packages
from kbpg.services.postgres import compute_parameters
from kbpg.steps.images import patroni_image


def listing(extensions, more=""):
    return context(f"databases: [{{name: shop, extensions: [{extensions}]}}]\n{more}")


def parameters(found, **more):
    return compute_parameters(GB, 1, found.inventory, **more)


def test_an_extension_brings_its_package_library_and_settings():
    found = listing("pgaudit, postgis, pg_cron", "versions: {postgresql: 18}\n")
    assert list(extension_packages(found.inventory)) == [
        "postgresql-18-cron",
        "postgresql-18-pgaudit",
        "postgresql-18-postgis-3",
    ]
    assert parameters(found)["shared_preload_libraries"] == "pg_stat_statements,pg_cron,pgaudit"
    assert parameters(found)["cron.database_name"] == "shop"
    assert patroni_image(found).name == "patroni-pg18-raft:latest"


LOADER = "timescaledb-2-loader-postgresql-16"
VERSION = "2.26.4~debian13-1613"


@pytest.mark.parametrize(
    ("package", "build_packages", "loaders"),
    [
        (f"timescaledb-2-postgresql-MAJOR={VERSION}", "", [f"{LOADER}={VERSION}"]),
        (f"timescaledb-2-oss-postgresql-MAJOR={VERSION}", "", [f"{LOADER}={VERSION}"]),
        ("timescaledb-2-2.26.4-postgresql-MAJOR", "", [f"{LOADER}=2.26.4~*"]),
        ("timescaledb-2-postgresql-MAJOR", f"timescaledb-2-postgresql-16={VERSION}", [f"{LOADER}={VERSION}"]),
        ("timescaledb-2-postgresql-MAJOR", "", []),
        ("timescaledb-2-postgresql-MAJOR", "timescaledb-2-2.26.4-postgresql-16", []),
        (f"timescaledb-2-postgresql-MAJOR={VERSION}", f"{LOADER}={VERSION}", []),
    ],
)
def test_pinning_timescaledb_pins_its_loader(package, build_packages, loaders):
    found = listing(
        "timescaledb",
        f"postgresql: {{extension_packages: [{{name: timescaledb, package: '{package}'}}]}}\n"
        f"build: {{packages: [{build_packages}]}}\n",
    )
    assert [each for each in extension_packages(found.inventory) if LOADER in each] == loaders


PINNED = "build: {packages: [postgresql-16-pgaudit=16.1-1]}\n"


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (("", ""), ("pg_trgm, vector", "")),
        (("postgis, pg_cron", ""), ("pg_cron, postgis_raster, postgis", "")),
        (("", PINNED), ("pgaudit", PINNED)),
    ],
)
def test_the_image_changes_only_with_its_packages(one, other):
    assert patroni_image(listing(*one)).inputs == patroni_image(listing(*other)).inputs


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("auto_explain", "auto_explain,pgaudit"),
        ("", "pgaudit"),
        ("$libdir/pgaudit.so, auto_explain", "$libdir/pgaudit.so, auto_explain"),
    ],
)
def test_libraries_are_appended_to_those_of_the_inventory(given, expected):
    found = listing("pgaudit", f"postgresql: {{parameters: {{shared_preload_libraries: '{given}'}}}}\n")
    assert parameters(found)["shared_preload_libraries"] == expected


def test_a_slot_keeps_its_settings_after_it_has_left_the_inventory():
    listed = parameters(context("databases: [{name: keybuzz, slots: [{name: a}, {name: b}]}]\n"))
    assert (listed["wal_level"], listed["max_replication_slots"]) == ("logical", 20)
    assert parameters(context(), slots=["a"]) == listed


def test_only_slots_turn_on_standby_feedback():
    assert parameters(context(), slots=["a"])["hot_standby_feedback"] == "on"
    assert "hot_standby_feedback" not in parameters(context())


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ("versions: {postgresql: 18, patroni: 4.1.3}", "expected 4.1.4 or newer for PostgreSQL 18"),
        ("roles: [{name: a, member_of: [pg_maintain]}]", "requires PostgreSQL 17"),
        ("roles: [{name: a, login: false, replication: true}]", "requires login"),
        (
            "databases: [{name: a, extensions: [pg_cron]}, {name: b, extensions: [pg_cron]}]",
            "only one database",
        ),
        ("postgresql: {extension_packages: [{name: a, package: 'a; rm -r /'}]}", "name of a Debian package"),
        ("databases: [{name: a, slots: [{name: s}]}, {name: b, slots: [{name: s}]}]", "already a slot of"),
        ("databases: [{name: a, slots: [{name: db_1}]}]", "the slot of db host db-1"),
        (
            "databases: [{name: a, slots: [{name: s}]}]\npostgresql: {parameters: {wal_level: replica}}",
            "need logical",
        ),
        ("databases: [{name: a, publications: [{name: p}]}]", "expected either all_tables"),
        ("databases: [{name: a, publications: [{name: p, tables: [orders]}]}]", "expected SCHEMA.TABLE"),
    ],
)
def test_refusals(settings, message):
    with pytest.raises(InventoryError) as caught:
        context(f"{settings}\n")
    assert message in " ".join([caught.value.message, *caught.value.detail])
