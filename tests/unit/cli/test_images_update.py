"""`kbpg images update`: what it edits, records, rolls out and prints for each result of the builds."""

import json
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from tests.fakes.small_cluster import HOSTS, context

from kbpg.__main__ import run_command_line
from kbpg.cli import session_setup
from kbpg.cli.operating import images as command
from kbpg.cluster.records.image_updates import ImageUpdates
from kbpg.common.errors import KbpgError
from kbpg.inventory.load import load
from kbpg.operations import images
from kbpg.operations.images import Builds, PackageChange

INVENTORY = f"cluster: {{name: kb}}\n{HOSTS}"
IMAGES = ("node", "proxy")


def spec(name):
    return SimpleNamespace(name=name, inputs=f"inputs of {name}")


def assert_recorded(update, expected, checked):
    update.record.assert_called_once()
    (found,) = update.record.call_args.args
    assert list(found.checks) == checked
    assert found.model_copy(update={"checks": {}}) == expected


@pytest.fixture
def update(monkeypatch, tmp_path):
    """Until a test changes `builds`, no image has new software."""
    monkeypatch.chdir(tmp_path)
    Path("inventory.yaml").write_text(INVENTORY)
    session = Mock(context=context())
    session.records.record.images = ImageUpdates()
    found = SimpleNamespace(
        builds=Builds(unchanged=set(IMAGES)),
        roll_out=Mock(return_value=0),
        record=session.records.record_image_updates,
    )
    monkeypatch.setattr(session_setup, "open_session_with_spinner", lambda *_: nullcontext(session))
    monkeypatch.setattr(session_setup, "runtime_for_session", Mock())
    monkeypatch.setattr(command.ContainerRollout, "hosts_with_other_images", lambda *_: [])
    monkeypatch.setattr(command, "_roll_out", found.roll_out)
    monkeypatch.setattr(images, "build_revision", lambda *_, pull: found.builds)
    monkeypatch.setattr(images, "cluster_images", lambda _: {name: (spec(name), []) for name in IMAGES})
    monkeypatch.setattr(images, "image_groups", lambda _: [(name,) for name in IMAGES])
    return found


def assert_nothing_was_changed(update):
    assert Path("inventory.yaml").read_text() == INVENTORY
    update.roll_out.assert_not_called()


def test_without_new_software_nothing_is_confirmed_or_changed(update, capsys):
    assert run_command_line(["images", "update"]) == 0
    output = capsys.readouterr()
    assert "the images are up to date; nothing was restarted" in output.err
    assert output.out == ""
    assert_nothing_was_changed(update)
    assert_recorded(update, ImageUpdates(), checked=["node", "proxy"])


def test_without_new_software_the_json_is_that_of_an_empty_run(update, capsys):
    assert run_command_line(["images", "update", "--json"]) == 0
    document = json.loads(capsys.readouterr().out)
    assert (document["failed"], document["outcomes"], document["counts"]) == (False, [], {})
    assert_nothing_was_changed(update)


def test_a_failed_build_is_not_reported_as_up_to_date(update, capsys):
    update.builds = Builds(failures={"node": KbpgError("no source offers lib")}, unchanged={"proxy"})
    assert run_command_line(["images", "update"]) == 1
    errors = capsys.readouterr().err
    assert "could not build an update of node" in errors
    assert "up to date" not in errors
    assert_nothing_was_changed(update)
    assert_recorded(update, ImageUpdates(not_built={"node": "no source offers lib"}), checked=["proxy"])


def test_new_software_is_rolled_out_only_after_confirmation(update, capsys):
    update.builds = Builds([PackageChange("node", "lib", "1", "2")], unchanged={"proxy"})
    assert run_command_line(["images", "update"]) == 1
    assert "lib: 1 → 2" in capsys.readouterr().err
    assert_nothing_was_changed(update)

    assert run_command_line(["images", "update", "--yes"]) == 0
    revision = load(Path("inventory.yaml")).build.revision
    assert_recorded(update, ImageUpdates(build_revision=revision, current={"proxy": ""}), checked=["proxy"])
    update.roll_out.assert_called_once()
