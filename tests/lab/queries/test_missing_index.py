"""A statement that runs only on a replica gets its index, through the command that `kbpg advise` prints."""

import shlex

import pytest
from tests.lab.advice import follow, items_of

LOOKUP = 'select * from "Order" where customer = 7'
UNINDEXED_KEYS = """
create table author (id int primary key);
insert into author select generate_series(1, 20003);
create table book as select generate_series(1, 20000) as author_id;
create table essay as table book;
alter table book add foreign key (author_id) references author on delete cascade;
alter table essay add foreign key (author_id) references author deferrable initially deferred;
analyze author, book, essay
"""


@pytest.mark.layout("backup")
def test_the_printed_command_indexes_a_replicas_statement(cluster):
    primary = cluster.leader()
    replica = next(host for host in cluster.db if host != primary)

    def on_replica(*statements):
        commands = [word for statement in statements for word in ("-c", statement)]
        return cluster.kbpg("psql", "--host", replica, "-c", "set role kb_app", *commands)

    with cluster.connect(cluster.proxies[0], 5432) as connection:
        connection.execute('create table "Order" as select generate_series(1, 100000) as customer')
        connection.execute('analyze "Order"')
        cluster.until(lambda: on_replica(LOOKUP, LOOKUP, LOOKUP).code == 0, 30, "the replica's table")
        assert on_replica(LOOKUP, LOOKUP).code == 0

        printed = cluster.kbpg("advise")
        print(printed.output, printed.seconds)
        [item] = [each for each in cluster.json("advise")["items"] if each["kind"] == "missing-index"]
        assert item["details"]["statements"][0]["nodes"] == [replica]
        assert item["sql"][0] in printed.out
        assert (
            connection.execute("select oid from pg_proc where proname ~ 'hypopg|kbpg_query'").fetchall() == []
        )

        words = shlex.split(item["command"])
        created = cluster.kbpg(*words[words.index("psql") :])
        assert created.code == 0, created.output
        assert "Index" in connection.execute(f"explain {LOOKUP}").fetchone()[0]

    refused = cluster.kbpg("advise", "--since", "1h")
    assert refused.code != 0
    assert "the query history is not enabled" in refused.err


@pytest.mark.layout("backup")
def test_slow_deletes_get_indexes_for_their_foreign_keys(cluster):
    with cluster.connect(cluster.proxies[0], 5432) as connection:
        connection.execute(UNINDEXED_KEYS)
        assert items_of(cluster, "missing-index") == []
        connection.execute("delete from author where id in (20001, 20002, 20003)")

    items = items_of(cluster, "missing-index")
    assert sorted(each["object"] for each in items) == ["public.book", "public.essay"]
    for item in items:
        follow(item)
    assert items_of(cluster, "missing-index") == []
