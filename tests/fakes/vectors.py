"""Seeded vectors, and queries that are not among them, with neighbors that were found without PostgreSQL."""

import heapq
import math
import random
import statistics

DIMENSIONS = 48
ROWS = 4000
QUERIES = 600
NEIGHBORS = 10
OPTIONS = {"hnsw": "m = 6", "ivfflat": "lists = 10"}


class HeldOutQueries:
    def __init__(self):
        generator = random.Random(1)  # noqa: S311
        vectors = [[round(generator.gauss(), 3) for _ in range(DIMENSIONS)] for _ in range(ROWS + QUERIES)]
        self.rows = [tuple(each) for each in vectors[:ROWS]]
        self.queries = vectors[ROWS:]
        self.neighbors = [self._nearest(tuple(each)) for each in self.queries]

    def _nearest(self, query):
        return set(heapq.nsmallest(NEIGHBORS, range(ROWS), key=lambda n: math.dist(query, self.rows[n])))

    def create_table(self, connection, method):
        connection.execute(f"create table embeddings (n int, v vector({DIMENSIONS}))")
        with connection.cursor().copy("copy embeddings from stdin") as copy:
            for number, row in enumerate(self.rows):
                copy.write_row((number, str(list(row))))
        connection.execute(
            f"create index on embeddings using {method} (v vector_l2_ops) with ({OPTIONS[method]})"
        )
        connection.execute("analyze embeddings")

    def recall(self, connection):
        search = "select n from embeddings order by v <-> %s::vector limit %s"
        shares = []
        with connection.transaction():
            connection.execute("set local enable_seqscan = off")
            for query, expected in zip(self.queries, self.neighbors, strict=True):
                found = {n for (n,) in connection.execute(search, [str(query), NEIGHBORS])}
                shares.append(len(found & expected) / NEIGHBORS)
        return statistics.fmean(shares)
