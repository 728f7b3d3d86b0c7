import pytest
from tests.lab.backups import BackupCluster


@pytest.fixture
def cluster(cluster):
    return BackupCluster(cluster)
