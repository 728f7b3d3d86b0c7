"""From a damaged page on disk to its relation, with a real PostgreSQL and its log."""

import gzip
import json
import subprocess

import psycopg
import pytest
from tests.contract.test_incident_queries import connect

from kbpg.cluster.assessment.queries import PostgresFact
from kbpg.services.damaged_pages import LoggedPagesFact, Page, Relation, RelationFact, ValidPagesFact
from kbpg.services.page_checksum import PAGE_SIZE


def shell(script):
    return subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=True)


def logged(servers, log, saved="/nonexistent"):
    fact = LoggedPagesFact(str(saved), str(servers.living))
    return fact.parse(shell(f"log={log}; {fact.shortcut}"))


def validity(servers, *pages):
    fact = ValidPagesFact(str(servers.living), pages)
    return fact.parse(shell(fact.script))


def ask(servers, fact):
    with connect(servers) as session:
        return fact.parse(session.execute(fact.query).fetchall())


def damage(servers, *pages):
    has_checksums = servers.ask(servers.living, "show data_checksums", "postgres") == "on"
    servers.run("pg_ctl", "-D", servers.living, "stop")
    if not has_checksums:
        servers.run("pg_checksums", "--enable", "--no-sync", servers.living)
    for page in pages:
        with (servers.living / page.file).open("r+b") as file:
            file.seek(page.block * PAGE_SIZE + 5000)
            file.write(b"damage")
    servers.run("pg_ctl", "-D", servers.living, "-l", servers.base / "living.log", "start")


def test_a_page_is_reported_until_its_relation_is_rebuilt(servers, tmp_path):
    log = servers.base / "living.log"
    with connect(servers) as session:
        session.execute("create table t as select generate_series(1, 9999) as n; create index i on t (n)")
        (path,) = session.execute("select pg_relation_filepath('i')").fetchone()
    page = Page(path, 1)
    damage(servers, page)
    assert ask(servers, PostgresFact(None)).last_checksum_failure is None
    with connect(servers) as session:
        with pytest.raises(psycopg.errors.DataCorrupted):
            session.execute("select from t where n = 1")
        assert logged(servers, log) == (page,)
        assert validity(servers, page, Page(path, 2), Page(path, 999)) == {page: False, Page(path, 2): True}
        assert ask(servers, RelationFact(None, path)) == Relation("postgres", "i", True, True)
        assert ask(servers, PostgresFact(None)).last_checksum_failure

        (tmp_path / "json.log.1").write_text(json.dumps({"log": log.read_text()}))
        assert logged(servers, tmp_path / "json.log") == (page,)
        (tmp_path / "patroni-1.gz").write_bytes(gzip.compress(log.read_bytes()))
        assert logged(servers, tmp_path / "new.log", tmp_path) == (page,)

        session.execute("reindex index concurrently i")
    assert logged(servers, log) == ()


def test_adjacent_pages_that_are_read_together(servers):
    with connect(servers) as session:
        session.execute("create table heap as select generate_series(1, 9999)")
        (path,) = session.execute("select pg_relation_filepath('heap')").fetchone()
    damage(servers, Page(path, 20), Page(path, 21))
    with connect(servers) as session:
        with pytest.raises(psycopg.errors.DataCorrupted):
            session.execute("table heap")
        assert Page(path, 20) in logged(servers, servers.base / "living.log")
        assert not ask(servers, RelationFact(None, path)).is_index
        session.execute("drop table heap")
