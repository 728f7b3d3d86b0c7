"""The files with which an image build tests a version of pgBackRest. They contain nothing of the cluster."""

from kbpg.capabilities.backup.services import pgbackrest
from kbpg.common.secret import Secret
from kbpg.credentials.model import BACKUP_KEY
from kbpg.inventory.backup import Backup
from kbpg.services.templates import render

CLUSTER = "test"
"""As in templates/backup/self_test.py, which also replaces @PORT@."""


def self_test_files() -> dict[str, bytes]:
    """Return the files by their paths below the self-test's directory."""
    backup = Backup.model_validate({"repositories": [{"type": "host"}], "disk_reserve": 0})

    def render_config(role: str) -> bytes:
        return render(
            "backup/pgbackrest.conf.j2",
            host={"name": CLUSTER, "role": role},
            backup=backup,
            only=1,
            cluster=CLUSTER,
            days=1,
            secrets={BACKUP_KEY: Secret("not a secret")},
            server={"address": "127.0.0.1"},
            port="@PORT@",
            clients=[CLUSTER],
        ).encode()

    config = {
        "repo1.conf": render_config("db"),
        "server.conf": render_config("proxy"),
        **pgbackrest.archive_script_files(backup),
    }
    return {
        "self_test.py": pgbackrest.read_script("self_test.py"),
        pgbackrest.AGENT_ZIP: pgbackrest.agent_zip(),
        **{f"config/{name}": content for name, content in config.items()},
    }
