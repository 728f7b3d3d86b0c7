"""Roll out another Patroni image and roll it back, while twenty clients write through both PgBouncers.

Only the name of the pgvector image changes, so all layers come from Docker's cache and only Patroni's image differs.
The build takes seconds; most of the time goes into sending the image to three hosts. Changing `build.revision` would
not work here: it fetches the packages again in all three images, and replacing PgBouncer disconnects its clients.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

import pytest
from tests.lab.conftest import DB, Lab
from tests.lab.load import Load, Seen
from tests.lab.watching import Watch, watching
from tests.plugins.benchmarks import SpeedLimit

pytestmark = [pytest.mark.lab, pytest.mark.faults]

SAME = "kbpg-lab-pgvector:same"
"""A second name of the pgvector image."""
LONGEST = 2.5
"""Seconds that the slowest client may wait."""


def docker(*argv: str, check: bool = True) -> None:
    subprocess.run(["docker", *argv], check=check, capture_output=True, timeout=60)


@pytest.fixture(scope="module")
def inventory(converged: Lab) -> Iterator[Path]:
    """The lab's inventory, but with the pgvector image under its second name."""
    images = (converged.settings.get("build") or {}).get("images") or {}
    docker("tag", images.get("pgvector") or f"pgvector/pgvector:{converged.pgvector}-pg16-trixie", SAME)
    path = converged.edited(
        converged.directory / "image-change.yaml",
        lambda s: s.setdefault("build", {}).setdefault("images", {}).update(pgvector=SAME),
    )
    yield path
    path.unlink()
    docker("rmi", SAME, check=False)
    converged.everywhere("docker image prune -f >/dev/null", DB)


def patronis(lab: Lab) -> dict[str, tuple[str, datetime]]:
    """Return each node's container and its start time."""
    found = {host: text.split() for (host, name), text in lab.started().items() if name == "patroni"}
    return {host: (words[0], datetime.fromisoformat(words[1])) for host, words in found.items()}


def images(lab: Lab) -> set[str]:
    """Return the input digest from the label of each container's image."""
    label = "docker inspect --format '{{index .Config.Labels \"kbpg.inputs\"}}' patroni"
    return {text.strip() for text in lab.everywhere(label, DB).values()}


def others(lab: Lab) -> dict[tuple[str, str], str]:
    """Return the containers other than Patroni's, and their start times."""
    return {key: text for key, text in lab.started().items() if key[1] != "patroni"}


def assert_planned(lab: Lab, inventory: Path, leader: str) -> None:
    """`plan` announces the impact on clients: a switchover for the primary, and a restart for each replica."""
    ran = lab.kbpg("plan", "--json", inventory=inventory)
    assert ran.code == 3, ran.output
    changes = {(each["place"], each["resource"]): each["impact"] for each in json.loads(ran.out)["changes"]}
    assert {place: changes.get((place, "container:patroni")) for place in DB} == {
        host: "switchover" if host == leader else "restart" for host in DB
    }
    assert {resource for _, resource in changes} <= {"container:patroni", "image:patroni", "loaded:patroni"}


def roll(lab: Lab, load: Load, inventory: Path) -> tuple[Watch, Seen, float]:
    load.reset()
    with watching({host: [lab.addresses[host]] for host in DB}) as watch:
        ran = lab.apply(inventory, timeout=500)
        load.keep_writing_for(1)
    return watch, load.seen(), ran.seconds


@pytest.mark.timeout(900)
def test_image_is_rolled_out_and_back_one_node_at_a_time(
    converged: Lab, inventory: Path, load: Load, speed_limit: SpeedLimit
) -> None:
    lab, original, beside = converged, images(converged), others(converged)
    for wanted in (inventory, lab.inventory):
        lab.await_streaming(60)
        leader, before = lab.leader(), patronis(lab)
        assert_planned(lab, wanted, leader)
        watch, seen, seconds = roll(lab, load, wanted)
        print(f"\n{wanted.name}: {seconds:.1f} s, {seen}; away: {', '.join(map(str, watch.absences))}")
        after = patronis(lab)
        assert all(after[host][0] != before[host][0] for host in DB)
        assert max(DB, key=lambda host: after[host][1]) == leader
        assert lab.leader() != leader
        watch.assert_one_at_a_time()
        assert {each.host for each in watch.absences} == set(DB)
        assert len(images(lab)) == 1
        assert (images(lab) == original) == (wanted == lab.inventory)
        assert not seen.errors, seen
        speed_limit(seen.worst, LONGEST)
    assert others(lab) == beside
    assert load.stop().lost == 0
    assert lab.kbpg("plan").code == 0
