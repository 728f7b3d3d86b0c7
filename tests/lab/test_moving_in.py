"""Migrating an application: dump restore, per-tenant schemas, a migration role, and upgrading an older cluster."""

from __future__ import annotations

import os
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
from tests.lab.conftest import Lab, without_protect

pytestmark = pytest.mark.lab

DUMP = """
SELECT pg_catalog.set_config('search_path', '', false);
CREATE EXTENSION IF NOT EXISTS "uuid-ossp" WITH SCHEMA public;
COMMENT ON EXTENSION "uuid-ossp" IS 'generate universally unique identifiers (UUIDs)';
CREATE EXTENSION IF NOT EXISTS vector WITH SCHEMA public;
CREATE SCHEMA lab_tenant;
CREATE TABLE public.lab_moved (id uuid DEFAULT public.uuid_generate_v4() PRIMARY KEY, v public.vector(3));
CREATE TABLE lab_tenant.lab_moved (id int);
INSERT INTO public.lab_moved (v) VALUES ('[1,2,3]');
"""
ROLES: list[dict[str, Any]] = [
    {"name": "kb_app", "create_databases": True, "settings": {"hnsw.ef_search": 77}},
    {"name": "lab_migrator", "member_of": ["kb_app"]},
    {"name": "lab_reader", "grants": [{"on": "keybuzz.public", "access": "read"}]},
]
CLEANING = """
drop table if exists public.lab_moved, public.lab_migrated;
drop schema if exists lab_tenant cascade;
drop extension if exists "uuid-ossp";
"""


@pytest.fixture
def moved_in(cluster: Lab) -> Iterator[Path]:
    """The lab with an inventory that customizes the application's role and adds two others."""
    kept = (cluster.directory / "credentials" / "postgres.env").read_text()
    path = cluster.edited(cluster.directory / "moving.yaml", lambda s: s.update(roles=ROLES))
    try:
        cluster.apply(path)
        yield path
    finally:
        path.unlink()
        with cluster.connect("haproxy-01", 5432, admin=True) as admin:
            admin.execute(CLEANING)
            admin.execute(
                "drop owned by lab_migrator; drop owned by lab_reader; drop role lab_migrator, lab_reader"
            )
            admin.execute("alter role kb_app nocreatedb; alter role kb_app reset hnsw.ef_search")
        (cluster.directory / "credentials" / "postgres.env").write_text(kept)
        cluster.apply()


def connect(lab: Lab, path: Path, role: str, *options: str) -> psycopg.Connection[Any]:
    uri = lab.kbpg("uri", "--role", role, "--show-password", *options, inventory=path).out.strip()
    return psycopg.connect(uri, autocommit=True, prepare_threshold=None)


def test_a_dump_is_restored_as_the_application_and_another_role_migrates_it(
    cluster: Lab, moved_in: Path
) -> None:
    with cluster.connect("haproxy-01", 5432) as application:
        application.execute(DUMP.encode())
    with connect(cluster, moved_in, "lab_migrator", "--direct") as migrator:
        migrator.execute("create table public.lab_migrated (n int generated always as identity)")
        migrator.execute("create table lab_tenant.lab_migrated (n int)")
    with cluster.connect("haproxy-01", 6432) as application:
        application.execute("insert into lab_migrated default values")
        application.execute("insert into lab_tenant.lab_migrated values (1)")
    with connect(cluster, moved_in, "lab_reader") as reader:
        assert reader.execute("select count(*) from public.lab_migrated").fetchone() == (1,)
    assert cluster.kbpg("plan", inventory=moved_in).code == 0
    assert cluster.kbpg("validate", inventory=moved_in).code == 0


def test_database_is_created_used_and_dropped_through_pgbouncer(cluster: Lab, moved_in: Path) -> None:
    with cluster.connect("haproxy-01", 6432) as application:
        application.execute("create database lab_test")
        with cluster.connect("haproxy-01", 6432, dbname="lab_test") as used:
            used.execute("create table t (n int)")
        application.execute("drop database lab_test with (force)")


@pytest.mark.faults
def test_role_settings_apply_to_pooled_connections(cluster: Lab, moved_in: Path) -> None:
    assert cluster.kbpg("reconnect", inventory=moved_in).code == 0
    for port in (5432, 6432):
        assert cluster.one("haproxy-01", port, "show hnsw.ef_search") == "77"


# --- a cluster from before the application owned its database ---


OLDER = "76ffc42"
"""The commit that installs the older cluster."""


@pytest.fixture
def older(bare: Lab, tmp_path: Path) -> Iterator[Lab]:
    """A cluster installed by that commit. It is reinstalled afterwards."""
    packed = tmp_path / "older.tar"
    made = subprocess.run(
        ["git", "archive", "--output", str(packed), OLDER], cwd=Path(__file__).parents[2], check=False
    )
    if made.returncode:
        pytest.skip(f"the source has no commit {OLDER}")
    with tarfile.open(packed) as archive:
        archive.extractall(tmp_path / "older", filter="data")
    path = bare.edited(bare.directory / "older.yaml", lambda settings: settings.update(failover="fast"))
    Lab(bare.directory, path).edited(path, without_protect)
    environment = {**os.environ, "PYTHONPATH": str(tmp_path / "older" / "src")}
    try:
        ran = subprocess.run(
            [sys.executable, "-m", "kbpg", "-i", str(path), "apply-all"],
            env=environment, capture_output=True, text=True, check=False, timeout=900,
        )  # fmt: skip
        assert ran.returncode == 0, ran.stdout + ran.stderr
        yield bare
    finally:
        path.unlink()
        bare.wipe()
        bare.apply(timeout=500)


@pytest.mark.faults
def test_upgrade_of_an_older_cluster_makes_the_application_own_its_database(older: Lab) -> None:
    with older.connect("haproxy-01", 5432) as application:
        application.execute("create table orders as select 7 as n")
    with older.connect("haproxy-01", 5432, admin=True) as admin:
        admin.execute("create role lab_old login; grant connect on database keybuzz to lab_old")
        admin.execute("grant usage on schema kb_app to lab_old; grant select on kb_app.orders to lab_old")
    plan = older.kbpg("plan")
    assert plan.code == 3, plan.output
    assert "owner: kb_admin → kb_app" in plan.out
    older.apply(timeout=900)
    assert older.kbpg("plan").code == 0
    with older.connect("haproxy-01", 5432) as application:
        assert application.execute("select n from orders").fetchone() == (7,)
        application.execute("create table more (n int); create schema tenant; create extension citext")
        assert application.execute("select 'more'::regclass = 'kb_app.more'::regclass").fetchone() == (True,)
    with older.connect("haproxy-01", 5432, admin=True) as admin:
        admin.execute("set role lab_old")
        assert admin.execute("select n from kb_app.orders").fetchone() == (7,)
