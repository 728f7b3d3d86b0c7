"""Remove a proxy from the cluster, and clean its host with the commands in docs/operations.md."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
from tests.lab.conftest import PROXIES, Lab

pytestmark = [pytest.mark.lab, pytest.mark.faults]

RUNBOOK = Path(__file__).parents[2] / "docs" / "operations.md"
MADE = """
docker ps -aq
docker images -q
ls -d /opt/keybuzz /etc/sysctl.d/60-kbpg.conf /etc/systemd/system/kbpg-* 2>/dev/null
nft list tables | grep kbpg
true
"""
"""Lists everything that kbpg has put on a host."""


def commands(title: str) -> list[str]:
    """Return the lines of the first code block under a heading of the runbook."""
    section = RUNBOOK.read_text().split(f"\n## {title}\n")[1].split("\n## ")[0]
    (block, *_) = re.findall(r"```\n(.*?)```", section, re.DOTALL)
    return str(block).splitlines()


def test_proxy_is_removed_cleaned_and_added_again(converged: Lab) -> None:
    staying, leaving = PROXIES
    managed = converged.edited(converged.directory / "managed.yaml", guarded)
    smaller = converged.edited(converged.directory / "smaller.yaml", lambda settings: left(settings, leaving))
    converged.apply(managed)
    assert "kbpg" in converged.sh(leaving, MADE)
    # As after `kbpg images update`
    converged.sh(leaving, "docker tag kbpg-haproxy:latest kbpg-haproxy:previous")
    converged.apply(smaller)
    assert converged.kbpg("diagnose", inventory=smaller).code == 0
    for command in commands("Clean a removed host"):
        print(command, "->", converged.sh(leaving, f"{command} 2>&1", check=False).strip())
    assert converged.sh(leaving, MADE).strip() == ""
    assert converged.one(staying, 6432, "select 1") == 1
    converged.apply()
    assert converged.one(leaving, 6432, "select 1") == 1
    managed.unlink()
    smaller.unlink()


def guarded(settings: dict[str, Any]) -> None:
    settings["prepare"] = {**settings.get("prepare", {}), "firewall": "managed"}


def left(settings: dict[str, Any], leaving: str) -> None:
    guarded(settings)
    settings["proxies"] = [each for each in settings["proxies"] if each["name"] != leaving]
