"""The capabilities' declarations."""

from __future__ import annotations

import subprocess
import sys

from kbpg.capabilities import CAPABILITIES
from kbpg.capability import Capability
from kbpg.cli.app import CORE_COMMANDS, HELP_SECTIONS
from kbpg.steps import ALL


def test_every_command_has_its_own_name_and_a_place_in_the_help():
    declared = [*CORE_COMMANDS.values(), *(each.commands for each in CAPABILITIES)]
    shown = {name for section in HELP_SECTIONS.values() for name in section}
    assert sorted(entry.name for entries in declared for entry in entries) == sorted(shown)


def test_steps_are_numbered_in_order():
    assert [step.number for step in ALL] == list(range(len(ALL)))


def test_no_capability_misspells_a_hook():
    assert [name for each in CAPABILITIES for name in dir(each) if name not in dir(Capability())] == []


def test_the_list_imports_only_declarations():
    script = (
        "import sys, kbpg.capabilities; print(*(name for name in sys.modules if name.startswith('kbpg.')))"
    )
    loaded = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    declarations = {type(each).__module__ for each in CAPABILITIES}
    packages = {name.rpartition(".")[0] for name in declarations}
    assert set(loaded) - declarations - packages == {"kbpg.capability", "kbpg.capabilities"}
