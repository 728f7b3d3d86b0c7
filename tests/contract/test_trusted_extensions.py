"""What a database's owner can do after the image's build step has run on a copy of PostgreSQL's control files."""

import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import psycopg
import pytest
from tests.fakes.small_cluster import context
from tests.migration.servers import Node, give_to_server, programs

from kbpg.inventory.extensions import SAFE_TO_TRUST, trusted_extensions
from kbpg.services.templates import render

pytestmark = pytest.mark.external

UNSAFE = ("dblink", "file_fdw", "pageinspect", "pg_stat_statements", "postgres_fdw")
TRAP = "language plpgsql as $$ begin raise 'called as %', current_user; end $$"


def listing(*names):
    return context(f"databases: [{{name: shop, extensions: [{', '.join(names)}]}}]\n").inventory


def run_build_step(sharedir, inventory):
    dockerfile = render("patroni/Dockerfile.j2", inventory=inventory).replace("\\\n", "")
    (step,) = re.findall(r"(?m)^RUN (.*trusted.*)", dockerfile)
    subprocess.run(["sh", "-c", f"pg_config() {{ pwd; }}; {step}"], cwd=sharedir, check=True)


@pytest.fixture(scope="module")
def running_server():
    with tempfile.TemporaryDirectory(prefix="kbpg-") as name:
        sharedir = Path(name)
        give_to_server(sharedir)
        shutil.copytree(programs("pgvector").parent / "share/extension", sharedir / "extension")
        run_build_step(sharedir, listing(*SAFE_TO_TRUST, *UNSAFE))
        node = Node(sharedir / "node", "pgvector")
        node.initialize()
        node.start(f"-c extension_control_path={sharedir}")
        try:
            node.admin("alter role owner createdb; create role guest login")
            yield node
        finally:
            node.stop()


@pytest.fixture
def server(running_server):
    running_server.sql("drop database app", database="postgres")
    running_server.sql("create database app template template0", database="postgres")
    return running_server


@pytest.mark.parametrize("name", sorted(SAFE_TO_TRUST))
def test_the_owner_creates_a_listed_extension_and_again_after_a_reset(server, name):
    server.sql(f"create extension {name}")
    server.sql(f"drop schema public cascade; create schema public; create extension if not exists {name}")
    functions = (
        "select distinct proowner::regrole::text, prosecdef from pg_proc"
        " where pronamespace = 'public'::regnamespace"
    )
    assert server.sql(functions) == [("admin", False)]


@pytest.mark.parametrize(("role", "name"), [("guest", "vector"), *(("owner", name) for name in UNSAFE)])
def test_other_roles_and_other_listed_extensions_are_refused(server, role, name):
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        server.sql(f"create extension {name}", role)


def test_the_scripts_neither_call_nor_adopt_the_owners_functions(server):
    server.sql(f"create function public.hashtext(text) returns int {TRAP}")
    server.sql(f"create function l2_distance(anyelement, anyelement) returns float8 {TRAP}")
    server.sql("create extension bloom; create extension vector")
    used = (
        "select proname from pg_depend join pg_proc p on p.oid = refobjid where proowner = 'owner'::regrole"
    )
    assert server.sql(used) == []

    server.sql(f"drop extension vector; create function hamming_distance(bit, bit) returns float8 {TRAP}")
    with pytest.raises(psycopg.errors.DuplicateFunction):
        server.sql("create extension vector")


@pytest.mark.parametrize("name", sorted(SAFE_TO_TRUST))
def test_the_scripts_only_declare_objects(name):
    scripts = list(programs("pgvector").parent.glob(f"share/extension/{name}--*.sql"))
    assert scripts
    declaration = r"(CREATE|ALTER|DROP|COMMENT ON) (FUNCTION|TYPE|AGGREGATE|CAST|OPERATOR|ACCESS METHOD) "
    for script in scripts:
        text = re.sub(r"/\*.*\*/|--.*|\\echo.*", "", script.read_text())
        statements = [each.strip() for each in text.split(";") if each.strip()]
        assert [each for each in statements if not re.match(declaration, each)] == []
        assert set(re.findall(r"LANGUAGE (\w+)", text)) <= {"C"}


def test_only_pgvector_is_trusted_without_being_listed():
    assert trusted_extensions(listing()) == ["vector"]


def test_a_base_image_keeps_its_own_decision(tmp_path):
    control = tmp_path / "extension/vector.control"
    control.parent.mkdir()
    control.write_text("trusted = false\n")
    run_build_step(tmp_path, listing())
    assert control.read_text() == "trusted = false\n"
