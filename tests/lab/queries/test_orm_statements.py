"""`kbpg queries` stays readable with the statements that ORMs generate."""

from tests.lab.queries.test_slow_statement import POOLED, sleep_until_next_minute

LOOKUP = "SELECT relname FROM pg_class WHERE relpages IN "
FIXTURE_QUERY = "select pg_is_in_recovery()"
RECORDED = ("--since", "1h")


def test_variants_probes_and_evictions(cluster):
    def statements(*options):
        return cluster.json("queries", "-n", "1000", *options)["statements"]

    def lookups(*options):
        return [each for each in statements(*options) if (each["text"] or "").startswith(LOOKUP)]

    cluster.edit(query_history={})
    cluster.set("postgresql", parameters={"pg_stat_statements.track_utility": "on"})  # counts cursors
    cluster.apply()
    for command in ("diagnose", "status", "validate", "advise"):
        cluster.kbpg(command)
    idle = statements("--host", ",".join(cluster.db))
    print(*((each["role"], each["database"], each["text"]) for each in idle), sep="\n")

    with cluster.connect(cluster.proxies[0], POOLED) as connection:
        for length in [*range(1, 41)] * 4:
            connection.execute(f"{LOOKUP}({', '.join('1' * length)})")
        (live,) = lookups()
        sleep_until_next_minute()
        connection.execute("SELECT pg_sleep(5)")
        with connection.transaction():
            for number in range(4000):
                connection.execute(f'DECLARE "c1_x{number}" CURSOR FOR SELECT 1; CLOSE "c1_x{number}"')
    cluster.until(lambda: cluster.json("queries", *RECORDED)["evictions"], 120, "the evictions", 5)
    print(cluster.kbpg("queries").output, cluster.kbpg("queries", *RECORDED).output, sep="\n")

    assert statements(*RECORDED)[0]["text"] == "SELECT pg_sleep($1)"
    (recorded,) = lookups(*RECORDED)
    (shown,) = cluster.json("queries", "show", live["queryids"][-1])["statements"]
    assert live["calls"] == recorded["calls"] == shown["calls"] == 160
    assert {each["text"] for each in idle} <= {"BEGIN", "COMMIT", FIXTURE_QUERY}
