"""`--cut-transactions`: which commands take it, and the command that a refusal prints."""

import shlex
from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.fakes.client_traffic import session_row
from tests.fakes.command_line import parse, required_words, root_command
from tests.fakes.running_cluster import INVENTORY, RunningCluster
from tests.fakes.small_cluster import Value, ValueFact, answer_value, stage
from tests.lab.planned_work import PLANNED_WORK, TESTED_ELSEWHERE

from kbpg.__main__ import run_command_line
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.building import config as config_cli
from kbpg.cli.declarations import runnable_commands, takes_lock
from kbpg.cli.operating import images as images_cli
from kbpg.cli.operating import reboot as reboot_cli
from kbpg.cli.options import COMMANDS_THAT_CUT, redact_arguments
from kbpg.cli.session import read_context
from kbpg.cluster.session_rule import require_short_transactions
from kbpg.common.secret import MASK
from kbpg.credentials import certificate_store, file
from kbpg.engine.model import STOPS_PRIMARY, Impact, Step
from kbpg.engine.options import CUT_TRANSACTIONS_FLAG, Options


def typed_options(words, **settings):
    return Options(words=redact_arguments(words), capabilities=CAPABILITIES, **settings)


def all_commands():
    root = root_command()
    return {
        path: command
        for name in root.list_commands(None)
        for path, command in runnable_commands(root.get_command(None, name), name)
    }


def test_every_command_that_takes_the_lock_accepts_the_flag():
    locking = {path: command for path, command in all_commands().items() if takes_lock(command)}
    assert locking.keys() > COMMANDS_THAT_CUT
    for path, command in locking.items():
        words = [*path.split(), *required_words(command), CUT_TRANSACTIONS_FLAG]
        assert parse(words).obj.cut_transactions, path


def test_the_help_lists_the_flag_for_exactly_the_commands_that_cut():
    listing = {
        path
        for path, command in all_commands().items()
        if any(CUT_TRANSACTIONS_FLAG in param.opts and not param.hidden for param in command.params)
    }
    assert listing == COMMANDS_THAT_CUT


@pytest.mark.parametrize(
    ("typed", "printed"),
    [
        ("restart --yes", "restart --yes --cut-transactions"),
        ("-i 'my site.yaml' switchover", "-i 'my site.yaml' switchover --cut-transactions"),
        ("config set -- 'search_path=a, b'", "config set --cut-transactions -- 'search_path=a, b'"),
    ],
)
def test_the_printed_command_is_the_typed_one_with_the_flag(typed, printed):
    assert typed_options(shlex.split(typed)).cut_command == f"kbpg {printed}"
    assert parse(shlex.split(printed)).obj.cut_transactions


def test_the_printed_command_does_not_set_a_masked_value():
    words = ["config", "set", "max_files_per_process=1100", "archive_command=push --token=hush"]
    command = typed_options(words).cut_command
    assert "hush" not in command
    assert f"archive_command={MASK}" not in command


def test_a_continuation_keeps_the_inventory_and_the_consent():
    options = typed_options(["images", "update"], chosen=Path("b.yaml"), yes=True).continued_by("apply-all")
    assert options.cut_command == "kbpg -i b.yaml apply-all --yes --cut-transactions"


@pytest.fixture
def cluster(tmp_path, monkeypatch, clock):
    monkeypatch.chdir(tmp_path)
    Path("inventory.yaml").write_text(INVENTORY)
    context, _ = read_context(Options(capabilities=CAPABILITIES))
    file.write(context.inventory.credentials_path, file.render(context.credentials, None))
    certificate_store.write(context.pki, certificate_store.load(context.inventory.pki_path))
    cluster = RunningCluster(monkeypatch, clock)
    cluster.sessions = lambda: [session_row(600 + clock.now)]
    return cluster


def printed_command(capsys):
    printed = "".join(capsys.readouterr())
    assert "db-1: pid 71 " in printed
    return printed.partition("terminate such transactions: kbpg ")[2].splitlines()[0]


@pytest.mark.parametrize("line", ["restart --yes", "switchover --yes"])
def test_a_command_is_refused_with_nothing_restarted_and_its_printed_command_succeeds(
    cluster, capsys, monkeypatch, line
):
    assert run_command_line(line.split()) == 1
    assert cluster.events == []
    monkeypatch.setattr(
        "kbpg.cluster.session_rule.terminate_transactions", lambda *_: setattr(cluster, "sessions", tuple)
    )
    assert run_command_line(shlex.split(printed_command(capsys))) == 0
    assert cluster.primary != "db-1"


def test_a_reboot_is_refused_before_the_first_host(cluster, capsys, monkeypatch):
    monkeypatch.setattr(reboot_cli.operation, "reboot", lambda *_, **__: pytest.fail("a host was rebooted"))
    assert run_command_line(["reboot", "--host", "db-1,db-2", "--yes"]) == 1
    assert printed_command(capsys) == "reboot --host db-1,db-2 --yes --cut-transactions"


def test_a_reboot_that_is_refused_later_continues_with_the_remaining_hosts(cluster, capsys, monkeypatch):
    def reboot(runtime, *_, **__):
        if runtime.place == "db-1":
            require_short_transactions(runtime, STOPS_PRIMARY)
        cluster.sessions = long_transaction

    long_transaction = cluster.sessions
    cluster.sessions = tuple
    monkeypatch.setattr(reboot_cli.operation, "reboot", reboot)
    assert run_command_line(["reboot", "--host", "db-1,db-2", "--upgrade-packages", "--yes"]) == 1
    assert printed_command(capsys) == "reboot --host db-1 --upgrade-packages --yes --cut-transactions"


def test_a_rollout_of_images_continues_without_another_build(monkeypatch):
    apply = Mock()
    monkeypatch.setattr(images_cli, "apply_and_print", apply)
    images_cli._roll_out(typed_options(["images", "update"]), "images update")
    assert apply.call_args.args[0].cut_command == "kbpg apply-all --cut-transactions"


def set_restarting_parameter(cluster, monkeypatch, fix=None):
    """Run `config set` with one resource that switches over, and return that resource."""
    resource = Value("setting", impact=Impact.SWITCHOVER, fix=fix)
    step = Step(2, "settings", "", lambda _: [stage(("db-1", resource))])
    cluster.hosts["db-1"].answers[ValueFact] = answer_value
    monkeypatch.setattr(config_cli.config, "steps_for_settings", lambda _: (step,))
    monkeypatch.setattr(config_cli.config, "validate_settings", lambda *_: {})
    monkeypatch.setattr("kbpg.engine.canary.WriteCanary.start", lambda _: None)
    assert run_command_line(["config", "set", "max_files_per_process=1100", "--yes"]) == 1
    return resource


def test_config_set_is_refused_before_the_inventory_is_written(cluster, monkeypatch, capsys):
    resource = set_restarting_parameter(cluster, monkeypatch)
    assert (Path("inventory.yaml").read_text(), resource.places) == (INVENTORY, [])
    assert printed_command(capsys) == "config set max_files_per_process=1100 --yes --cut-transactions"


def test_config_set_is_not_rolled_back_after_a_late_refusal(cluster, monkeypatch, capsys):
    def fix(runtime, change):
        cluster.sessions = long_transaction
        require_short_transactions(runtime, STOPS_PRIMARY)

    long_transaction = cluster.sessions
    cluster.sessions = tuple
    resource = set_restarting_parameter(cluster, monkeypatch, fix)
    assert resource.places == ["db-1"]
    assert "max_files_per_process: 1100" in Path("inventory.yaml").read_text()
    printed = capsys.readouterr().err
    assert "has the new settings, but they are not in effect on every host yet" in printed
    assert "kbpg config set max_files_per_process=1100 --yes --cut-transactions" in printed


def test_every_command_that_lists_the_option_is_in_the_table_of_planned_work():
    assert {each.command for each in PLANNED_WORK} | TESTED_ELSEWHERE.keys() == COMMANDS_THAT_CUT
