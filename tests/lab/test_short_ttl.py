"""A `ttl` that only kbpg's patched image accepts, on a cluster in which one node still runs an older image."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.lab.conftest import DB, Lab
from tests.lab.load import writing
from tests.plugins.benchmarks import SpeedLimit

pytestmark = [pytest.mark.lab, pytest.mark.faults]

KEPT = "kbpg-lab-patroni:kept"
IMAGE = "patroni-pg16-raft:latest"
# With the same name and input label, so that kbpg takes it for the right image
BEFORE = f"""
docker tag {IMAGE} {KEPT}
DOCKER_BUILDKIT=0 docker build --quiet --network none --tag {IMAGE} - <<'FILE'
FROM {KEPT}
USER root
RUN sed -i "s/(config, 'ttl', 10)$/(config, 'ttl', 20)/" /usr/local/lib/python3*/site-packages/patroni/config.py
USER 999:999
LABEL kbpg.smallest-ttl=20
FILE
docker rm -f patroni
"""
AFTER = f"docker tag {KEPT} {IMAGE} && docker rmi {KEPT} && docker rm -f patroni"


@pytest.fixture
def older(converged: Lab, instant: Path) -> Iterator[str]:
    """A primary whose Patroni rejects a `ttl` below 20 s."""
    lab, host = converged, DB[-1]
    lab.sh(host, BEFORE, timeout=120)
    try:
        assert lab.kbpg("step", "02", inventory=instant).code == 0
        lab.await_streaming(60)
        if lab.leader() != host:
            assert lab.kbpg("switchover", "--to", host, inventory=instant).code == 0
        yield host
    finally:
        lab.sh(host, AFTER, timeout=120)
        lab.apply(instant)
        lab.await_streaming(60)


@pytest.mark.timeout(600)
def test_power_loss_of_a_primary_with_an_older_image_loses_nothing(
    converged: Lab, instant: Path, older: str, speed_limit: SpeedLimit
) -> None:
    lab = converged
    assert "can't be smaller than 20, adjusting" in lab.sh(older, "docker logs patroni 2>&1")
    refused = lab.kbpg("config", "set", "ttl=12", inventory=instant)
    assert refused.code == 1, refused.output
    assert "the running Patroni image needs a ttl of at least 20 s" in refused.err
    assert f"{older}" in refused.err
    with writing(lab, clients=4) as load:
        load.keep_writing_for(1)
        ran = lab.kbpg("drill", "leader-poweroff", "--json", inventory=instant, timeout=300)
        load.keep_writing_for(1, deadline=90)
        assert load.stop().lost == 0
    assert ran.code == 0, ran.output
    (drill,) = json.loads(ran.out)["drills"]
    assert drill["target"] == older
    assert drill["figures"]["lost"] == 0
    # Its lock lasts 20 s, and the others wait for it to expire
    assert drill["figures"]["pooled"]["rto"] > 18
    speed_limit(drill["figures"]["pooled"]["rto"], 26)
