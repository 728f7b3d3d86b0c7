"""A Django project with pgvector, which has only the application's role and the settings that `kbpg uri` prints."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tests.lab.commands import ask, run

pytestmark = pytest.mark.layout("monitored")

PACKAGES = ("django==6.1.4", "pgvector==0.5.1")
INSUFFICIENT_PRIVILEGE = "42501"
ROUNDS = 40


@pytest.fixture
def project(tmp_path):
    directory = shutil.copytree(Path(__file__).parents[1] / "django_project", tmp_path / "project")
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--target", directory]
    subprocess.run([*pip, *PACKAGES], check=True)
    return directory


def manage(project, *words):
    argv = [sys.executable, "-m", "django", *words, "--settings=settings"]
    ran = subprocess.run(argv, cwd=project, env={}, capture_output=True, text=True, timeout=120)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout + ran.stderr


def test_django_migrates_and_runs_its_tests_through_pgbouncer(project, cluster):
    started = cluster.started()
    cluster.edit(
        roles=[{"name": "kb_app", "create_databases": True}],
        databases=[{"name": "keybuzz", "extensions": ["pgrowlocks"]}],
    )
    run(cluster, "apply-all")
    assert cluster.started() == started
    with (project / "settings.py").open("a") as settings:
        settings.write(run(cluster, "uri", "--format", "django", "--show-password").out)

    check_migration_after_a_reset(cluster, project)
    cluster.json("switchover")
    for options in ([], ["--parallel=2"]):
        assert "Ran 3 tests" in manage(project, "test", "library", "--noinput", *options)
        left = "select count(*) from pg_database where datname ~ '^test_'"
        assert cluster.one(cluster.proxies[0], 6432, left) == 0
    check_extension_that_needs_a_template(cluster)
    check_top_statements(cluster, project)


def check_migration_after_a_reset(lab, project):
    assert "library.0001_initial... OK" in manage(project, "migrate")
    with lab.connect(lab.proxies[0], 6432) as connection:
        connection.execute("drop schema public cascade; create schema public")
        assert ask(connection, "create extension pgrowlocks") == INSUFFICIENT_PRIVILEGE
    assert "library.0001_initial... OK" in manage(project, "migrate")
    run(lab, "apply-all")
    assert (
        lab.one(lab.proxies[0], 6432, "select count(*) from pg_extension where extname = 'pgrowlocks'") == 1
    )


def check_extension_that_needs_a_template(lab):
    run(lab, "psql", "-c", "CREATE EXTENSION pgrowlocks", "--", "--dbname=template1")
    for template, error in (("template0", INSUFFICIENT_PRIVILEGE), ("template1", None)):
        with lab.connect(lab.proxies[0], 6432) as connection:
            connection.execute(f"create database from_{template} template {template}")
        with lab.connect(lab.proxies[0], 6432, dbname=f"from_{template}") as connection:
            connection.execute("create extension vector")
            assert ask(connection, "create extension if not exists pgrowlocks") == error


def check_top_statements(lab, project):
    manage(project, "shell", "--command", f"from library import traffic; traffic.run({ROUNDS})")
    print(run(lab, "queries").out)
    top = lab.json("queries", "--by", "calls")["statements"]
    for part in ('INSERT INTO "library_document"', '"library_document"."id" IN', "<->"):
        found = [each for each in top if part in each["text"] and each["database"] == "keybuzz"]
        assert [each["calls"] for each in found] == [ROUNDS], top
