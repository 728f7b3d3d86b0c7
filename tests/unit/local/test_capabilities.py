"""The capabilities' declarations."""

import importlib
import pkgutil
import subprocess
import sys
from collections import Counter

import pytest
from tests.fakes.small_cluster import context
from tests.fakes.steps import ALL_STEPS
from tests.unit.local.test_layers import PACKAGES

import kbpg
from kbpg.capabilities.cdc.slots import UPGRADE_SLOT_PREFIX
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.app import CORE_COMMANDS, help_sections
from kbpg.engine.capability import Capabilities, Capability, HookKind, Hooks
from kbpg.engine.context import Context
from kbpg.engine.options import Options
from kbpg.on_host.migration import UPGRADE
from kbpg.steps.hooks import InstallHooks


def test_every_command_has_its_own_name_and_a_place_in_the_help():
    declared = [*CORE_COMMANDS.values(), CAPABILITIES.commands]
    shown = {name for section in help_sections(CAPABILITIES).values() for name in section}
    assert sorted(entry.name for entries in declared for entry in entries) == sorted(shown)


def test_steps_are_numbered_in_order():
    assert [step.number for step in ALL_STEPS] == list(range(len(ALL_STEPS)))


def test_every_hook_is_declared():
    """The core would never call one that is not."""
    defined = {
        value
        for module in pkgutil.walk_packages(kbpg.__path__, "kbpg.")
        if module.name.split(".")[1] == "capabilities"
        for value in hooks_in(module.name)
    }
    assert defined == {location for each in CAPABILITIES.members for location in each.hooks.values()}

    classes = Hooks.__subclasses__()
    assert Counter(each.kind for each in classes) == Counter(HookKind)
    assert sum(len(CAPABILITIES.hooks(each)) for each in classes) == len(defined)


def hooks_in(module):
    members = vars(importlib.import_module(module))
    return [f"{module}:{name}" for name, value in members.items() if isinstance(value, Hooks)]


def test_hooks_of_another_kind_are_an_error():
    mistaken = Capability(hooks={HookKind.INSTALL: "kbpg.capabilities.backup.cli.hooks:HOOKS"})
    with pytest.raises(TypeError, match="not an instance of InstallHooks"):
        Capabilities((mistaken,)).hooks(InstallHooks)


def test_capabilities_have_no_default():
    """Without the hooks of `backup`, a run would stop WAL archiving."""
    given = context()
    with pytest.raises(TypeError, match="capabilities"):
        Context(given.inventory, given.credentials, pki=given.pki)
    with pytest.raises(TypeError, match="capabilities"):
        Options()


def test_cdc_recognizes_the_slots_of_an_upgrade():
    assert UPGRADE_SLOT_PREFIX == UPGRADE


@pytest.mark.external
def test_the_list_imports_only_declarations():
    script = (
        "import sys, kbpg.capabilities.registry; print(*(m for m in sys.modules if m.startswith('kbpg.')))"
    )
    loaded = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    packages = {"kbpg.engine", *(f"kbpg.capabilities.{name}" for name in PACKAGES)}
    declarations = {f"{package}.capability" for package in packages}
    assert set(loaded) == {"kbpg.capabilities", "kbpg.capabilities.registry", *packages, *declarations}
