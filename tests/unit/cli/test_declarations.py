"""What commands declare: its registration, its enforcement by the real session, and its page in the manual."""

import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import typer
import yaml
from script.command_restrictions import TABLES, render_markdown
from tests.fakes.command_line import declared_needs
from tests.unit.cli.conftest import INVENTORY
from tests.unit.cli.test_outdated_files import hosts  # noqa: F401 (fixture)

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.capabilities.sites.state import SiteReport
from kbpg.cli.app import build_root_command
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_group, command_with_subcommands
from kbpg.cli.session import UserInteraction, open_session
from kbpg.common.errors import Refused
from kbpg.engine.capability import Capabilities, Capability, CommandEntry
from kbpg.engine.needs import NO_SESSION, Access, Needs, Situation
from kbpg.engine.options import Options

PAGE = Path(__file__).parents[3] / "docs" / "command-restrictions.md"
NEW_COMMAND = Needs(Access.CONFIGURE)
SOURCE = SiteReport(writable=True)
STANDBY = SiteReport(standby=True)
FENCED = SiteReport(fenced=True)


@pytest.fixture
def register(monkeypatch):
    """Return a function that adds an app to kbpg as the command `new`, and returns the root command."""

    def add(app):
        monkeypatch.setitem(sys.modules, "new_command", SimpleNamespace(app=app))
        entry = CommandEntry("new", "new_command", "a new command", before="pause")
        return build_root_command(
            Capabilities((*CAPABILITIES.members, Capability(commands=(entry,), hooks={})))
        )

    return add


def test_a_command_without_a_declaration_cannot_be_registered(register):
    app = command_group()
    app.command("new")(lambda: None)
    with pytest.raises(TypeError, match="kbpg new does not declare its needs"):
        register(app).commands["new"]


@pytest.mark.parametrize("undeclared", ["new", "new undo"])
def test_a_command_and_its_subcommand_each_need_a_declaration(register, undeclared):
    functions = {path: declares(NO_SESSION)(lambda: None) for path in ("new", "new undo")}
    functions[undeclared] = lambda: None
    app = command_with_subcommands()
    app.callback()(functions["new"])
    app.command("undo")(functions["new undo"])
    with pytest.raises(TypeError, match=f"kbpg {undeclared} does not declare its needs"):
        register(app).commands["new"]


@pytest.mark.usefixtures("hosts")
def test_a_command_writes_only_with_the_needs_that_it_declares(register):
    app = command_group()
    opened = []

    @app.command("new")
    @declares(NEW_COMMAND)
    def new(ctx: typer.Context):
        for needs in (NEW_COMMAND, NEW_COMMAND.also_despite(Situation.UPGRADE)):
            with open_session(ctx.obj, "new", needs):
                opened.append(needs)

    with pytest.raises(TypeError, match="has not declared"):
        register(app).main(["new"], standalone_mode=False, obj=Options(capabilities=CAPABILITIES))
    assert opened == [NEW_COMMAND]


def test_a_change_is_refused_in_every_situation_by_default():
    assert [each for each in Situation if not NEW_COMMAND.is_refused_by(each)] == []


@pytest.fixture
def open_at(request, monkeypatch):
    """Return a function that opens a session at a site whose nodes give this report, and returns its messages."""
    request.getfixturevalue("hosts")
    own = yaml.safe_load(INVENTORY) | {"site": {"name": "a", "peer": "b/inventory.yaml"}}
    peer = own | {
        "site": {"name": "b", "peer": "../inventory.yaml"},
        "credentials": "../credentials/postgres.env",
        "db": [{"name": "far", "address": "192.0.2.121"}],
        "proxies": [{"name": "near", "address": "192.0.2.122"}],
    }
    Path("inventory.yaml").write_text(yaml.safe_dump(own))
    Path("b").mkdir()
    Path("b/inventory.yaml").write_text(yaml.safe_dump(peer))

    def open_with(report, needs):
        messages = []
        monkeypatch.setattr("kbpg.capabilities.sites.restrictions.site_report", lambda context, facts: report)
        with open_session(
            Options(capabilities=CAPABILITIES), "any name", needs, UserInteraction(warn=messages.append)
        ):
            return "\n".join(messages)

    return open_with


@pytest.mark.parametrize(
    "command", ["backup", "restore", "import start", "slots drop", "drill", "validate", "failover"]
)
def test_commands_that_need_the_source_are_refused_at_the_standby(open_at, command):
    open_at(SOURCE, declared_needs(command))
    with pytest.raises(Refused, match="site a is the standby"):
        open_at(STANDBY, declared_needs(command))


@pytest.mark.parametrize("command", ["apply-all", "config set", "switchover", "reinit", "credentials rotate"])
def test_commands_for_either_role_are_refused_at_a_fenced_site(open_at, command):
    open_at(STANDBY, declared_needs(command))
    with pytest.raises(Refused, match="site a is fenced"):
        open_at(FENCED, declared_needs(command))


@pytest.mark.parametrize(
    "command", ["status", "site rejoin", "access revoke", "credentials replace-ca", "destroy"]
)
def test_a_fenced_site_can_be_inspected_rejoined_secured_and_removed(open_at, command):
    open_at(FENCED, declared_needs(command))


def test_a_restore_at_the_source_announces_that_the_standby_must_rejoin(open_at):
    assert "site rejoin" in open_at(SOURCE, declared_needs("restore"))
    assert "site rejoin" not in open_at(SOURCE, declared_needs("backup"))


@pytest.fixture
def empty_site(monkeypatch):
    monkeypatch.setattr(
        "kbpg.capabilities.sites.restrictions.is_cluster_initialized", lambda context, facts: False
    )
    return replace(SOURCE, paired=False)


def test_empty_hosts_with_a_site_get_images_but_no_restored_cluster(open_at, empty_site):
    open_at(empty_site, declared_needs("images load"))
    with pytest.raises(Refused, match="can only become the standby"):
        open_at(empty_site, declared_needs("restore"))


def test_the_page_in_the_manual_is_current():
    regenerate = "python script/command_restrictions.py > docs/command-restrictions.md"
    assert PAGE.read_text(encoding="utf-8") == render_markdown(CAPABILITIES), regenerate


def test_the_page_has_a_column_for_every_situation():
    assert {situation for columns in TABLES.values() for situation in columns.values()} == set(Situation)
