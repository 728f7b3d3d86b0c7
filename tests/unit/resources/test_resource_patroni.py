"""Patroni's dynamic configuration and restarts: patches, REST requests, and what a change waits for."""

import copy
import itertools
import json
import shlex
import subprocess
from base64 import b64decode
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from os import statvfs
from pathlib import Path
from threading import Thread
from typing import Any
from unittest.mock import Mock, patch

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.fakes.clock import Clock
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import CREDENTIALS, DATABASES, HOSTS, context, knowing, runtime

from kbpg.cluster import restart
from kbpg.cluster.patroni_change import PatroniRefused, request_patroni_change
from kbpg.common.errors import HostError
from kbpg.engine.compare import Comparison, compare
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, FactStore, NotKnown
from kbpg.engine.model import CLUSTER, Change, Impact, Placed, Runtime
from kbpg.engine.transport.host import Output
from kbpg.inventory.load import parse
from kbpg.inventory.services import Timers
from kbpg.services import patroni as patroni_service
from kbpg.services import postgres
from kbpg.services.docker import DB_CONTAINERS, LABEL_SMALLEST_TTL
from kbpg.services.machine import DiskSizeFact, Hardware, HardwareFact, minimum_hardware
from kbpg.services.patroni import STRICT_KEY, STRICT_SUSPENDED, SUSPENDED_KEY, ConfigFact, NodeFact
from kbpg.services.raft import RaftFact
from kbpg.services.templates import render, templates_directory
from kbpg.steps.resources.patroni import (
    DynamicConfig,
    PendingRestart,
    PrimarySettings,
    TimersSupported,
    build_config_patch,
    desired_configuration,
    flatten_config,
)

CONTEXT = context()
NODE, CONFIG = NodeFact(8008), ConfigFact(8008)
GB = 1 << 30

# --- patch and flatten -------------------------------------------------------------------------------

names = st.sampled_from(["ttl", "postgresql", "parameters", "jit", "pg_stat_statements.max", "ü"])
scalars = (
    st.booleans() | st.integers(-9, 9) | st.sampled_from([0.9, 1.1, "on", "9", "0.9", "True", "", "1GB"])
)
leaves = scalars | st.lists(scalars, max_size=2)
trees = st.recursive(
    st.dictionaries(names, leaves, max_size=4),
    lambda inner: st.dictionaries(names, leaves | inner, max_size=4),
)


def patched(config: dict[str, Any], data: Mapping[str, Any]) -> dict[str, Any]:
    """Return `config` after PATCH /config, by the rules of `patch_config` in patroni/utils.py."""
    for name, value in data.items():
        if value is None:
            config.pop(name, None)
        elif isinstance(value, dict) and isinstance(config.get(name), dict):
            patched(config[name], value)
        elif name not in config or isinstance(value, dict) or str(config[name]) != str(value):
            config[name] = value
    return config


@given(have=trees, want=trees)
def test_patch_turns_actual_into_desired_configuration(have: dict[str, Any], want: dict[str, Any]) -> None:
    after = patched(copy.deepcopy(have), build_config_patch(have, want))
    assert flatten_config(after) == flatten_config(want)
    assert build_config_patch(after, want) == {}


@given(have=trees, want=trees)
def test_a_patch_holds_only_what_differs(have: dict[str, Any], want: dict[str, Any]) -> None:
    assert build_config_patch(want, want) == {}
    for name, value in build_config_patch(have, want).items():
        assert (name not in want) if value is None else (str(have.get(name)) != str(want[name]))


@given(have=trees, want=trees)
def test_empty_patch_means_equal_configurations(have: dict[str, Any], want: dict[str, Any]) -> None:
    if not build_config_patch(have, want):
        assert flatten_config(have) == flatten_config(want)


def test_patch_format() -> None:
    have = {
        "ttl": 30,
        "pause": True,
        "postgresql": {"use_slots": True, "parameters": {"jit": "on", "work_mem": "4MB"}},
    }
    want = {"ttl": 20, "postgresql": {"use_slots": True, "parameters": {"work_mem": "4MB", "a": 1}}}
    assert build_config_patch(have, want) == {
        "pause": None,
        "ttl": 20,
        "postgresql": {"parameters": {"jit": None, "a": 1}},
    }


def test_values_are_compared_as_text() -> None:
    """Patroni would ignore such a patch, so it must not count as a difference."""
    assert flatten_config({"a": {"b": "200", "c": "True"}}) == flatten_config({"a": {"b": 200, "c": True}})
    assert build_config_patch({"a": {"b": "200"}}, {"a": {"b": 200}}) == {}


# --- the configuration -------------------------------------------------------------------------------


def hardware(*memory: int) -> dict[str, dict[str, object]]:
    key = HardwareFact().key
    return {name: {key: Hardware(m, 4)} for name, m in zip(DATABASES, memory, strict=False)}


def test_settings_are_sized_for_the_smallest_host() -> None:
    facts = knowing(hardware(64 * GB, 8 * GB, 16 * GB), CLUSTER)
    assert minimum_hardware(facts, DATABASES) == Hardware(8 * GB, 4)
    small = desired_configuration(CONTEXT, facts)
    assert small == desired_configuration(CONTEXT, knowing(hardware(8 * GB, 8 * GB, 8 * GB), CLUSTER))
    assert small["postgresql"]["parameters"]["shared_buffers"] == "2GB"


def test_the_smallest_disk_limits_wal() -> None:
    found = hardware(64 * GB, 64 * GB, 64 * GB)
    fact = DiskSizeFact("/opt/keybuzz/postgres/data")
    for name, disk in zip(DATABASES, (1000 * GB, 20 * GB), strict=False):  # db-3 does not respond
        found[name][fact.key] = disk
    parameters = desired_configuration(CONTEXT, knowing(found, CLUSTER))["postgresql"]["parameters"]
    assert (parameters["max_wal_size"], parameters["max_slot_wal_keep_size"]) == ("2GB", "5GB")


@pytest.mark.external
def test_the_size_of_a_file_system_is_that_of_the_nearest_parent(tmp_path: Path) -> None:
    found = statvfs(tmp_path)
    for path in (tmp_path, tmp_path / "not" / "yet there"):
        fact = DiskSizeFact(str(path))
        ran = subprocess.run(["sh", "-c", fact.script], capture_output=True, text=True, check=True)
        assert fact.parse(Output(0, ran.stdout)) == found.f_blocks * found.f_frsize
    assert subprocess.run(["sh", "-c", DiskSizeFact("/nowhere/at/all").script], check=False).returncode == 0


@pytest.mark.parametrize("answer", ["", "0 4096", "stat: odd"])
def test_a_file_system_without_a_size_limits_nothing(answer: str) -> None:
    with pytest.raises((NotKnown, ValueError)):
        DiskSizeFact("/opt").parse(Output(0, answer))


def test_postgresql_memory_is_only_an_upper_limit() -> None:
    facts = knowing(hardware(8 * GB, 8 * GB, 8 * GB), CLUSTER)
    for memory, buffers in (("4GB", "1GB"), ("64GB", "2GB")):
        limited = context(f"postgresql: {{memory: {memory}}}\n")
        assert desired_configuration(limited, facts)["postgresql"]["parameters"]["shared_buffers"] == buffers


def status(role: str, pending: bool = False, state: str = "running") -> object:
    return NODE.parse(200, {"state": state, "role": role, "pending_restart": pending})


def answers(config: Mapping[str, Any], leader: str = "db-2") -> dict[str, dict[str, object]]:
    found = hardware(8 * GB, 8 * GB, 8 * GB)
    for name in DATABASES:
        found[name][NODE.key] = status("primary" if name == leader else "replica")
        found[name][CONFIG.key] = config if name == leader else {"stale": True}
    return found


def right() -> dict[str, Any]:
    return desired_configuration(CONTEXT, knowing(hardware(8 * GB, 8 * GB, 8 * GB), CLUSTER))


def test_sufficient_max_connections_is_unchanged() -> None:
    """The cluster predates the reserve for additional databases. A restart would gain nothing."""
    name, enough = "postgresql.parameters.max_connections", postgres.connections_needed(CONTEXT.inventory)
    config = right()
    roomy = config["postgresql"]["parameters"]["max_connections"]
    for value, found in ((enough, ()), (enough - 1, (f"{name}: {enough - 1} → {roomy}",))):
        config["postgresql"]["parameters"]["max_connections"] = value
        compared = compare(Placed(CLUSTER, DynamicConfig(CONTEXT)), knowing(answers(config), CLUSTER))
        assert tuple(line for line in compared.lines if line.startswith(name)) == found


def compare_strict_mode(present, primary, cluster=CONTEXT):
    found = answers(right() | present)
    found["db-2"][NODE.key] = NODE.parse(200, {"state": "running", "role": "primary", **primary})
    return compare(Placed(CLUSTER, DynamicConfig(cluster)), knowing(found, CLUSTER)).lines


STANDBY = {"replication": [{"application_name": "db-1", "state": "streaming", "sync_state": "quorum"}]}


def test_plan_announces_strict_mode_and_a_new_release():
    lines = compare_strict_mode({STRICT_KEY: False}, {**STANDBY, "patroni": {"version": "4.1.6"}})
    assert [line.partition(":")[0] for line in lines] == [
        "synchronous_mode_strict",
        "strict mode",
        "Patroni 4.1.6 → 5.0.0, with the new image",
    ]


def test_without_a_standby_strict_mode_is_left_to_the_primary():
    (line,) = compare_strict_mode({STRICT_KEY: False}, {})
    assert line.startswith(SUSPENDED_KEY)


@pytest.mark.parametrize("primary", [{}, STANDBY])
@pytest.mark.parametrize("present", [{}, STRICT_SUSPENDED, STRICT_SUSPENDED | {SUSPENDED_KEY: "15:30"}])
def test_apply_neither_begins_nor_ends_a_suspension_of_strict_mode(present, primary):
    assert not compare_strict_mode(present, primary)


def test_quorum_mode_removes_the_suspension_so_that_strict_mode_does_not_return():
    section = CONTEXT.inventory.cluster.model_copy(update={"synchronous": "quorum"})
    quorum = replace(CONTEXT, inventory=CONTEXT.inventory.model_copy(update={"cluster": section}))
    (line,) = compare_strict_mode(STRICT_SUSPENDED, STANDBY, quorum)
    assert line.startswith(SUSPENDED_KEY)


# --- a host that --host leaves out ----------------------------------------------------------------------

LIMITED = CONTEXT.limited_to({"db-2", "db-3"})


def without_db_1(config: dict[str, Any], limited: Context = LIMITED) -> Comparison:
    """Compare the configuration while db-1, the smallest host, is down."""
    found = answers(config)
    found["db-2"][HardwareFact().key] = found["db-3"][HardwareFact().key] = Hardware(64 * GB, 16)
    del found["db-1"]
    return compare(Placed(CLUSTER, DynamicConfig(limited)), knowing(found, CLUSTER))


def test_hardware_derived_settings_are_unchanged_while_a_host_is_down() -> None:
    found = without_db_1(right())
    assert found.change is None
    assert found.lines == (
        "settings derived from the smallest host's memory, cores and disk are left unchanged: "
        "could not reach db-1",
    )


def test_other_settings_are_changed_while_a_host_is_down() -> None:
    config = right()
    config["ttl"] = 30
    config["postgresql"]["parameters"] |= {"jit": "on"}
    assert set(without_db_1(config).lines) == {
        "ttl: 30 → 20",
        "postgresql.parameters.jit: on → off",
    }


def test_explicit_parameter_is_applied_while_a_host_is_down() -> None:
    own = context("postgresql: {parameters: {work_mem: 32MB}}\n").limited_to(LIMITED.scope.selected)
    (line,) = without_db_1(right(), own).lines
    assert line.startswith("postgresql.parameters.work_mem: ")
    assert line.endswith("→ 32MB")


def test_configuration_is_unknown_if_a_host_in_the_limit_is_down() -> None:
    found = without_db_1(right(), CONTEXT.limited_to({"db-1", "db-2"}))
    assert found.is_unknown


def test_adjusted_parameter_is_reported_with_the_reason() -> None:
    wishes = context("postgresql: {parameters: {wal_keep_size: 0, maintenance_work_mem: 16GB}}\n")
    known = knowing(answers(right()), CLUSTER)
    notes = DynamicConfig(wishes).plan_notes(known)
    assert notes[0].startswith("wal_keep_size: 0 is changed to 16MB: Patroni would replace a smaller value")
    assert notes[1].startswith("maintenance_work_mem: 16GB is changed to ")
    found = compare(Placed(CLUSTER, DynamicConfig(wishes)), known)
    assert found.lines[-2:] == tuple(notes)
    assert DynamicConfig(CONTEXT).plan_notes(known) == []


def test_unknown_parameter_is_reported() -> None:
    """Patroni only logs a message and drops it from its configuration."""
    wishes = DynamicConfig(context("postgresql: {parameters: {work_memm: 8MB, jit: off, my.own: 1}}\n"))
    found = answers(right())
    found["db-2"][wishes.present.key] = (("jit",),)
    told = "work_memm: unknown to this PostgreSQL version, so Patroni ignores it"
    assert wishes.plan_notes(knowing(found, CLUSTER)) == [told]
    del found["db-2"][wishes.present.key]
    assert wishes.plan_notes(knowing(found, CLUSTER)) == []


@pytest.mark.parametrize(("before", "changes"), [(20, False), (30, False), (10, False), (15, True)])
def test_short_ttl_waits_for_a_run_without_limit(before: int, changes: bool) -> None:
    """db-1 may still run an image that rejects it, because nothing shows that it was replaced."""
    instant = context("failover: instant\n")
    config = right() | {"ttl": before, "loop_wait": 1, "retry_timeout": 4}
    limited = without_db_1(config, instant.limited_to(LIMITED.scope.selected))
    assert (limited.change is not None) is changes
    told = "Patroni's timers are left unchanged until a run without --host"
    assert any(line.startswith(told) for line in limited.lines) is (before >= 20)
    everywhere = compare(Placed(CLUSTER, DynamicConfig(instant)), knowing(answers(config), CLUSTER))
    assert everywhere.lines == (() if before == 10 else (f"ttl: {before} → 10",))


@pytest.mark.parametrize(
    ("labels", "taken"), [({LABEL_SMALLEST_TTL: "10"}, True), ({}, False), (None, False)]
)
def test_short_ttl_support_is_read_from_the_image_label(labels: dict[str, str] | None, taken: bool) -> None:
    found = {"db-1": {DB_CONTAINERS.key: {"patroni": {"Config": {"Labels": labels}}}}}
    short = compare(Placed("db-1", TimersSupported(context("failover: instant\n"))), knowing(found, "db-1"))
    assert (short.change is None) is taken
    assert taken or "run kbpg apply-all to replace the image" in short.lines[-1]


def with_failsafe_mode(preset):
    settings = f"consensus: etcd\nbuild: {{patch_patroni: auto}}\nfailover: {preset}\n"
    return context(settings, cluster="name: kb, failsafe_mode: true")


@pytest.mark.parametrize(
    ("built_for", "preset", "supported"),
    [
        ("fast", "balanced", False),
        ("fast", "instant", False),
        ("balanced", "instant", False),
        ("balanced", "tolerant", True),
        ("instant", "balanced", True),
        ("balanced", "fast", True),
    ],
)
def test_timers_are_refused_if_the_image_lacks_their_patch(built_for, preset, supported):
    built = with_failsafe_mode(built_for).inventory
    lines = render("patroni/Dockerfile.j2", inventory=built).splitlines()
    labels = dict(shlex.split(line)[1].split("=") for line in lines if line.startswith("LABEL "))
    found = {"db-1": {DB_CONTAINERS.key: {"patroni": {"Config": {"Labels": labels}}}}}
    requirement = TimersSupported(with_failsafe_mode(preset))
    assert (compare(Placed("db-1", requirement), knowing(found, "db-1")).change is None) is supported


def test_timers_that_need_the_failsafe_patch_wait_for_a_run_without_limit():
    limited = with_failsafe_mode("balanced").limited_to(LIMITED.scope.selected)
    fast = {"ttl": 20, "loop_wait": 2, "retry_timeout": 5, "failsafe_mode": True}
    lines = without_db_1(right() | fast, limited).lines
    assert any(line.startswith("Patroni's timers are left unchanged") for line in lines)
    assert not any(line.startswith("ttl:") for line in lines)


def test_image_label_and_patch_match_the_minimum_ttl() -> None:
    smallest = next(each.ge for each in Timers.model_fields["ttl"].metadata if hasattr(each, "ge"))
    lines = render("patroni/Dockerfile.j2", inventory=context("failover: instant\n").inventory).splitlines()
    assert f"LABEL {LABEL_SMALLEST_TTL}={smallest}" in lines
    patch = (templates_directory() / "patroni/patches/short-ttl.patch").read_text()
    added = [line for line in patch.splitlines() if line.startswith("+")]
    assert [line for line in added if f"(config, 'ttl', {smallest})" in line]
    assert [line for line in added if f"min={smallest}," in line]


# --- replication lag limit -------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", ["quorum", "strict"])
@pytest.mark.parametrize("given", ["", "timers: {maximum_lag_on_failover: 5MB}\n"])
def test_lagging_replica_may_be_promoted_in_synchronous_modes(mode: str, given: str) -> None:
    """Patroni applies the lag limit in every mode, so after a bulk load no replica would be promoted."""
    assert lag_of(mode, given) > 1 << 45


def test_asynchronous_mode_uses_the_inventorys_maximum_lag() -> None:
    assert lag_of("off") == 1 << 20
    assert lag_of("off", "timers: {maximum_lag_on_failover: 5MB}\n") == 5 << 20


def lag_of(mode: str, more: str = "") -> int:
    inventory = parse(f"cluster: {{name: kb, synchronous: '{mode}'}}\n{more}{HOSTS}", "i.yaml")
    return int(patroni_service.build_dynamic_config(inventory, {})["maximum_lag_on_failover"])


# --- what drifts -----------------------------------------------------------------------------------------


def drift(change: Callable[[dict[str, Any]], object]) -> Comparison:
    config = right()
    change(config)
    return compare(Placed(CLUSTER, DynamicConfig(CONTEXT)), knowing(answers(config), CLUSTER))


@pytest.mark.parametrize(
    ("change", "line"),
    [
        (lambda c: c.update(ttl=60), "ttl: 60 → 20"),
        (lambda c: c.pop("failsafe_mode"), "failsafe_mode: none → True"),
        (
            lambda c: c["postgresql"]["parameters"].update(fsync="off"),
            "postgresql.parameters.fsync: off → none",
        ),
        (lambda c: c["postgresql"].pop("use_slots"), "postgresql.use_slots: none → True"),
    ],
)
def test_drift_of_each_setting_is_detected(change: Callable[[dict[str, Any]], object], line: str) -> None:
    found = drift(change)
    assert found.lines == (line,)
    assert found.impact is Impact.RELOAD


def test_undo_waits_for_a_primary(monkeypatch: pytest.MonkeyPatch) -> None:
    """The rollback sends the previous values, even if Raft has not committed the change yet."""
    config = right() | {"ttl": 60}
    known = knowing(answers(config), CLUSTER)
    change = compare(Placed(CLUSTER, DynamicConfig(CONTEXT)), known).change
    assert change
    looks = iter([knowing({}, CLUSTER), knowing({}, CLUSTER), known])
    runtime = Mock(
        facts=known, refresh_facts=lambda wanted: next(looks), poll=lambda seconds, some: iter([None] * 9)
    )
    sent = []
    monkeypatch.setattr(
        "kbpg.steps.resources.patroni.patch_dynamic_config", lambda runtime, *asked: sent.append(asked)
    )
    undo = DynamicConfig(CONTEXT).prepare_undo(runtime, change)
    assert undo
    undo(runtime)
    assert sent == [("db-2", {"ttl": 60})]


def test_pause_and_permanent_slots_are_not_drift() -> None:
    """kbpg neither sets nor removes a pause, or permanent slots, which hold a consumer's position."""
    assert drift(lambda c: c.update(pause=True, slots={"cdc": {"type": "logical"}})).change is None


@pytest.mark.parametrize(
    ("parameters", "impact"),
    [
        ({"work_mem": "1GB"}, Impact.RELOAD),
        ({"shared_buffers": "1GB"}, Impact.SWITCHOVER),
        ({"max_connections": 10}, Impact.SWITCHOVER),
        ({"max_connections": 9999}, Impact.RESTART),
        ({"max_connections": 9999, "work_mem": "1GB", "shared_buffers": "1GB"}, Impact.RESTART),
        (
            {"max_locks_per_transaction": 9999},
            Impact.RESTART,
        ),  # not set by kbpg: Patroni's default applies again
    ],
)
def test_impact_of_a_parameter_change(parameters: dict[str, Any], impact: Impact) -> None:
    config = right()
    config["postgresql"]["parameters"].update(parameters)
    found = answers(config)
    bounds = ("max_connections", "max_locks_per_transaction")
    settings = [("shared_buffers", "131072"), *((name, str(parameters.get(name, 64))) for name in bounds)]
    if "max_connections" not in parameters:
        settings[1] = ("max_connections", str(right()["postgresql"]["parameters"]["max_connections"]))
    found["db-2"][PrimarySettings(CONTEXT).settings.key] = tuple(settings)
    assert compare(Placed(CLUSTER, DynamicConfig(CONTEXT)), knowing(found, CLUSTER)).impact is impact


def test_changed_wal_level_restarts_every_node() -> None:
    """This depends only on pg_settings reporting the context `postmaster`, as PostgreSQL 16 does."""
    wanted = context("postgresql: {parameters: {wal_level: logical}}\n")
    found = answers(right())
    found["db-2"][PrimarySettings(wanted).settings.key] = (("wal_level", "replica"),)
    compared = compare(Placed(CLUSTER, DynamicConfig(wanted)), knowing(found, CLUSTER))
    assert compared.lines == ("postgresql.parameters.wal_level: replica → logical",)
    assert compared.impact is Impact.SWITCHOVER


def test_matching_configuration_is_unchanged() -> None:
    assert drift(lambda config: None).change is None
    wanted = right()["postgresql"]["parameters"]["max_connections"]
    as_text = drift(lambda c: c["postgresql"]["parameters"].update(max_connections=str(wanted)))
    assert as_text.change is None


# --- REST --------------------------------------------------------------------------------------------


class Patroni:
    """A REST API on 127.0.0.1 that records requests, and responds with a given status and text."""

    def __init__(self) -> None:
        self.asked: list[tuple[str, str, object, str]] = []
        self.answer: tuple[int, str] = (200, "")
        self.answers: Iterator[tuple[int, str]] = iter(())
        self.raw: bytes | None = None


@pytest.fixture
def patroni() -> Iterator[Patroni]:
    scenario = Patroni()

    class Api(BaseHTTPRequestHandler):
        def answer(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            login = b64decode(self.headers["Authorization"].removeprefix("Basic ")).decode()
            scenario.asked.append((self.command, self.path, json.loads(body), login))
            if scenario.raw is not None:
                self.wfile.write(scenario.raw)
                return
            status, text = next(scenario.answers, scenario.answer)
            self.send_response(status)
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text.encode())

        do_PATCH = do_POST = answer  # noqa: N815

        def log_message(self, format: str, *args: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Api) as server:
        thread = Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        scenario.port = server.server_address[1]  # type: ignore[attr-defined]
        yield scenario
        server.shutdown()
        thread.join()


def scenario(patroni: Patroni) -> dict[str, FakeHost]:
    services = {("127.0.0.1", 8008): ("127.0.0.1", patroni.port)}  # type: ignore[attr-defined]
    return {name: FakeHost(name, services=services) for name in DATABASES}


LOGIN = f"kbpg:{CREDENTIALS.rest_password.reveal()}"


def test_change_request_is_authenticated(patroni: Patroni) -> None:
    request_patroni_change(CONTEXT, scenario(patroni)["db-1"], "PATCH", "/config", {"ttl": 20})
    assert patroni.asked == [("PATCH", "/config", {"ttl": 20}, LOGIN)]


PAGE = """<!DOCTYPE HTML>
<html lang="en"><head><title>Error response</title></head><body><p>Error code: 409</p></body></html>"""
"""The page that http.server produces for `send_error`, which Patroni calls."""


@pytest.mark.parametrize(
    ("answer", "raw", "why"),
    [
        ((412, "no leader"), None, "db-1: Patroni rejected PATCH /config with HTTP 412: no leader"),
        ((400, PAGE), None, "db-1: Patroni rejected PATCH /config with HTTP 400"),
        (
            (409, PAGE),
            None,
            "db-1: Patroni has not completed PATCH /config, which may take effect later: Raft did not",
        ),
        (
            (503, PAGE),
            None,
            "db-1: Patroni has not completed PATCH /config, which may take effect later: Raft did not",
        ),
        ((200, ""), b"SSH-2.0-OpenSSH\r\n\r\n", "db-1: Patroni did not respond to PATCH /config: "),
        ((200, ""), b"", "db-1: Patroni did not respond to PATCH /config: "),
    ],
)
def test_failed_change_raises_host_error(
    answer: tuple[int, str], raw: bytes | None, why: str, patroni: Patroni
) -> None:
    patroni.answer, patroni.raw = answer, raw
    with pytest.raises(HostError) as caught:
        request_patroni_change(CONTEXT, scenario(patroni)["db-1"], "PATCH", "/config", {})
    assert caught.value.message.startswith(why)
    assert isinstance(caught.value, PatroniRefused) is ("rejected" in why)
    assert "<" not in caught.value.message
    assert CREDENTIALS.rest_password.reveal() not in "".join(caught.value.lines())


def test_unreachable_patroni_raises_host_error() -> None:
    with pytest.raises(HostError, match="db-1: could not send POST /reload to Patroni: "):
        request_patroni_change(CONTEXT, FakeHost("db-1"), "POST", "/reload", {})


class Looking:
    """The nodes' responses at each poll: whether PostgreSQL has reloaded its configuration."""

    def __init__(
        self, knowledge: Mapping[str, Mapping[str, object]], looks: Sequence[Mapping[str, object]]
    ) -> None:
        self._answers, self._looks = knowledge, iter(looks)
        self.knowledge = FactStore()
        for name, found in knowledge.items():
            self.knowledge.put(name, found)
        self.looked = 0

    def look(self, wanted: Mapping[str, Sequence[Fact[object]]]) -> None:
        if any(isinstance(fact, RaftFact) for facts in wanted.values() for fact in facts):
            return  # no node reports whether there is a quorum
        self.looked += 1
        loaded = next(self._looks)
        for name, facts in wanted.items():
            for fact in facts:
                if fact != NODE:
                    self.knowledge.put(name, {fact.key: loaded[name]})

    def runtime(self, place: str, hosts: Mapping[str, FakeHost]) -> Runtime:
        plain = runtime(place, hosts)
        return Runtime(
            place,
            hosts,
            plain.controller,
            CONTEXT,
            Facts(self.knowledge, place),
            self.look,
            lambda text: None,
        )


def fixed(patroni: Patroni, config: dict[str, Any], looks: Sequence[Mapping[str, object]]) -> Looking:
    resource = DynamicConfig(CONTEXT)
    looking = Looking(answers(config), looks)
    there = looking.runtime(CLUSTER, scenario(patroni))
    change = Change(resource.have(there.facts), resource.want(there.facts))
    with patch("kbpg.steps.resources.patroni.require_startable"):
        resource.fix(there, change)
    return looking


def everywhere(when: str, pending: bool = False) -> dict[str, object]:
    return dict.fromkeys(DATABASES, ((when, pending),))


def test_patroni_setting_is_waited_for_until_the_primary_reports_it(patroni: Patroni, clock) -> None:
    old = {**right(), "ttl": 60}
    looking = fixed(patroni, old, [everywhere("12:00"), {"db-2": old}, {"db-2": old}, {"db-2": right()}])
    assert patroni.asked == [("PATCH", "/config", {"ttl": 20}, LOGIN)]
    assert looking.looked == 4


def test_a_setting_that_raft_did_not_confirm_is_sent_again(patroni: Patroni, clock: Clock) -> None:
    """It may still take effect later, so reporting a failure would mislead the user."""
    patroni.answers = iter([(409, PAGE), (503, PAGE), (200, "")])
    fixed(patroni, {**right(), "ttl": 60}, [everywhere("12:00"), {"db-2": right()}])
    assert [body for _, _, body, _ in patroni.asked] == [{"ttl": 20}] * 3


def test_a_parameter_is_waited_for_until_every_node_has_read_it(patroni: Patroni, clock: Clock) -> None:
    config = right()
    config["postgresql"]["parameters"]["work_mem"] = "1GB"
    one_late = {**everywhere("12:01"), "db-3": (("12:00", False),)}
    silent = {**everywhere("12:01"), "db-3": ()}
    # Patroni does not report the pending restart there yet
    undecided = {**everywhere("12:01"), "db-3": (("12:01", True),)}
    looks = [everywhere("12:00"), everywhere("12:00"), one_late, silent, undecided, everywhere("12:01")]
    looking = fixed(patroni, config, looks)
    assert looking.looked == len(looks)
    wanted = right()["postgresql"]["parameters"]["work_mem"]
    assert wanted != "1GB"
    assert patroni.asked == [
        ("PATCH", "/config", {"postgresql": {"parameters": {"work_mem": wanted}}}, LOGIN)
    ]


def test_reload_timeout_is_not_an_error(patroni: Patroni, clock: Clock) -> None:
    """A value that is only written differently causes no reload. The comparison afterwards decides."""
    config = right()
    config["postgresql"]["parameters"]["work_mem"] = "1GB"
    looking = fixed(patroni, config, itertools.repeat(everywhere("12:00")))  # type: ignore[arg-type]
    assert looking.looked > 1


# --- restarts ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("role", "pending", "impact"),
    [("replica", False, None), ("replica", True, Impact.RESTART), ("primary", True, Impact.SWITCHOVER)],
)
def test_impact_of_a_pending_restart(role: str, pending: bool, impact: Impact | None) -> None:
    facts = knowing({"db-1": {NODE.key: status(role, pending)}}, "db-1")
    found = compare(Placed("db-1", PendingRestart(CONTEXT)), facts)
    assert (found.impact if found.change else None) is impact


def test_pending_restart_of_an_unresponsive_node_is_unknown() -> None:
    assert compare(Placed("db-1", PendingRestart(CONTEXT)), knowing({}, "db-1")).is_unknown


def test_restart_is_requested_on_the_node_itself(patroni: Patroni) -> None:
    there = runtime("db-3", scenario(patroni))
    PendingRestart(CONTEXT).fix(there, Change({"pending restart": True}, {"pending restart": False}))
    assert patroni.asked == [("POST", "/restart", {"timeout": 90}, LOGIN)]


def leading(setting: str, pending: bool = True) -> dict[str, dict[str, object]]:
    """Return a cluster whose primary, db-2, runs with this max_connections while 200 is configured."""
    found = answers({"postgresql": {"parameters": {"max_connections": 200}}})
    found["db-2"][NODE.key] = status("primary", pending)
    found["db-2"][PrimarySettings(CONTEXT).settings.key] = (("max_connections", setting),)
    found["db-1"][NODE.key] = status("replica", pending)
    return found


@pytest.mark.parametrize(
    ("place", "setting", "impact"),
    [
        ("db-2", "100", Impact.SWITCHOVER),
        ("db-2", "200", Impact.SWITCHOVER),
        ("db-2", "250", Impact.RESTART),
        ("db-1", "250", Impact.RESTART),
    ],
)
def test_lowering_max_connections_restarts_the_primary_in_place(
    place: str, setting: str, impact: Impact
) -> None:
    found = compare(Placed(place, PendingRestart(CONTEXT)), knowing(leading(setting), place))
    assert found.impact is impact
    said = (
        "lowering max_connections restarts the primary without a switchover; PgBouncer clients wait meanwhile"
    )
    assert (said in found.lines) is (place == "db-2" and setting == "250")


@pytest.mark.parametrize("resource", [DynamicConfig, PendingRestart])
@pytest.mark.parametrize(
    ("setting", "count", "refused"),
    [(None, 1, True), (0, 1, True), (1, 2, True), (None, 0, False), (2, 2, False), (5, 5, False)],
)
def test_max_prepared_transactions_is_not_lowered_below_their_number(
    resource: type[DynamicConfig | PendingRestart], setting: int | None, count: int, refused: bool
) -> None:
    found = leading("200")
    found["db-2"][PrimarySettings(CONTEXT).settings.key] = (("max_prepared_transactions", "5"),)
    key = f"rows:{CONTEXT.superuser_login()}:prepared transactions"
    found["db-2"][key] = [(f"order-{number}", "shop", 9, False) for number in range(count)]
    settings = f"postgresql: {{parameters: {{max_prepared_transactions: {setting}}}}}\n" * (
        setting is not None
    )
    there = runtime("db-1", {name: FakeHost(name) for name in found}, found, settings=settings)
    text = "\n".join(resource(there.context).obstacles(there))
    assert bool(text) is refused
    assert ("""psql -c "rollback prepared 'order-0'" -- -v ON_ERROR_STOP=1 -d shop""" in text) is refused


def test_primary_restart_has_a_checkpoint_and_a_failover_timeout(
    patroni: Patroni, monkeypatch: pytest.MonkeyPatch
) -> None:
    written: list[str] = []
    monkeypatch.setattr(restart, "prepare_shutdown", lambda runtime, leader: written.append(leader) or 0.0)
    there = runtime("db-2", scenario(patroni), leading("250"))
    PendingRestart(CONTEXT).fix(there, Change({"pending restart": True}, {"pending restart": False}))
    assert patroni.asked == [("POST", "/restart", {"timeout": 90}, LOGIN)]
    assert written == ["db-2"]


def test_a_node_that_a_switchover_has_restarted_is_left_alone(patroni: Patroni) -> None:
    there = runtime("db-2", scenario(patroni), leading("200", pending=False))
    PendingRestart(CONTEXT).fix(there, Change({"pending restart": True}, {"pending restart": False}))
    assert patroni.asked == []


def test_restart_is_retried_while_patroni_is_busy(patroni: Patroni, clock: Clock) -> None:
    patroni.answers = iter(
        [(503, "demote already in progress"), (503, "follow already in progress"), (200, "")]
    )
    PendingRestart(CONTEXT).fix(runtime("db-3", scenario(patroni)), Change({"pending restart": True}, {}))
    assert len(patroni.asked) == 3


@pytest.mark.usefixtures("clock")
def test_rejected_restart_is_reported(patroni: Patroni, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kbpg.cluster.restart.REJOIN_TIMEOUT", 0.5)  # each attempt is a real request
    patroni.answers = itertools.repeat((503, "demote already in progress"))
    with pytest.raises(
        HostError, match="Patroni rejected POST /restart with HTTP 503: demote already in progress"
    ):
        PendingRestart(CONTEXT).fix(runtime("db-3", scenario(patroni)), Change({"pending restart": True}, {}))


def restarting(patroni: Patroni, *states: str) -> Runtime:
    """Return a replica, db-3, that was started at noon and goes through these states.

    Patroni reports that the restart failed, because it did not wait for it to finish.
    """
    patroni.answers = iter([(503, "restart failed")])
    before = replace(NODE.parse(200, {"state": "running", "role": "replica"}), started="12:00")
    views = iter(
        [before, before, before, *(replace(before, state=state, started="12:05") for state in states)]
    )
    there = runtime("db-3", scenario(patroni))

    def look(wanted: Mapping[str, Sequence[Fact[object]]]) -> None:
        if NODE in wanted.get("db-3", ()):
            there.facts._knowledge.put("db-3", {NODE.key: next(views)})

    return replace(there, refresh=look)


def test_a_replica_that_still_replays_is_waited_for(patroni: Patroni, clock: Clock) -> None:
    there = restarting(patroni, "starting", "starting", "running")
    restart.restart_postgresql(there)
    assert there.facts.get(NODE).state == "running"
    assert len(patroni.asked) == 1


def test_replica_that_fails_to_start_raises_host_error(patroni: Patroni, clock: Clock) -> None:
    with pytest.raises(HostError, match="restart failed") as caught:
        restart.restart_postgresql(restarting(patroni, "starting", "start failed"))
    assert caught.value.hint == "kbpg logs --host db-3 patroni"


@pytest.mark.parametrize(
    ("place", "setting", "advised"), [("db-1", "250", True), ("db-2", "250", False), ("db-1", "100", False)]
)
def test_hint_for_a_replica_that_needs_the_primary_restarted_first(
    place: str, setting: str, advised: bool
) -> None:
    said = PendingRestart(CONTEXT).failure_hint(knowing(leading(setting), place))
    why = "a replica cannot lower max_connections until the primary has been restarted"
    assert said == (f"{why}: run again without --host" if advised else None)
