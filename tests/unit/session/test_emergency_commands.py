"""Which commands take the lock from a maintenance run that is waiting."""

from unittest.mock import Mock

import pytest
from tests.fakes.troubled_cluster import TroubledCluster

from kbpg.common.errors import Refused
from kbpg.engine.lock import HostLocks

EMERGENCIES = ("failover --to db-2", "failover fence", "consensus rebuild", "reinit --host db-2", "resume")
ROUTINE = ("backup", "backup check", "switchover", "upgrade finish")


@pytest.mark.slow
def test_only_emergency_commands_are_urgent(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    cluster = TroubledCluster(monkeypatch, capsys)
    cluster.install(two_sites=False)
    cluster.edit(backup={"repositories": [{"type": "host"}]})
    for command in (*EMERGENCIES, *ROUTINE):
        acquire = Mock(side_effect=Refused("locked"))
        monkeypatch.setattr(HostLocks, "acquire", acquire)
        cluster.remedy = f"kbpg {command} --yes"
        _, output = cluster.run(cluster.remedy)
        assert acquire.called, output
        assert acquire.call_args.kwargs["urgent"] is (command in EMERGENCIES), command
