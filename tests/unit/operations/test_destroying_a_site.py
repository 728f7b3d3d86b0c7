"""With two sites, the cluster's name alone deletes only a site that the other does not need."""

import io
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from tests.fakes.small_cluster import context
from tests.fakes.two_sites import write_inventories

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.capabilities.sites.operation_hooks import identify
from kbpg.capabilities.sites.state import SiteReport
from kbpg.cli.console import Console
from kbpg.cli.operating import destroy as command
from kbpg.common.errors import Refused
from kbpg.engine.options import Options
from kbpg.inventory.load import load
from kbpg.operations.uninstall import RemovalOptions

SOURCE = SiteReport(writable=True)
STANDBY = SiteReport(standby=True, peer_writable=True)
FENCED = SiteReport(fenced=True, peer_writable=True)


@pytest.fixture
def destroy(tmp_path, monkeypatch):
    """Return a function that returns whether the data was deleted. Each of its `readings` has the nodes' reports."""
    inventory = load(write_inventories(tmp_path)[0])
    for name in ("runtime_for_session", "uninstall", "format_removal_plan"):
        monkeypatch.setattr(command, name, MagicMock())
    monkeypatch.setattr(command, "why_not_destroy", lambda *_: None)

    def run(confirm, *readings):
        targets = [command.Target(inventory, identify(inventory, each)) for each in readings]
        monkeypatch.setattr(command, "_read_target", MagicMock(side_effect=[targets[0], targets[-1]]))
        command.uninstall.reset_mock()
        wanted = RemovalOptions(with_data=True, force=True)
        with suppress(Refused):
            command._confirm_and_destroy(
                SimpleNamespace(),
                Console(mask=str),
                Options(yes=True, capabilities=CAPABILITIES),
                wanted,
                confirm,
            )
        return command.uninstall.destroy.called

    return run


@pytest.mark.parametrize(
    ("reports", "accepted"),
    [
        ([STANDBY], {"kb", "kb/a/standby"}),
        ([FENCED], {"kb", "kb/a/fenced"}),
        ([SOURCE], {"kb/a/source"}),
        ([STANDBY, SOURCE], {"kb/a/source"}),
        ([], {"kb/a/unknown"}),
        ([SiteReport(standby=True)], {"kb/a/standby"}),
        ([SiteReport(fenced=True)], {"kb/a/fenced"}),
    ],
)
def test_which_names_confirm(destroy, reports, accepted):
    names = [f"kb/{site}/{role}" for site in "ab" for role in ("source", "standby", "fenced", "unknown")]
    assert {name for name in (None, "kb", *names) if destroy(name, reports)} == accepted


def test_a_wrong_name_is_refused_before_force_is_suggested(destroy, monkeypatch):
    monkeypatch.setattr(command, "why_not_destroy", MagicMock())
    assert not destroy("kb", [SOURCE])
    command.why_not_destroy.assert_not_called()


@pytest.mark.parametrize(("later", "deleted"), [(STANDBY, True), (SOURCE, False)])
def test_the_role_is_read_again_after_the_prompt(destroy, monkeypatch, capsys, later, deleted):
    terminal = io.StringIO("kb/a/standby\n")
    terminal.isatty = lambda: True
    monkeypatch.setattr("sys.stdin", terminal)
    assert destroy(None, [STANDBY], [later]) is deleted
    assert 'type "kb/a/standby"' in capsys.readouterr().err


def test_paired_hosts_count_even_if_the_inventory_has_no_site():
    inventory = context().inventory
    assert identify(inventory, [SiteReport(paired=False)]) is None
    assert command.Target(inventory, identify(inventory, [SOURCE])).confirmations == ("kb/unnamed/source",)
