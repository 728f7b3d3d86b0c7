"""Write and read a vector. The connection URI comes from standard input, because it contains a password."""

import sys

import psycopg

with psycopg.connect(sys.stdin.readline().strip(), autocommit=True, prepare_threshold=None) as connection:
    connection.execute("create table if not exists demo (id serial primary key, embedding vector(3))")
    connection.execute("insert into demo (embedding) values ('[1,2,3]'), ('[4,5,6]')")
    nearest = connection.execute(
        "select id, embedding, embedding <-> '[1,2,4]' from demo order by embedding <-> '[1,2,4]', id desc"
    ).fetchone()
    assert nearest is not None, "the rows that were just inserted are missing"
    print(f"  nearest to [1,2,4]: id {nearest[0]}, {nearest[1]}, distance {nearest[2]:g}")
