"""`config set` below the CLI: parsing KEY=VALUE, validation, editing the inventory, and rollback."""

import os
import stat
from collections.abc import Callable
from pathlib import Path

import pytest
from tests.fakes.small_cluster import (
    CREDENTIALS,
    DATABASES,
    HOSTS,
    Value,
    context,
    hosts,
    put,
    run,
    runtime,
    stage,
    step,
)

from kbpg.cli.building.config import format_failures, ineffective_setting_warnings
from kbpg.common.errors import InventoryError, NotConverged, UsageError
from kbpg.engine.compare import Comparison, Report, ResourceOutcome
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import Change, Impact, Placed, Status
from kbpg.engine.run import Run
from kbpg.engine.transport.host import Output
from kbpg.inventory.edit import (
    Edit,
    SettingChange,
    parse_assignments,
    prepare_settings_edit,
    replace_content_atomically,
)
from kbpg.inventory.load import parse
from kbpg.operations import config
from kbpg.operations.config import (
    LibrariesFact,
    ServerSetting,
    SettingsFact,
    TrialFact,
    ValueValidation,
)
from kbpg.services.machine import Hardware, HardwareFact
from kbpg.services.patroni import NodeFact
from kbpg.services.sql_facts import RowsFact
from kbpg.steps import s02_patroni

CONTEXT = context()
SERVER, NODE = SettingsFact(CONTEXT.superuser_login()), NodeFact(8008)
GB = 1 << 30

# --- what KEY=VALUE means ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("word", "path", "value"),
    [
        ("work_mem=64MB", ("postgresql", "parameters", "work_mem"), "64MB"),
        ("postgresql.parameters.jit=off", ("postgresql", "parameters", "jit"), "off"),
        ("max_connections=200", ("postgresql", "max_connections"), "200"),
        ("ttl=30", ("timers", "ttl"), "30"),
        ("timers.loop_wait=3", ("timers", "loop_wait"), "3"),
        ("failover=tolerant", ("failover",), "tolerant"),
        ("search_path=a=b", ("postgresql", "parameters", "search_path"), "a=b"),
        ("pg_stat_statements.max=9", ("postgresql", "parameters", "pg_stat_statements.max"), "9"),
    ],
)
def test_setting_name_maps_to_its_inventory_key(word: str, path: tuple[str, ...], value: str) -> None:
    (found,) = parse_assignments([word])
    assert (found.path, found.value) == (path, value)
    assert found.is_postgresql_setting is (path[0] == "postgresql")


@pytest.mark.parametrize(
    ("words", "unset", "message"),
    [
        (["work_mem"], [], "expected KEY=VALUE, got work_mem"),
        (["=3"], [], "expected KEY=VALUE, got =3"),
        (
            ["work_mem="],
            [],
            "work_mem: has no value; use kbpg config unset work_mem to remove it from the inventory",
        ),
        (["work_mem=1MB", "work_mem=2MB"], [], "work_mem: given twice"),
        (["work_mem=1MB"], ["work_mem"], "work_mem: given twice"),
        (["port=1"], [], "port: cannot be set here: set ports.postgresql"),
        (
            [],
            ["fsync"],
            "fsync: cannot be set here: it must stay on, or a power failure can corrupt the data",
        ),
        (["Work_Mem=1MB"], [], "Work_Mem: write it in lower case: work_mem"),
        ([], [], "nothing to set"),
    ],
)
def test_invalid_assignment_is_a_usage_error(words: list[str], unset: list[str], message: str) -> None:
    with pytest.raises(UsageError) as caught:
        parse_assignments(words, unset)
    assert caught.value.message == message


def test_all_invalid_assignments_are_reported_together() -> None:
    with pytest.raises(UsageError) as caught:
        parse_assignments(["port=1", "fsync=off", "x"])
    assert caught.value.message == "3 settings cannot be set"
    assert len(caught.value.detail) == 3


# --- the file ------------------------------------------------------------------------------------------


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "inventory.yaml"
    path.write_text(f"# mine\ncluster: {{name: kb}}\npostgresql:\n  memory: 1GB  # all of it\n{HOSTS}")
    path.chmod(0o640)
    return path


def test_edit_is_written_only_on_request_and_can_be_rolled_back(file: Path) -> None:
    before = file.read_bytes()
    found = prepare_settings_edit(file, parse_assignments(["work_mem=64MB", "ttl=25"]))
    assert file.read_bytes() == before
    assert found.inventory.postgresql.parameters["work_mem"] == "64MB"
    assert found.inventory.timers.ttl == 25
    found.write()
    assert b"  memory: 1GB  # all of it\n  parameters:\n    work_mem: 64MB\n" in file.read_bytes()
    assert stat.S_IMODE(file.stat().st_mode) == 0o640
    found.restore()
    assert file.read_bytes() == before
    assert [each.name for each in file.parent.iterdir()] == ["inventory.yaml"]


def test_concurrently_modified_file_is_not_overwritten(file: Path) -> None:
    found = prepare_settings_edit(file, parse_assignments(["ttl=25"]))
    file.write_text("somebody else's")
    with pytest.raises(UsageError, match="was modified by another process"):
        found.write()
    assert file.read_text() == "somebody else's"


def test_symbolic_link_is_preserved(file: Path, tmp_path: Path) -> None:
    link = tmp_path / "link.yaml"
    link.symlink_to(file)
    prepare_settings_edit(link, parse_assignments(["ttl=25"])).write()
    assert link.is_symlink()
    assert "ttl: 25" in file.read_text()


def test_failed_write_keeps_the_file_and_leaves_no_temporary_file(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = file.read_bytes()

    def full(descriptor: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(OSError, match="No space"):
        replace_content_atomically(file, b"new")
    assert file.read_bytes() == before
    assert [each.name for each in file.parent.iterdir()] == ["inventory.yaml"]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (
            ["max_connections=5"],
            "postgresql.max_connections: expected 25 or more, got 5 (connections PostgreSQL accepts",
        ),
        (["ttl=soon"], "timers.ttl: expected seconds or a duration such as 90s, 30m or 1h, got"),
        (["ttl=21", "loop_wait=12"], "timers.ttl: Patroni requires loop_wait + 2 * retry_timeout <= ttl"),
        (["failover=quick"], "failover: expected instant, fast, balanced or tolerant, got"),
        (
            ["max_parallel_maintenance_workers=4"],
            "postgresql.parameters.max_parallel_maintenance_workers: must stay 0",
        ),
        (["synchronous_commit=off"], "postgresql.parameters.synchronous_commit:"),
        (["wal_level=minimal"], "postgresql.parameters.wal_level: expected replica or logical"),
    ],
)
def test_inventory_validation_applies_to_new_values(file: Path, words: list[str], message: str) -> None:
    file.write_text(file.read_text() + "versions: {pgvector: 0.8.1}\n")  # it forbids parallel index builds
    before = file.read_bytes()
    with pytest.raises(UsageError) as caught:
        prepare_settings_edit(file, parse_assignments(words))
    assert caught.value.message.startswith(message), caught.value.message
    assert file.read_bytes() == before


def test_existing_inventory_error_is_reported_with_its_line(file: Path) -> None:
    file.write_text(file.read_text() + "nonsense: 1\n")
    with pytest.raises(InventoryError, match=r"inventory\.yaml:\d+: nonsense"):
        prepare_settings_edit(file, parse_assignments(["ttl=25"]))


# --- PostgreSQL's validation ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("output", "trial"),
    [
        (Output(0, "65536\n"), ValueValidation(text="65536")),
        (Output(0, "\n"), ValueValidation(text="")),
        (
            Output(
                1,
                '2026 GMT [1] FATAL:  invalid value for parameter "work_mem": "64QB"\n'
                '2026 GMT [1] HINT:  Valid units for this parameter are "B" and "kB".\n',
            ),
            ValueValidation(
                refused='invalid value for parameter "work_mem": "64QB"; '
                'valid units for this parameter are "B" and "kB"'
            ),
        ),
    ],
)
def test_validation_output_is_parsed(output: Output, trial: ValueValidation) -> None:
    assert TrialFact("work_mem", "64QB", 16).parse(output) == trial


@pytest.mark.parametrize("output", [Output(1, "Error: No such container: patroni"), Output(137, "")])
def test_validation_that_did_not_run_raises_not_known(output: Output) -> None:
    with pytest.raises(NotKnown, match="could not validate work_mem with PostgreSQL"):
        TrialFact("work_mem", "1MB", 16).parse(output)


def test_value_is_shell_quoted() -> None:
    script = TrialFact("search_path", "a'; touch /tmp/x; '", 16).script
    assert "'search_path=a'\"'\"'; touch /tmp/x; '\"'\"''" in script


def test_fact_key_depends_on_the_value_without_revealing_it() -> None:
    """The journal records the names of all queries."""
    first, second = (TrialFact("archive_command", f"push --token={each}", 16).key for each in "ab")
    assert first != second
    assert "token" not in first
    assert first == TrialFact("archive_command", "push --token=a", 16).key


def test_library_check_uses_postgresql_lookup_paths() -> None:
    fact = LibrariesFact("pg_stat_statements, '$libdir/plugins/x',/opt/y.so", "/usr/lib/16")
    for path in ("/usr/lib/16/pg_stat_statements.so", "/opt/y.so"):
        assert f"test -e {path} || printf" in fact.script
    assert fact.parse(Output(0, "nope\n")) == ("nope",)
    with pytest.raises(NotKnown, match="could not check whether the libraries exist: no docker"):
        fact.parse(Output(1, "", "no docker"))


def server(*settings: ServerSetting) -> dict[str, ServerSetting]:
    return {setting.name: setting for setting in settings}


def setting(
    name: str, text: str, context: str = "user", *, pending: bool = False, file: str = ""
) -> ServerSetting:
    return ServerSetting(name, text, f"{text} shown", context, pending, "configuration file", file)


KNOWN = server(
    setting("work_mem", "4096"),
    setting("shared_buffers", "16384", "postmaster"),
    setting("maintenance_work_mem", "65536"),
    setting("wal_keep_size", "128"),
    setting("wal_segment_size", "1", "internal"),
)


def asked(
    words: list[str], trials: dict[str, ValueValidation], *, leader: str | None = "db-1"
) -> dict[str, ValueValidation]:
    answers: dict[str, dict[str, object]] = {}
    for name in DATABASES:
        role = "primary" if name == leader else "replica"
        answers[name] = {
            NODE.key: NODE.parse(200, {"state": "running", "role": role}),
            SERVER.key: KNOWN,
            HardwareFact().key: Hardware(GB, 2),
        }
    wanted = parse_assignments(words)
    for each in wanted:
        fact = TrialFact(each.name, each.value or "", 16)
        answers["db-1"][fact.key] = trials.get(each.name, ValueValidation(text="1"))
    return config.validate_settings(runtime("cluster", hosts(), answers), wanted)


def test_postgresql_settings_are_validated_on_the_primary_but_timers_are_not() -> None:
    assert asked(["work_mem=8MB", "ttl=25"], {"work_mem": ValueValidation(text="8192")}) == {
        "work_mem": ValueValidation(text="8192")
    }


@pytest.mark.parametrize(
    ("words", "trials", "message"),
    [
        (
            ["work_memm=1MB"],
            {},
            "work_memm: neither PostgreSQL nor Patroni has a setting of this name, did you mean ",
        ),
        (
            ["loop_wai=3"],
            {},
            "loop_wai: neither PostgreSQL nor Patroni has a setting of this name, did you mean loop",
        ),
        (
            ["foo.bar=1"],
            {},
            "foo.bar: the running PostgreSQL does not recognize it, so it cannot be validated",
        ),
        (
            ["wal_segment_size=1MB"],
            {},
            "wal_segment_size: cannot be changed: it is set when PostgreSQL is compiled",
        ),
        (["work_mem=a"], {"work_mem": ValueValidation(refused="invalid")}, "work_mem: invalid"),
        (
            ["shared_buffers=2GB"],
            {"shared_buffers": ValueValidation(text="262144")},
            "shared_buffers: 2048 MB exceeds the 1024 MB of memory of the smallest db host",
        ),
        (
            ["maintenance_work_mem=2GB"],
            {"maintenance_work_mem": ValueValidation(text="2097152")},
            "maintenance_work_mem: 2048 MB exceeds the 1024 MB of memory of the smallest db host",
        ),
        (
            ["wal_keep_size=0"],
            {"wal_keep_size": ValueValidation(text="0")},
            "wal_keep_size: must be at least 16MB; Patroni",
        ),
    ],
)
def test_invalid_postgresql_setting_is_refused(
    words: list[str], trials: dict[str, ValueValidation], message: str
) -> None:
    with pytest.raises(UsageError) as caught:
        asked(words, trials)
    assert caught.value.message.startswith(message), caught.value.message


def test_validation_fails_without_a_primary() -> None:
    with pytest.raises(NotConverged, match="nothing was changed: there is no primary"):
        asked(["work_mem=8MB"], {}, leader=None)


# --- preconditions and rollback ------------------------------------------------------------------------


def outcome(resource: str, status: Status) -> ResourceOutcome:
    found = Comparison(Placed("db-1", Value("x")), Change({}, {"a": 1}), Impact.NONE, ("why",))
    made = ResourceOutcome.from_comparison(s02_patroni.SETTINGS_STEP, found, status)
    return ResourceOutcome(made.step, made.place, resource, status, made.lines)


@pytest.mark.parametrize(
    ("resource", "status", "fits"),
    [
        ("patroni:config", Status.DIFFERS, True),
        ("patroni:pause", Status.FAILED, False),
        ("patroni:restart", Status.UNKNOWN, False),
        ("probe:1 leader, 2 streaming", Status.DIFFERS, False),
    ],
)
def test_only_a_healthy_cluster_is_changed(resource: str, status: Status, fits: bool) -> None:
    report = Report([outcome(resource, status)])
    assert config.blocking_outcomes(report) == ([] if fits else report.outcomes)


def test_settings_apply_a_subset_of_stages_and_presets_also_the_proxy_steps() -> None:
    stages = [each.title for each in s02_patroni.SETTINGS_STEP.stages(CONTEXT)]
    assert stages == ["not paused", "pools", "configuration", "cluster", "restarts"]
    assert [each.number for each in config.steps_for_settings(parse_assignments(["ttl=25"]))] == [2]
    assert [
        each.number for each in config.steps_for_settings(parse_assignments(["max_connections=900"]))
    ] == [2, 3]
    # An older image rejects this ttl, so all nodes must have the new one
    first = s02_patroni.SETTINGS_STEP.stages(context("failover: instant\n"))[0]
    assert first.requirement
    assert [(each.place, each.resource.id) for each in first.items] == [(n, "patroni:ttl") for n in DATABASES]
    assert [each.number for each in config.steps_for_settings(parse_assignments(["failover=fast"]))] == [
        1,
        2,
        3,
        4,
    ]


def applied(
    file: Path, spoil: Callable[[Edit], None] = lambda edited: None, *, breaks: int = 1
) -> config.ApplyResult:
    """Apply an edit on a cluster whose first `breaks` fixes fail. `spoil` runs during those fixes."""
    there = hosts(DATABASES)
    for host in there.values():
        put(host, x="old")
    edited = prepare_settings_edit(file, parse_assignments(["ttl=25"]))
    fixes: list[str] = []

    def fix(at: object, change: Change) -> None:
        fixes.append("fix")
        spoil(edited)
        if len(fixes) <= breaks:
            raise NotConverged("it broke")
        put(there["db-1"], x="new")

    resource = Value("x", fix=fix)
    steps = [step(stage(("db-1", resource)))]
    leader = {"db-1": {NODE.key: NODE.parse(200, {"state": "running", "role": "primary"})}}

    def made() -> Run:
        return run(there)

    return config.apply_with_rollback(runtime("cluster", there, leader), edited, steps, made, made)


def test_successful_change_stays_in_the_inventory(file: Path) -> None:
    found = applied(file, breaks=0)
    assert not found.report.has_failures
    assert found.back is None
    assert "ttl: 25" in file.read_text()


def test_failed_change_rolls_back_the_inventory_and_the_cluster(file: Path) -> None:
    before = file.read_bytes()
    written: list[bytes] = []
    found = applied(file, lambda edited: written.append(file.read_bytes()))
    assert found.report.has_failures
    assert found.back is not None
    assert not found.back.has_failures
    assert b"ttl: 25" in written[0]  # a run that is killed is finished by the next apply-all
    assert written[1] == file.read_bytes() == before


def vandalise(path: Path) -> None:
    path.write_text("somebody else's")


def test_concurrently_modified_file_is_not_rolled_back(file: Path) -> None:
    found = applied(file, lambda edited: vandalise(edited.path))
    assert found.not_restored is not None
    assert found.back is None
    assert file.read_text() == "somebody else's"


def test_settings_already_in_the_inventory_are_never_rolled_back(file: Path) -> None:
    prepare_settings_edit(file, parse_assignments(["ttl=25"])).write()
    found = applied(file)
    assert found.report.has_failures
    assert found.back is None
    assert "ttl: 25" in file.read_text()


# --- afterwards ----------------------------------------------------------------------------------------


def verified(
    changes: dict[str, ServerSetting], errors: tuple[tuple[str, str], ...] = ()
) -> config.VerificationResult:
    file_errors = RowsFact(CONTEXT.superuser_login(), "file errors", "")
    answers: dict[str, dict[str, object]] = {
        name: {SERVER.key: KNOWN, file_errors.key: ()} for name in DATABASES
    }
    answers["db-3"] = {
        SERVER.key: {**KNOWN, **changes},
        file_errors.key: errors,
    }
    return config.verify_effective_settings(
        runtime("cluster", hosts(), answers), {"work_mem": ValueValidation(text="4096")}
    )


def test_effective_values_are_reported_for_every_node() -> None:
    found = verified({})
    assert found.in_force == {name: {"work_mem": "4096 shown"} for name in DATABASES}
    assert found.problems == []
    assert found.pending == {name: [] for name in DATABASES}


@pytest.mark.parametrize(
    ("changed", "errors", "problem"),
    [
        (
            setting("work_mem", "1", file="/data/postgresql.auto.conf"),
            (),
            "db-3: work_mem is 1 shown: it was set with ALTER SYSTEM; undo that with ALTER SYSTEM RESET work_mem",
        ),
        (
            setting("work_mem", "1", file="/data/postgresql.conf"),
            (),
            "db-3: work_mem is 1 shown: it comes from /data/postgresql.conf",
        ),
        (setting("shared_buffers", "1", pending=True), (), "db-3: shared_buffers is pending a restart"),
        (setting("work_mem", "4096"), (("jit", "bad"),), "db-3: jit: bad"),
    ],
)
def test_setting_that_is_not_in_effect_is_a_problem(
    changed: ServerSetting, errors: tuple[tuple[str, str], ...], problem: str
) -> None:
    assert verified({changed.name: changed}, errors).problems == [problem]


def test_fact_key_contains_no_password() -> None:
    assert CREDENTIALS.superuser_password.reveal() not in SERVER.key


def test_setting_change_is_shown_with_its_value() -> None:
    assert str(SettingChange("ttl", ("timers", "ttl"), "25")) == "ttl=25"
    assert str(SettingChange("ttl", ("timers", "ttl"), None)) == "ttl unset"


@pytest.mark.parametrize(
    ("words", "mode", "told"),
    [
        (["maximum_lag_on_failover=5MB"], "quorum", True),
        (["maximum_lag_on_failover=5MB"], "off", False),
        (["ttl=25"], "quorum", False),
    ],
)
def test_maximum_lag_warns_only_with_synchronous_replication(words: list[str], mode: str, told: bool) -> None:
    inventory = parse(f"cluster: {{name: kb, synchronous: '{mode}'}}\n{HOSTS}", "i.yaml")
    assert bool(ineffective_setting_warnings(inventory, parse_assignments(words))) is told


@pytest.mark.parametrize(("in_rollback", "printed"), [("a", ["a"]), ("b", ["a", "b"])])
def test_a_failure_that_the_rollback_repeats_is_printed_once(in_rollback, printed):
    change, rollback = (Report([outcome(name, Status.FAILED)]) for name in ("a", in_rollback))
    lines = format_failures(config.ApplyResult(change, rollback))
    assert [line.text.split(" · ")[-1] for line in lines if " · " in line.text] == printed
