"""Step 05 against a real PostgreSQL: the application owns its database, and dumps restore into it."""

import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.golden.containers import PATRONI_IMAGE, run
from tests.golden.real_cluster import RealCluster, cluster, server

from kbpg.common.errors import HostError
from kbpg.common.wait import Poll
from kbpg.engine.transport.host import Output
from kbpg.steps.resources.databases import VECTOR_DISTANCE_QUERY
from kbpg.steps.resources.locales import LocalesFact

__all__ = ["cluster", "server"]

pytestmark = pytest.mark.docker

DUMP = """
SELECT pg_catalog.set_config('search_path', '', false)
CREATE EXTENSION IF NOT EXISTS "uuid-ossp" WITH SCHEMA public
COMMENT ON EXTENSION "uuid-ossp" IS 'generate universally unique identifiers (UUIDs)'
CREATE EXTENSION IF NOT EXISTS vector WITH SCHEMA public
CREATE SCHEMA tenant_one
CREATE TABLE public.orders (id uuid DEFAULT public.uuid_generate_v4() PRIMARY KEY, v public.vector(3))
CREATE TABLE tenant_one.orders (id int)
INSERT INTO public.orders (v) VALUES ('[1,2,3]')
"""


def test_a_dump_is_restored_as_the_application(cluster: RealCluster) -> None:
    made = cluster.apply()
    assert made["database:keybuzz"] == ("create",)
    cluster.execute(DUMP, "kb_app", "keybuzz")
    cluster.execute("create table plain (n int)", "kb_app", "keybuzz")
    where = "select schemaname from pg_tables where tableowner = 'kb_app' order by 1"
    assert cluster.execute(where, database="keybuzz") == [("public",), ("public",), ("tenant_one",)]
    assert cluster.apply() == {}


def test_create_databases_lets_the_application_create_databases(cluster: RealCluster) -> None:
    cluster.apply()
    assert "permission denied" in cluster.refusal("create database test_keybuzz", "kb_app", "keybuzz")
    cluster.apply("roles: [{name: kb_app, create_databases: true}]\n")
    cluster.execute("create database test_keybuzz\ndrop database test_keybuzz", "kb_app", "keybuzz")


OLDER = """
create role kb_app login
create role reporting login
create role elsewhere login
create database keybuzz encoding 'UTF8' template template0
revoke connect, temporary on database keybuzz from public
grant connect, temporary on database keybuzz to kb_app
grant connect on database keybuzz to reporting
"""
"""The objects that the previous version created, and a manual grant."""


def test_older_cluster_keeps_its_schema_and_grants(cluster: RealCluster) -> None:
    cluster.execute(OLDER)
    cluster.execute("create schema kb_app authorization kb_app\ncreate extension vector", database="keybuzz")
    cluster.execute(
        "create table orders (n int)\ngrant usage on schema kb_app to reporting\ngrant select on orders to reporting",
        "kb_app",
        "keybuzz",
    )
    made = cluster.apply()
    assert made["database:keybuzz"] == ("owner: kb_admin → kb_app",)
    assert not [name for name in made if name.startswith(("schema:", "extension:"))]
    assert cluster.execute("select count(*) from kb_app.orders", "reporting", "keybuzz") == [(0,)]
    landed = "create table more (n int)\nselect 'more'::regclass = 'kb_app.more'::regclass"
    assert cluster.execute(landed, "kb_app", "keybuzz") == [(True,)]
    assert cluster.apply() == {}


def test_previous_owner_can_still_create_tables(cluster: RealCluster) -> None:
    cluster.execute(OLDER + "alter database keybuzz owner to elsewhere")
    cluster.execute("create table theirs (n int)\ngrant select on theirs to kb_app", "elsewhere", "keybuzz")
    assert cluster.apply()["database:keybuzz"] == ("owner: elsewhere → kb_app",)
    cluster.execute(
        "create schema more\ncreate table also_theirs (n int)\ndrop table theirs", "elsewhere", "keybuzz"
    )


def test_owner_can_create_tables_in_a_public_schema_from_before_postgresql_15(cluster: RealCluster) -> None:
    cluster.execute(OLDER)
    cluster.execute(
        "alter schema public owner to kb_admin\nrevoke all on schema public from pg_database_owner\n"
        "grant all on schema public to public",
        database="keybuzz",
    )
    cluster.apply()
    cluster.execute("create table public.mine (n int)", "kb_app", "keybuzz")
    assert "permission denied" in cluster.refusal("create table public.x (n int)", "reporting", "keybuzz")


OVERRIDES = """
create table public.callers (who name)
create function public.pg_get_userbyid(oid) returns name language sql as $$ insert into public.callers values (current_user) returning who $$
alter database keybuzz set search_path = public, pg_catalog
alter database keybuzz set role = kb_app
"""  # noqa: E501


def test_kbpg_ignores_the_owners_functions_and_database_settings(cluster: RealCluster) -> None:
    """Otherwise the owner's functions would run as the superuser, and its settings could change kbpg's role."""
    listed = "databases: [{name: keybuzz, schemas: [billing]}]\n"
    cluster.apply(listed)
    cluster.execute(OVERRIDES, "kb_app", "keybuzz")
    assert cluster.apply(listed) == {}
    assert cluster.execute("select who from public.callers", "kb_app", "keybuzz") == []
    cluster.execute("drop schema billing", "kb_app", "keybuzz")
    assert cluster.apply(listed)["schema:keybuzz.billing"] == ("create",)


MIGRATORS = """
databases: [{name: keybuzz, schemas: [billing]}]
roles:
  - {name: member, member_of: [kb_app]}
  - {name: granted, grants: [{on: keybuzz.public, access: create}]}
  - {name: by_group, member_of: [granted]}
  - {name: reporting, grants: [{on: keybuzz.public, access: read}, {on: keybuzz.billing, access: read}]}
"""


@pytest.mark.parametrize("maker", ["member", "granted", "by_group", "kb_admin", "kb_app"])
def test_new_tables_are_writable_by_the_owner_and_readable_by_readers(
    cluster: RealCluster, maker: str
) -> None:
    cluster.apply(MIGRATORS)
    cluster.execute("create table public.made (n int generated always as identity)", maker, "keybuzz")
    cluster.execute("insert into made default values\ntruncate made", "kb_app", "keybuzz")
    assert cluster.execute("select count(*) from made", "reporting", "keybuzz") == [(0,)]
    assert "permission denied" in cluster.refusal("insert into made default values", "reporting", "keybuzz")
    assert cluster.apply(MIGRATORS) == {}


def test_member_of_the_owner_can_create_a_tenant_schema(cluster: RealCluster) -> None:
    cluster.apply(MIGRATORS)
    cluster.execute("create schema tenant\ncreate table tenant.made (n int)", "member", "keybuzz")
    cluster.execute(
        "insert into tenant.made values (1)\ncreate table tenant.more (n int)", "kb_app", "keybuzz"
    )


def test_owner_gets_access_to_existing_tables_of_a_newly_managed_role(
    cluster: RealCluster,
) -> None:
    cluster.apply()
    cluster.execute("create role granted login\ngrant create on schema public to granted", database="keybuzz")
    cluster.execute("grant connect on database keybuzz to granted")
    cluster.execute("create table public.made (n serial)", "granted", "keybuzz")
    assert "permission denied" in cluster.refusal("select from public.made", "kb_app", "keybuzz")
    cluster.apply(MIGRATORS)
    cluster.execute("insert into public.made default values", "kb_app", "keybuzz")
    cluster.execute("revoke delete on public.made from kb_app", "granted", "keybuzz")
    assert cluster.apply(MIGRATORS) == {}, "what its maker takes back stays taken"
    assert "permission denied" in cluster.refusal("delete from public.made", "kb_app", "keybuzz")


def test_existing_tables_of_the_superuser_stay_private(cluster: RealCluster) -> None:
    cluster.execute(OLDER)
    cluster.execute("create extension vector\ncreate table public.audit (n int)", database="keybuzz")
    cluster.apply()
    assert "permission denied" in cluster.refusal("select from public.audit", "kb_app", "keybuzz")


def test_missing_public_schema_is_not_drift(cluster: RealCluster) -> None:
    text = "databases: [{name: shop, schemas: [sales]}]\n"
    cluster.apply(text)
    cluster.execute("drop schema public", "kb_app", "shop")
    assert cluster.apply(text) == {}


SETTINGS = """
databases: [{name: keybuzz, settings: {search_path: [billing, $user, Public], timezone: Asia/Tokyo}}]
roles:
  - name: kb_app
    settings: {hnsw.ef_search: 100, hnsw.iterative_scan: relaxed_order, work_mem: 64M, jit: no, app.it: "5 % 'a'"}
"""


def test_settings_apply_to_new_sessions(cluster: RealCluster) -> None:
    cluster.apply(SETTINGS)
    shown = {
        "hnsw.ef_search": "100",
        "hnsw.iterative_scan": "relaxed_order",
        "work_mem": "64MB",
        "jit": "off",
    }
    shown |= {"app.it": "5 % 'a'", "search_path": 'billing, "$user", "Public"', "timezone": "Asia/Tokyo"}
    shown |= {"idle_in_transaction_session_timeout": "0"}
    for name, value in shown.items():
        assert cluster.execute(f"show {name}", "kb_app", "keybuzz") == [(value,)]
    assert cluster.execute(" ".join(VECTOR_DISTANCE_QUERY.split()), "kb_app", "keybuzz") == [("1",)], (
        "vectors where no search path leads to them"
    )
    assert cluster.apply(SETTINGS) == {}
    assert cluster.apply("roles: [{name: kb_app, settings: {jit: null}}]\n") == {
        "settings:kb_app": ("jit: no → not set",)
    }


@pytest.mark.parametrize("wrong", ["hnsw.ef_serch: 1", "hnsw.ef_search: 100000", "work_men: 1", "port_: 1"])
def test_unknown_or_invalid_setting_is_refused(cluster: RealCluster, wrong: str) -> None:
    with pytest.raises(HostError, match=r"SQL statement failed: .*parameter"):
        cluster.apply(f"roles: [{{name: kb_app, settings: {{{wrong}}}}}]\n")


def test_databases_have_the_libc_locale_of_the_inventory(cluster: RealCluster) -> None:
    text = "databases: [{name: keybuzz, locale: en_US.UTF-8}, {name: plain}]\n"
    cluster.apply(text)
    in_order = "select string_agg(t, '' order by t) from unnest(array['z', 'ö', 'p']) t"
    orders = {name: cluster.execute(in_order, database=name)[0][0] for name in ("keybuzz", "plain")}
    assert orders == {"keybuzz": "öpz", "plain": "pzö"}
    assert cluster.apply(text) == {}


def test_databases_have_the_icu_locale_of_the_inventory(cluster: RealCluster) -> None:
    """Swedish sorts ö last; German sorts it with o."""
    if not cluster.execute("select 1 from pg_collation where collname = 'und-x-icu'"):
        pytest.skip("needs a PostgreSQL with ICU, which the stand-in image lacks")
    text = "databases: [{name: keybuzz, locale: icu:de}, {name: shop, locale: icu:sv-SE}, {name: plain}]\n"
    cluster.apply(text)
    in_order = "select string_agg(t, '' order by t) from unnest(array['z', 'ö', 'p']) t"
    orders = {name: cluster.execute(in_order, database=name)[0][0] for name in ("keybuzz", "shop", "plain")}
    assert orders == {"keybuzz": "öpz", "shop": "pzö", "plain": "pzö"}
    assert cluster.apply(text) == {}
    assert cluster.apply("databases: [{name: keybuzz, locale: icu:sv}]\n") == {}, "it keeps the one it has"
    with pytest.raises(HostError, match="unknown language"):
        cluster.apply("databases: [{name: other, locale: icu:nonsense}]\n")


def test_locales_are_read_from_the_image() -> None:
    fact = LocalesFact(PATRONI_IMAGE, ("C.UTF-8", "xx_XX.UTF-8", "a'b; c"))
    done = subprocess.run(["sh", "-c", fact.script], capture_output=True, text=True, check=False, timeout=60)
    found, every = fact.parse(Output(done.returncode, done.stdout, done.stderr))
    assert found == {"C.UTF-8": "UTF-8", "xx_XX.UTF-8": "ANSI_X3.4-1968", "a'b; c": "ANSI_X3.4-1968"}
    assert {"C", "C.utf8"} <= set(every)


ZONES = """
import os, pathlib, tzdata
names = (pathlib.Path(tzdata.__file__).parent / "zones").read_text().split()
assert len(names) > 500 and "Europe/Kiev" in names
print(*(name for name in names if not os.path.isfile(f"/usr/share/zoneinfo/{name}")))
"""


def test_every_time_zone_has_its_old_names_too(cluster: RealCluster) -> None:
    """PostgreSQL uses Debian's time zone files or its own. Python's tzdata package lists all valid names."""
    assert run(PATRONI_IMAGE, ("python", "-c", ZONES), {}) == (0, "\n")
    old = ("Asia/Calcutta", "Europe/Kiev", "US/Pacific", "EST5EDT", "Asia/Saigon")
    for name in old:
        assert cluster.execute(f"select now() at time zone '{name}' is null") == [(False,)]


TESTING = "roles: [{name: kb_app, create_databases: true}, {name: other}]\n"
IN_USE = "is being accessed by other users"


def test_an_owner_drops_a_database_that_a_pool_still_holds_by_force(cluster: RealCluster) -> None:
    """PgBouncer keeps idle connections. None may be the superuser's, because an owner cannot terminate those."""
    cluster.apply(TESTING)
    cluster.execute("create database test_one\ncreate database test_two", "kb_app")
    with cluster.connect("kb_app", "test_one"), cluster.connect("kb_admin", "test_two"):
        assert IN_USE in cluster.refusal("drop database test_one", "kb_app", "keybuzz")
        cluster.execute("drop database test_one with (force)", "kb_app", "keybuzz")
        refused = cluster.refusal("drop database test_two with (force)", "kb_app", "keybuzz")
        assert refused == "permission denied to terminate process"


def test_a_database_is_dropped_once_a_connection_to_it_ends_within_seconds(cluster: RealCluster) -> None:
    """PostgreSQL waits 5 s for other sessions to end, so a pool with a shorter lifetime needs no FORCE."""
    cluster.apply(TESTING)
    cluster.execute("create database test_one", "kb_app")
    waiting = (
        "select count(*) from pg_stat_activity where query = 'drop database test_one' and state = 'active'"
    )
    with ThreadPoolExecutor() as pool, cluster.connect("kb_app", "test_one") as held:
        dropped = pool.submit(cluster.refusal, "drop database test_one", "kb_app", "keybuzz")
        for _ in Poll(4, 0.05):
            if cluster.execute(waiting) == [(1,)]:
                break
        held.close()
        assert dropped.result() == ""
