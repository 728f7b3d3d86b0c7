"""Upgrade, undo and import other projects' databases, and compare them with pg_dump.

KBPG_APPLICATIONS names a virtual environment with wagtail, matrix-synapse and psycopg2. KBPG_REGRESSION_SUITE names
PostgreSQL 17.10's src/test/regress, with pg_regress and its three libraries built.
"""

import json
import os
import re
import subprocess
from collections import Counter
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import pytest
from tests.lab.applications import Synapse, Wagtail
from tests.lab.backups import PROXY, BackupCluster, until
from tests.lab.harness import DB, ENVIRONMENT
from tests.lab.migration import SOURCE_PASSWORD, PlainServer
from tests.migration.fixes import NOT_EXACT, remove_obstacles
from tests.migration.servers import programs

from kbpg.drills.lab.docker import docker, inspect
from kbpg.drills.lab.images import ensure_base_images
from kbpg.drills.lab.standin import local_name
from kbpg.drills.lab.standin_postgresql import PG16_14, build_pgvector_image, pgvector_tag

pytestmark = pytest.mark.postgresql_16

UPGRADE = ("upgrade", "--to", "18")
SUITE_IMAGE = "kbpg-regression:pg17"
ADDED_BY_KBPG = re.compile(
    r"$|--|\\(un)?restrict|.*kbpg_|.* REPLICA IDENTITY FULL;$"
    r"|ALTER DEFAULT PRIVILEGES FOR ROLE kb_admin .* TO kb_app;"
)


def required(variable):
    return os.environ.get(variable) or pytest.skip(f"needs {variable}")


@pytest.fixture
def lab(bare, monkeypatch):
    monkeypatch.setitem(ENVIRONMENT, "KBPG_SOURCE_PASSWORD", SOURCE_PASSWORD)
    bare.edit(failover="tolerant")
    bare.set("postgresql", parameters={"wal_level": "logical"})
    return BackupCluster(bare)


def respelled(line):
    # 17 quotes this name, and 18 names NOT NULL constraints
    line = re.sub(r" CONSTRAINT \w+_not_null\d*(?= NOT NULL)", "", line.replace('"json"', "json"))
    # After any dump and restore, `varchar IN (…)` has a cast of each element instead of the array
    return re.sub(r"[()]|::text(\[])?", "", line) if "::text = ANY (" in line else line


def lines(argv, **more):
    output = subprocess.check_output(
        [*argv, "--exclude-schema=kbpg_*"], text=True, errors="surrogateescape", **more
    )
    return Counter(respelled(each) for each in output.split("\n") if not ADDED_BY_KBPG.match(each))


def dump(login, *options):
    argv = [
        programs(18) / "pg_dump",
        "-h",
        login["host"],
        "-U",
        login["user"],
        "-d",
        login["dbname"],
        *options,
    ]
    return lines(argv, env={"PGPASSWORD": login["password"], "PGTZ": "UTC"})


def login_here(lab, database, role="SUPER"):
    user, password = (lab.credentials[f"POSTGRES_{role}{part}"] for part in ("USER", "PASS"))
    return {"host": lab.addresses[PROXY], "user": user, "password": password, "dbname": database}


def login_there(source, database):
    return {"host": source.address, "user": "shop", "password": SOURCE_PASSWORD, "dbname": database}


def assert_same(what, before, after):
    print(
        f"{what}: {before.total()} lines; missing {list(before - after)[:30]}, added {list(after - before)[:30]}"
    )
    assert before
    assert not (before - after) + (after - before)


def obstacles(lab, command, *arguments):
    found = json.loads(lab.kbpg("--json", command, "check", *arguments).out)["obstacles"]
    return {each["id"]: each["objects"] for each in found if each["blocking"] or each["id"] in NOT_EXACT}


def build_suite_images():
    """The usual stand-in for 17 is a later release than the one for 18, and has other libraries."""
    ensure_base_images(print, 18, PG16_14.pgvector)
    docker("tag", local_name(pgvector_tag(18, PG16_14.pgvector)), SUITE_IMAGE.replace("17", "18"))
    if not inspect("image", SUITE_IMAGE):
        with patch("kbpg.drills.lab.standin_postgresql.DEBIAN_MAJOR", 0):
            build_pgvector_image(SUITE_IMAGE, replace(PG16_14, minor="17.10"))


def run_regression_suite(inside, user, directory):
    """`inside` is the command that enters the server's container."""
    archive = subprocess.check_output(["tar", "-C", required("KBPG_REGRESSION_SUITE"), "-c", "."])
    script = f"""mkdir {directory} && cd {directory} && tar -x &&
export PGOPTIONS='-c random_page_cost=4 -c work_mem=4MB -c effective_cache_size=4GB -c compute_query_id=regress' &&
LD_LIBRARY_PATH=/usr/lib/postgresql/17/lib ./pg_regress --bindir= --user={user} --dlpath=. \
  --schedule=parallel_schedule --max-connections=2 | grep -E '^not ok|^#.* tests (passed|failed)'"""
    subprocess.run([*inside, "sh", "-c", script], input=archive, check=True)


def test_the_database_of_the_regression_suite(lab, monkeypatch):
    required("KBPG_REGRESSION_SUITE")
    build_suite_images()
    lab.set("versions", postgresql=17, pgvector=PG16_14.pgvector)
    lab.set_images(pgvector=SUITE_IMAGE)
    lab.edit(databases=[{"name": "copy", "owner": "kb_app"}])
    lab.apply()
    inside = ["docker", "exec", "-i", f"kbpg-{lab.leader()}", "docker", "exec", "-i", "patroni"]
    run_regression_suite(inside, "kb_admin", "/var/lib/postgresql/data/suite")
    remove_obstacles(partial(obstacles, lab, *UPGRADE), partial(lab.sql, database="regression"))
    before = dump(login_here(lab, "regression"))
    for name, words in {"upgrade": UPGRADE, "undo": ("upgrade", "undo")}.items():
        print(name, lab.json(*words))
        assert_same(name, before, dump(login_here(lab, "regression")))

    monkeypatch.setattr(PlainServer, "IMAGE", SUITE_IMAGE)
    with PlainServer(lab) as source:
        run_regression_suite(["docker", "exec", "-i", source.NAME], "postgres", "/tmp/suite")
        source.admin("alter role shop superuser")
        words = (f"postgresql://shop@{source.address}/regression", "--database", "copy", "--keep-roles")
        remove_obstacles(
            partial(obstacles, lab, "import", *words), partial(source.admin, database="regression")
        )
        before = dump(login_there(source, "regression"), "--no-publications")  # named by import check
        print("import", lab.json("import", "start", *words), lab.json("import", "cutover"))
    assert_same("import", before, dump(login_here(lab, "copy")))


def import_under_writes(lab, source, name, application):
    source.admin(f"create database {name} owner shop")
    words = (f"postgresql://shop@{source.address}/{name}", "--database", name)
    with application.writing(**login_there(source, name)):
        if isinstance(application, Synapse):
            until(
                lambda: not source.admin("select 1 from background_updates limit 1", name),
                120,
                "its migrations",
            )
        remove_obstacles(partial(obstacles, lab, "import", *words), partial(source.admin, database=name))
        print(name, lab.json("import", "start", *words))
        application.await_writes()
        print(lab.kbpg("--yes", "import", "cutover").output)
    assert_same(
        f"import of {name}",
        *(dump(each, "--no-owner") for each in (login_there(source, name), login_here(lab, name))),
    )


def test_two_applications_under_their_own_writes(lab, tmp_path):
    python = f"{required('KBPG_APPLICATIONS')}/bin/python"
    applications = {"wagtail": Wagtail(python, tmp_path), "synapse": Synapse(python, tmp_path)}
    lab.edit(databases=[{"name": name, "owner": "kb_app"} for name in applications])
    lab.apply()
    with PlainServer(lab) as source:
        for name, application in applications.items():
            import_under_writes(lab, source, name, application)
    schemas = {name: dump(login_here(lab, name), "--schema-only") for name in applications}
    for words in (UPGRADE, ("upgrade", "undo")):
        with ExitStack() as stack:
            for name, application in applications.items():
                stack.enter_context(application.writing(**login_here(lab, name, "APP_")))
            print(lab.json(*words))
            for application in applications.values():
                application.await_writes()
        for name, application in applications.items():
            assert_same(f"schema of {name}", schemas[name], dump(login_here(lab, name), "--schema-only"))
            with lab.connect(PROXY, 5432, dbname=name) as connection:
                assert application.acknowledged <= {row[0] for row in connection.execute(application.QUERY)}
            print(name, len(application.acknowledged), "acknowledged writes")
            if words == UPGRADE:
                (old,) = (host for host in DB if lab.rest(host)["server_version"] < 170000)
                rows = ("--data-only",)  # sequences are copied only at a cutover
                inside = [
                    "docker",
                    "exec",
                    f"kbpg-{old}",
                    "docker",
                    "exec",
                    "patroni",
                    "pg_dump",
                    "-U",
                    "kb_admin",
                ]
                found = lines([*inside, "-d", name, *rows]), dump(login_here(lab, name), *rows)
                assert_same(
                    f"rows of {name}",
                    *(
                        Counter(
                            {
                                k: n
                                for k, n in each.items()
                                if not k.startswith(("SET ", "SELECT pg_catalog."))
                            }
                        )
                        for each in found
                    ),
                )
