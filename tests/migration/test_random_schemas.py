"""Seeded random schemas under random writes. pg_dump, not kbpg's verifier, judges the result."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from random import Random

import psycopg
import pytest
from tests.migration.servers import LiveImport

SEEDS = range(int(os.environ.get("KBPG_TEST_SEEDS", "2")))
VALUES = {
    "integer": ["0", "-2147483648", "7"],
    "float8": ["'NaN'", "0.1::float8 + 0.2", "'-Infinity'", "1e-300"],
    "numeric(30, 9)": ["1.5", "'NaN'", "1e20"],
    "text": [
        "''",
        r"E'tab\t line\n \\N é ☃'",
        "(select string_agg(md5(g::text), '') from generate_series(1, 400) g)",
    ],
    "bytea": [r"'\x00ff'", "''"],
    "timestamptz": ["'infinity'", "'2026-03-29 01:30Z'", "'0044-03-15 BC'"],
    "interval": ["'-1 mon 3 days -4:05:06.7'", "'1 year'"],
    "jsonb": ["""'{"a": [1, null]}'""", "'null'"],
    "integer[]": ["'{{1,2},{3,null}}'", "'[0:0]={5}'", "'{}'"],
    "daterange": ["'empty'", "'[2026-02-01,)'"],
    "mood": ["'sad'", "'o''k'"],
    "pair": ["""'(1,"a,b")'""", "'(,)'"],
    "positive": ["1", "99"],
}
PRELUDE = """
create type mood as enum ('sad'); create type pair as (n int, s text);
create domain positive as int check (value > 0);
alter type mood add value 'o''k' before 'sad'; create schema "S p.{x}%"; create table log (entry text);
create function note() returns trigger language plpgsql as 'begin insert into log values (tg_op); return null; end';
alter database app set datestyle = 'SQL, DMY'; alter database app set intervalstyle = sql_standard;
alter database app set extra_float_digits = -3;
"""


def random_table(random, number):
    """Return a table's name, its columns with their types, and its DDL."""
    name = random.choice(["t#", '"S p.{x}%"."T ""#"', '"select\'#"']).replace("#", str(number))
    columns = {f'"c {each}"': random.choice(list(VALUES)) for each in range(random.randint(1, 5))}
    first, shape = (
        next(iter(columns)),
        random.choice(["keyed", "keyless", "partitioned", "inherited", "full"]),
    )
    key = "serial" if shape == "keyless" else "bigserial primary key"
    body = ", ".join(["gone int", f"id {key}", *map(" ".join, columns.items())])
    ddl = [f"create table {name} ({body})" + " partition by hash (id)" * (shape == "partitioned")]
    ddl += {
        "partitioned": [
            f"create table p{number}_{n} partition of {name} for values with (modulus 2, remainder {n})"
            for n in (0, 1)
        ],
        "inherited": [f"create table child{number} () inherits ({name})"],
        "full": [f"alter table {name} replica identity full"],
        "keyed": [f"alter table {name} add twice bigint generated always as (2 * id) stored"],
    }.get(shape, [])
    options = [
        f"alter table {name} drop gone",
        f"alter table {name} add late text default 'x'",
        f"create index on {name} ((id + 1)) where {first} is not null",
        f"create trigger g after insert or delete on {name} for each row execute function note()",
        f"grant select, update ({first}) on {name} to public",
        f"comment on column {name}.{first} is 'it''s'",
        f"alter table {name} add check (id > 0) not valid",
    ]
    return name, columns, ";".join(ddl + random.sample(options, random.randint(0, 5)))


class Workload:
    def __init__(self, node, seed):
        self._random = Random(seed)
        self._tables = [random_table(self._random, number) for number in range(10)]
        for ddl in (PRELUDE, *(each[2] for each in self._tables)):
            node.sql(ddl)
        self.commits = 0

    def _statement(self):
        random = self._random
        name, columns, _ = random.choice(self._tables)
        values = {
            column: f"({random.choice([*VALUES[kind], 'null'])})::{kind}" for column, kind in columns.items()
        }
        column, some = random.choice(list(values)), f"where id % 5 = {random.randrange(5)}"
        statements = {
            f"insert into {name} ({', '.join(values)})"
            f" select {', '.join(values.values())} from generate_series(1, 3)": 9,
            f"update {name} set {column} = {values[column]} {some}": 4,
            f"update {name} set id = default {some}": 2,
            f"delete from {name} {some}": 2,
            f"truncate {name} restart identity": 0.2,
        }
        return random.choices(list(statements), list(statements.values()))[0]

    def _write(self, node, stop):
        with (
            suppress(psycopg.OperationalError, psycopg.errors.ReadOnlySqlTransaction),
            node.connect() as client,
        ):
            while not stop.wait(0.02):  # or until the cutover
                commit = self._random.random() < 0.9
                work = f"{self._statement()}; insert into log values ('commit')"
                client.execute(f"begin read write; {work}; {'commit' if commit else 'rollback'}")
                self.commits += commit

    @contextmanager
    def writing(self, node):
        stop, before = threading.Event(), self.commits
        with ThreadPoolExecutor(1) as pool:
            job = pool.submit(self._write, node, stop)
            try:
                yield
            finally:
                stop.set()
        job.result()
        assert self.commits > before

    def assert_committed_on(self, node):
        assert node.sql("select count(*) from log where entry = 'commit'")[0][0] >= self.commits


@pytest.mark.parametrize("seed", SEEDS)
def test_upgrade_resync_and_undo(upgrade, seed):
    load = Workload(upgrade.old, seed)
    schema = upgrade.old.dump(18, "--schema-only")
    with load.writing(upgrade.old):
        upgrade.prepare()
        upgrade.cut_over()
    assert upgrade.new.dump(18, "--data-only") == upgrade.old.dump(18, "--data-only")
    with load.writing(upgrade.new):
        upgrade.old.admin("delete from log")
        upgrade.resync()
        upgrade.cut_over()
    upgrade.end()
    load.assert_committed_on(upgrade.old)
    assert upgrade.new.dump(18) == upgrade.old.dump(18)
    assert upgrade.old.dump(18, "--schema-only") == schema


@pytest.mark.parametrize("seed", SEEDS)
def test_import(node, seed):
    importing = LiveImport(node((13, 16)[seed % 2]), node((16, 18)[seed % 2]))
    importing.keep_roles = True
    load = Workload(importing.old, 1000 + seed)
    with load.writing(importing.old):
        importing.prepare()
        importing.cut_over()
    load.assert_committed_on(importing.new)
    assert importing.new.dump(18) == importing.old.dump(18)
