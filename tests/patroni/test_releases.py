"""Every supported Patroni release takes kbpg's patches and hooks, and runs a real PostgreSQL with them."""

from contextlib import contextmanager

import pytest
from tests.fakes.ports import reserved_port
from tests.patroni.local_cluster import Api, node_configuration, start_patroni, until
from tests.patroni.releases import INVENTORY, RELEASES, Build

from kbpg.inventory.rules.versions import OLDEST_PATRONI

DYNAMIC = {
    "ttl": 10,
    "loop_wait": 1,
    "retry_timeout": 4,
    "synchronous_mode": True,
    "synchronous_mode_strict": True,
}


@contextmanager
def running(build):
    api = Api(reserved_port())
    directory = build.directory
    raft = {"self_addr": f"127.0.0.1:{reserved_port()}", "partner_addrs": [], "data_dir": f"{directory}/raft"}
    configuration = node_configuration(directory, "a", api.port, DYNAMIC) | {
        "raft": raft,
        "kbpg": {"strict": True},
    }
    with start_patroni(build, directory, configuration) as process:
        try:
            yield api
        finally:
            process.terminate()


def test_the_list_spans_from_the_oldest_release_to_the_default():
    assert RELEASES[0] == OLDEST_PATRONI
    assert RELEASES[-1] == INVENTORY.versions.patroni


@pytest.mark.parametrize("release", RELEASES)
def test_a_node_is_built_fenced_and_promoted_again(release, directory):
    build = Build(release, directory)
    for step in (build.apply_patches(), build.check_hooks()):
        assert (step.returncode, step.stdout) == (0, ""), step.stderr

    with running(build) as api:
        api.wait_for_primary()
        assert api.read("/patroni")["patroni"]["version"] == release
        assert api.request("/primary", headers={"Kbpg-Check": "1"}).headers["Connection"] == "keep-alive"
        assert api.request("/replica", "OPTIONS").status == 503
        assert "\nkbpg_node_recent_fencings 0\n" in api.request("/metrics").text
        assert api.read("/site")["writable"]
        assert api.request("/everything").text == "no replica can take over"
        placeholder = "__patroni_strict_sync_replica" if release.startswith("5.") else "kbpg_no_standby"
        assert placeholder in (directory / "pgdata/postgresql.conf").read_text()

        assert api.request("/fence", "POST").text == "fenced"
        assert api.request("/primary").status == 503
        assert api.read("/patroni")["kbpg"]["fenced"] == "kbpg failover fence"

        api.wait_for_primary()
        until(lambda: api.read("/timeline")["timeline"] == 2)
