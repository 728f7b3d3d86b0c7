import pytest


@pytest.fixture
def cluster(cluster):
    """With the health checks of its failover preset."""
    if "haproxy" in cluster.settings:
        cluster.unset("haproxy")
        cluster.apply()
    return cluster


@pytest.fixture
def bare(bare):
    bare.unset("haproxy")
    return bare
