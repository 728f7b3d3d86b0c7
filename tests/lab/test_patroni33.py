"""A cluster with Patroni 3.3, selected in the inventory."""

from __future__ import annotations

import pytest
from tests.lab.conftest import DB, Lab

pytestmark = [pytest.mark.lab, pytest.mark.faults]


def test_patroni_3_3_11_installs_and_switches_over(bare: Lab) -> None:
    inventory = bare.edited(
        bare.directory / "patroni33.yaml", lambda s: s.setdefault("versions", {}).update(patroni="3.3.11")
    )
    bare.apply(inventory, timeout=900)
    for host in DB:
        assert bare.rest(host)["patroni"]["version"] == "3.3.11"
    assert bare.rest(bare.leader())["role"] == "master"
    assert bare.one("haproxy-01", 6432, "select '[1,2,3]'::vector <-> '[1,2,4]'::vector") == 1
    assert bare.kbpg("switchover", inventory=inventory).code == 0
    bare.await_streaming(60)
    assert bare.kbpg("plan", inventory=inventory).code == 0
    assert bare.kbpg("diagnose", inventory=inventory).code == 0
