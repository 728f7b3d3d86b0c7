"""The controller's units, as systemd reads them."""

import codecs
import os
import re
import shutil
import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.fakes.pki_scenario import inventory
from tests.fakes.small_cluster import HOSTS
from tests.lab.systemd import running_timer

from kbpg.__main__ import run_command_line
from kbpg.capabilities.maintenance.cli_units import render_units

SECTIONS = "maintenance: {days: [sun], start: '04:00'}\nmonitoring: {}\n"
HOSTILE = "a b%h ${HOME} \"'\\é;"


def write_units(directory, *options):
    file = directory / HOSTILE / "inventory.yaml"
    file.parent.mkdir(exist_ok=True)
    file.write_text(f"cluster: {{name: kb}}\n{SECTIONS}{HOSTS}")
    return run_command_line(["-i", str(file), "maintenance", "units", str(directory / "units"), *options])


@given(st.text(st.characters(codec="utf-8", exclude_characters="\0")))
def test_any_value_stays_one_word_on_one_line(value):
    text = render_units(inventory(SECTIONS), None, {"A": value})[0].text
    word = re.search(r'^Environment=("[^"\n]*"|[^\s"\']*)\nExecStart', text, re.MULTILINE)[1]
    assert codecs.escape_decode(word.strip('"') % ())[0] == os.fsencode(f"A={value}")


@pytest.mark.external
@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="systemd is not installed")
def test_systemd_finds_no_mistake(tmp_path):
    assert write_units(tmp_path) == 0
    units = list((tmp_path / "units").iterdir())
    assert len(units) == 3
    verified = subprocess.run(
        ["systemd-analyze", "verify", *units], capture_output=True, text=True, check=True
    )
    assert "kbpg" not in verified.stderr


@pytest.mark.external
def test_the_timer_passes_hostile_paths_unchanged(tmp_path, monkeypatch):
    program = tmp_path / f"{HOSTILE}.sh"
    program.write_text('#!/bin/sh\nprintf "%s\\n" "$KBPG_AGE_IDENTITY" "$5"\n')
    program.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(program))
    monkeypatch.setenv("KBPG_AGE_IDENTITY", str(program))
    assert write_units(tmp_path, "--user") == 0
    with running_timer(tmp_path / "units", "kbpg-maintenance-kb") as service:
        assert service.await_exit_code(120) == "0", str(service)
    assert str(service).splitlines() == [str(program), str(tmp_path / HOSTILE / "inventory.yaml")]


def test_a_private_key_stays_out_of_the_units(tmp_path, monkeypatch):
    monkeypatch.setenv("KBPG_AGE_IDENTITY", "AGE-SECRET-KEY-1" + "Q" * 400)
    assert write_units(tmp_path) == 0
    assert not any("AGE" in unit.read_text() for unit in (tmp_path / "units").iterdir())


def test_an_edited_unit_is_replaced_only_with_yes(tmp_path):
    write_units(tmp_path)
    timer = tmp_path / "units" / "kbpg-maintenance-kb.timer"
    timer.write_text("mine")
    assert write_units(tmp_path) != 0
    assert timer.read_text() == "mine"
    assert write_units(tmp_path, "--yes") == 0
    assert "[Timer]" in timer.read_text()
