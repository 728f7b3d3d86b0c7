"""`kbpg queries` explains a slow night while the former primary's host is down."""

import json
import shlex
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.fakes.slow_night import (
    END,
    FAILOVER,
    GAP,
    INDEX_DROPPED,
    LOCKED,
    LOOKUP,
    PROBE,
    REPORT,
    UPDATE,
    SlowNight,
)
from tests.unit.cli.conftest import CREDENTIALS, INVENTORY, PASSWORD

from kbpg.__main__ import run_command_line
from kbpg.capabilities.history.statements import EXTENSION_SCHEMA_SQL
from kbpg.cluster.records.applied import AppliedRecord, Origin, Revision
from kbpg.common.errors import Unreachable
from kbpg.common.secret import mask_sql_passwords
from kbpg.engine.transport.controller import LocalHost

pytestmark = pytest.mark.external

MASKED_REPORT = mask_sql_passwords(REPORT.text)


def use_live_statements(monkeypatch, rows):
    def query_node(runtime, node, query):
        if "dealloc" in query:
            return [(3,)]
        return [("public",)] if query == EXTENSION_SCHEMA_SQL else rows[node]

    monkeypatch.setattr("kbpg.capabilities.history.statements.query_node", query_node)


@pytest.fixture(scope="module")
def night(tmp_path_factory):
    return SlowNight(tmp_path_factory.mktemp("night"))


@pytest.fixture
def last_hour(night):
    return ["--since", night.iso(60), "--until", night.iso(END)]


@pytest.fixture
def queries(scenario, night, monkeypatch, capsys, tmp_path):
    read = LocalHost.read

    def read_below_tmp_path(host, facts, **options):
        moved = [
            SimpleNamespace(key=fact.key, script=fact.script.replace("/opt/keybuzz", f"{tmp_path}/host"))
            for fact in facts
        ]
        return read(host, moved, **options)

    monkeypatch.setattr(LocalHost, "read", read_below_tmp_path)
    Path("inventory.yaml").write_text(INVENTORY + "query_history: {}\n")
    Path("credentials/postgres.env").write_text(
        f"{CREDENTIALS}POSTGRES_ROLE_KBPG_METRICS_PASS={PASSWORD}-m\n"
    )
    scenario.unreachable["db-1"] = Unreachable("db-1", "timed out")
    night.answer_for_collectors(monkeypatch)

    def run(*words, code=0):
        status = run_command_line(["queries", *words])
        out, err = capsys.readouterr()
        assert status == code, err
        return json.loads(out) if "--json" in words else err + out

    return run


def texts(document):
    return [each["text"] for each in document["statements"]]


def test_range_sums_all_nodes_and_names_what_is_missing(queries, night, last_hour):
    document = queries(*last_hour, "--json")
    assert texts(document) == [LOOKUP.text, UPDATE.text, MASKED_REPORT]
    assert document["statements"][0]["hosts"] == ["db-1", "db-2"]
    assert document["statements"][0]["calls"] == 6000 * (60 - len(GAP))
    assert list(document["unavailable"]) == ["db-1"]
    assert document["gaps"] == [
        {"since": night.iso(GAP.start), "until": night.iso(GAP.stop), "hosts": ["db-1", "db-2", "db-3"]},
        {"since": night.iso(FAILOVER), "until": night.iso(END), "hosts": ["db-1"]},
    ]


def test_released_options_apply_to_the_history(queries, last_hour):
    assert texts(queries(*last_hour, "--json", "--by", "mean", "-n", "1")) == [MASKED_REPORT]
    assert texts(queries(*last_hour, "--json", "--all", "--host", "db-3")) == [MASKED_REPORT, PROBE.text]


def test_comparison_names_each_change_and_its_time(queries, night, last_hour):
    changes = queries("compare", *last_hour, "--json")["changes"]
    assert [(each["text"], each["change"], each["began"], each["ended"]) for each in changes] == [
        (LOOKUP.text, "slower", night.iso(INDEX_DROPPED), None),
        (UPDATE.text, "slower", night.iso(LOCKED.start), night.iso(LOCKED.stop)),
        (MASKED_REPORT, "new", night.iso(FAILOVER), None),
    ]
    assert "mean 0.050 ms → 30.0 ms, calls/s 100 → 100, blocks/call 4 → 8300" in queries(
        "compare", *last_hour
    )


def test_jitter_and_a_short_baseline_are_no_change(queries, night):
    assert queries("compare", "--since", night.iso(4), "--until", night.iso(79), "--json")["changes"] == []


def test_printed_command_leads_to_the_blocker(queries, last_hour):
    hint = queries("compare", *last_hour).partition("for waits: kbpg queries ")[2].splitlines()[0]
    document = queries(*shlex.split(hint), "--json")
    assert document["waits"]["Lock:relation"] == 8 * 60 * len(LOCKED)
    (blocker,) = document["blockers"]
    assert (blocker["pid"], blocker["text"], blocker["blocked"][0]["text"]) == (
        4711,
        "LOCK stock",
        UPDATE.text,
    )


def test_events_come_from_the_hosts(queries, night, last_hour):
    origin = Origin(
        who="ana@laptop", at=night.iso(90), command="apply-all", kbpg="1", checkout="", commit=None
    )
    revisions = [
        Revision(
            number=number,
            id=mode,
            origin=origin,
            result="applied",
            text="",
            settings={"tls": mode},
            guarded={},
        )
        for number, mode in enumerate(("off", "require"))
    ]
    backup = {
        "label": "20261123-020000F",
        "type": "full",
        "timestamp": {"start": night.at(55), "stop": night.at(65)},
        "archive": {"stop": "000000010000000000000003"},
        "lsn": {"stop": "0/3000100"},
        "info": {"size": 1},
        "database": {},
    }
    stanza = {"name": "test", "backup": [backup], "status": {"code": 0}}
    state = {"at": night.iso(END), "leads": True, "error": "", "stanza": "test", "info": [stanza]}
    for name, text in {
        "host/kbpg/applied.json": AppliedRecord(cluster="test", revisions=revisions).to_text(),
        "host/backup/state/state.json": json.dumps(state),
    }.items():
        Path(name).parent.mkdir(parents=True)
        Path(name).write_text(text)
    assert [(each["since"], each["text"]) for each in queries("waits", *last_hour, "--json")["events"]] == [
        (night.iso(55), "full backup"),
        (night.iso(90), "ana@laptop changed tls"),
        (night.iso(FAILOVER), "db-2 replaced db-1 as the primary"),
    ]


def test_negative_queryid_has_its_text_and_course(queries):
    assert LOOKUP.text in queries("show", str(LOOKUP.queryid))
    course = queries("show", str(LOOKUP.queryid), "--json")["course"]
    assert [course[0]["mean_seconds"], course[-1]["mean_seconds"]] == pytest.approx([0.00005, 0.03])


def test_queryid_is_searched_on_every_node_without_a_history(queries, monkeypatch):
    Path("inventory.yaml").write_text(INVENTORY)
    rows = {"db-2": [], "db-3": [("kb_app", "shop", -7, "SELECT $1", 1, 1.0, 1, 0, 0, 0)]}
    use_live_statements(monkeypatch, rows)
    assert texts(queries("show", "-7", "--json")) == ["SELECT $1"]
    assert "query_history: {}" in queries("waits", code=1)
    rows["db-3"] = []
    assert "found no statement" in queries("show", "8", code=1)


@pytest.mark.parametrize("command", [[], ["compare"], ["waits"], ["show", "77"]])
def test_terminal_escapes_are_shown_as_text(queries, last_hour, command):
    assert r"\x1b[2J[red]" in queries(*command, *last_hour)


@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        ("--since 3d --until 2d", 1, "it begins at"),
        ("compare --since 5h", 1, "its baseline precedes it"),
        ("compare --baseline-until 5m", 2, "the baseline must"),
        ("waits --host proxy-1", 2, "not a db host"),
        ("--since yesterday", 2, "not a duration or time"),
        ("show 99999999999999999999", 2, "not a queryid"),
    ],
)
def test_refusal(queries, words, code, message):
    assert message in queries(*words.split(), code=code)


def test_without_a_range_the_primary_is_read_as_in_earlier_releases(queries, monkeypatch):
    rows = {"db-2": [("kb_app", "shop", -7, "SELECT $1", 4, 2.0, 5, 0, 0, 8192)]}
    use_live_statements(monkeypatch, rows)
    monkeypatch.setattr("kbpg.capabilities.history.cli.find_primary", lambda runtime: "db-2")
    released = {
        "role": "kb_app",
        "database": "shop",
        "calls": 4,
        "total_seconds": 2.0,
        "mean_seconds": 0.5,
        "rows": 5,
        "temporary_bytes": 8192,
        "text": "SELECT $1",
    }
    document = queries("--json")
    assert document["by"] == "total"
    assert document["evictions"] == {"db-2": 3}
    assert "db-2 reached pg_stat_statements.max 3 times" in queries()
    assert document["statements"][0].items() >= released.items()


def test_waits_lists_internal_statements_only_on_request(queries, last_hour, monkeypatch):
    monkeypatch.setattr("kbpg.capabilities.history.own_statements._PROBES", (UPDATE.text,))
    shown, everything = (queries("waits", *last_hour, "--json", *flags) for flags in ((), ("--all",)))
    assert set(texts(everything)) - set(texts(shown)) == {UPDATE.text}
    assert shown["load"] == everything["load"]
