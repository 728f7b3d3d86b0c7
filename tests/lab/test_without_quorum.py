"""Patroni configuration changes while Raft loses its quorum: a command's result matches the cluster's state."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from tests.lab.conftest import DB, Lab
from tests.lab.faults import MENDED_CABLE, RAFT, cut

pytestmark = pytest.mark.lab

LATER = 8.0
"""Seconds for Raft to commit a pending change, which happens as soon as the other members respond."""


@pytest.fixture
def raft_leader(converged: Lab) -> Iterator[str]:
    """Return the host that is both the Raft leader and the primary. A change sent to it stays in its log."""
    lab = converged
    lab.await_streaming(60)
    members = json.loads(lab.kbpg("raft", "status", "--json").out)["members"]
    found = next(each["host"] for each in members if each["state"] == "leader")
    if lab.leader() != found:
        moved = lab.kbpg("switchover", "--to", found)
        assert moved.code == 0, moved.output
        lab.await_streaming(60)
    yield found
    lab.everywhere(f"{MENDED_CABLE}; docker start patroni", DB)
    assert lab.kbpg("resume").code == 0
    lab.await_streaming(90)


@pytest.fixture
def inventory(converged: Lab) -> Iterator[Path]:
    path = converged.directory / "quorum-test.yaml"
    path.write_bytes(converged.inventory.read_bytes())
    yield path
    path.unlink()


def settled(lab: Lab) -> dict[str, object]:
    """Return the configuration once Raft has committed its pending changes."""
    lab.await_streaming(90, synchronous=False)
    time.sleep(LATER)  # time for an event that must not happen
    return configured(lab)


def configured(lab: Lab) -> dict[str, object]:
    found = lab.rest(lab.leader(), "/config")
    return {"paused": bool(found.get("pause")), "work_mem": found["postgresql"]["parameters"]["work_mem"]}


def test_nothing_is_sent_without_a_quorum(converged: Lab, raft_leader: str, inventory: Path) -> None:
    lab = converged
    before = configured(lab)
    others = [host for host in DB if host != raft_leader]
    with ThreadPoolExecutor(len(others)) as pool:
        list(pool.map(lambda host: lab.sh(host, "docker stop -t 20 patroni"), others))
    for words in (("pause",), ("config", "set", "work_mem=17MB")):
        ran = lab.kbpg(*words, inventory=inventory)
        assert ran.code == 1, ran.output
        assert "nothing was changed" in ran.err
        assert "<" not in ran.err
    lab.everywhere("docker start patroni", DB)
    assert settled(lab) == before
    assert inventory.read_bytes() == lab.inventory.read_bytes()


@pytest.mark.faults
@pytest.mark.parametrize(
    "words", [("pause",), ("config", "set", "work_mem=18MB"), ("apply-all",)], ids=" ".join
)
def test_exit_code_matches_the_configuration_once_the_quorum_is_back(
    converged: Lab, raft_leader: str, inventory: Path, words: tuple[str, ...]
) -> None:
    """When the change is sent, the members have not yet noticed the partition."""
    lab = converged
    before = configured(lab)
    wanted = {**before, "paused": True} if words == ("pause",) else {**before, "work_mem": "18MB"}
    if words == ("apply-all",):
        lab.edited(
            inventory, lambda s: s.setdefault("postgresql", {}).update(parameters={"work_mem": "18MB"})
        )
    running = lab.start(*words, inventory=inventory)
    journals = lab.directory / ".kbpg" / "journal"
    lab.until(lambda: _connected(journals, running.pid), 20, "the command has the hosts")
    lab.everywhere(cut(*RAFT), DB)
    time.sleep(9)  # longer than Patroni waits for Raft (retry_timeout)
    lab.everywhere(MENDED_CABLE, DB)
    out, err = running.communicate(timeout=200)
    after = settled(lab)
    assert after == (wanted if running.returncode == 0 else before), out + err
    if words == ("config", "set", "work_mem=18MB"):
        assert (inventory.read_bytes() != lab.inventory.read_bytes()) is (running.returncode == 0)


def _connected(journals: Path, pid: int) -> bool:
    """Return whether this process's journal has an entry for a host."""
    found = max(journals.glob(f"*-{pid}.jsonl"), default=None)
    return found is not None and len(found.read_text().splitlines()) > 1
