"""Read the items of `kbpg advise`, and run their commands."""

from tests.lab.commands import run
from tests.lab.stalls import run_as_printed


def items_of(lab, kind, *options):
    report = lab.json("advise", "--database", "keybuzz", *options)
    print(report)
    assert not [each for each in report["notes"] if each["text"].startswith("could not")]
    return [each for each in report["items"] if each["kind"] == kind]


def follow(item):
    run_as_printed({"remedy": item["command"]})


def assert_bloat_is_removed(lab):
    """Needs pg_repack, and no replica whose feedback could delay the vacuum."""
    script = """create table "Bloated" (n int primary key, c text);
                insert into "Bloated" select n, repeat('x', 400) from generate_series(1, 25000) n;
                delete from "Bloated" where n % 5 > 0"""
    run(lab, "psql", "-c", script)
    run(lab, "psql", "-c", 'vacuum "Bloated"')
    [item] = items_of(lab, "table-bloat")
    follow(item)
    assert items_of(lab, "table-bloat") == []


def assert_both_sites_are_read(source, standby):
    script = "create table idle as select generate_series(1, 20000) n; create index on idle (n)"
    run(source, "psql", "-c", script)
    source.until(lambda: items_of(source, "unused-index", "--unused-for", "1s"), 60, "an unused index")
    [item] = items_of(source, "unused-index", "--unused-for", "1s")
    for host in standby.db:
        assert f"{host} (other site): no scan" in " ".join(item["evidence"])
    run(source, "psql", "-c", "drop table idle")
