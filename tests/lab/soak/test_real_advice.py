"""Drop five of Wagtail's indexes, and measure every index that `kbpg advise` proposes.

KBPG_APPLICATIONS names a virtual environment with wagtail and psycopg2.
"""

import json
import os
import subprocess
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

import pytest

from kbpg.common.wait import Poll

SITE = Path(__file__).parents[1] / "wagtail_site.py"
# The most scanned indexes of large tables that back no constraint, and whose first column begins no other index
INDEXES_TO_DROP = """
select indexrelid::regclass::text, 'public.' || s.relname,
       array(select pg_get_indexdef(indexrelid, n, true) from generate_series(1, indnkeyatts) n)
  from pg_index i join pg_stat_user_indexes s using (indexrelid) join pg_class t on t.oid = indrelid
 where not indisunique and t.reltuples >= 1000 and idx_scan > 0 and not exists (
       select from pg_index o
        where o.indrelid = i.indrelid and o.indexrelid <> i.indexrelid and o.indkey[0] = i.indkey[0])
 order by idx_scan desc, 1 limit 5
"""
OTHER_SESSIONS = "select pid from pg_stat_activity where application_name = 'wagtail'"


@dataclass
class Effort:
    pages: int = 0
    milliseconds: float = 0


def wagtail(connection, action):
    info = connection.info
    login = {"HOST": info.host, "USER": info.user, "PASSWORD": info.password, "NAME": info.dbname}
    output = subprocess.check_output(
        [f"{os.environ['KBPG_APPLICATIONS']}/bin/python", "-I", SITE, action],
        env={"DATABASE": json.dumps(login), "PGAPPNAME": "wagtail"},
    )
    # A session reports its last index scans when it ends
    assert Poll(30, 0.1).until(lambda: not connection.execute(OTHER_SESSIONS).fetchall())
    return output


def explain(connection, options, text):
    with connection.transaction(force_rollback=True):
        return connection.execute(f"explain ({options}, format json) {text}").fetchone()[0][0]


def measure(connection, texts):
    effort = Effort()
    for text in texts:
        runs = [explain(connection, "analyze, buffers, timing off", text) for _ in range(5)]
        fastest = min(runs, key=lambda run: run["Execution Time"])
        effort.pages += fastest["Plan"]["Shared Hit Blocks"] + fastest["Plan"]["Shared Read Blocks"]
        effort.milliseconds += fastest["Execution Time"]
    return effort


def check_advice(connection, reset_statistics, advise):
    reset_statistics()
    wagtail(connection, "visit")
    dropped = connection.execute(INDEXES_TO_DROP).fetchall()
    print("dropped:", *dropped, sep="\n")
    assert len(dropped) == 5
    for name, _, _ in dropped:
        connection.execute(f"drop index {name}")
    texts = defaultdict(list)
    for text in dict.fromkeys(json.loads(wagtail(connection, "visit"))):
        texts[str(explain(connection, "verbose", text)["Query Identifier"])].append(text)

    report = advise()
    print(f"planned {report['planned_statements']} of {report['statements']}", *report["notes"], sep="\n")
    proposals = {}
    for item in report["items"]:
        if item["kind"] == "missing-index":
            for statement in item["sql"]:
                connection.execute(statement)
            [(name,)] = connection.execute("select max(indexrelid)::regclass::text from pg_index")
            proposals[name] = item

    useless = []
    for name, item in proposals.items():
        helped = [text for each in item["details"]["statements"] for text in texts[each["queryid"]]]
        with_index = measure(connection, helped)
        with connection.transaction(force_rollback=True):
            connection.execute(f"drop index {name}")
            without = measure(connection, helped)
        print(name, len(helped), "calls:", without, "->", with_index)
        if with_index.pages > without.pages / 2:
            useless.append(name)
    first_keys = {(item["object"], item["details"]["keys"][0]) for item in proposals.values()}
    restored = [name for name, table, keys in dropped if any((table, key) in first_keys for key in keys)]
    print("proposed again:", restored)
    assert len(restored) >= 4
    assert useless == []


@pytest.mark.skipif("KBPG_APPLICATIONS" not in os.environ, reason="needs KBPG_APPLICATIONS")
@pytest.mark.layout("backup")
def test_dropped_indexes_are_proposed_again_and_every_proposal_helps(cluster):
    proxy = cluster.proxies[0]

    def reset_statistics():
        cluster.one(proxy, 5432, "select pg_stat_reset()", admin=True)
        cluster.json("queries", "reset")

    with cluster.connect(proxy, 5432) as connection:
        wagtail(connection, "create")
        connection.execute("vacuum analyze")
        check_advice(connection, reset_statistics, lambda: cluster.json("advise"))
