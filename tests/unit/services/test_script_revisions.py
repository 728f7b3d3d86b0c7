"""An edited startup script restarts its container only if its revision changes too."""

import hashlib
from pathlib import Path

import pytest

from kbpg.on_host import node
from kbpg.services.files import combined_digest
from kbpg.services.scripts import PGBOUNCER_LAUNCHER, PGBOUNCER_LOGINS, PGBOUNCER_PROCESSES, WAL_RECEIVER

REVIEWED = {
    PGBOUNCER_LAUNCHER: "3f264684f81288461d7cb6e5977807577ca57570b8d4f7558ccb18945b077e39",
    PGBOUNCER_LOGINS: "2c2e8476a84ae0691afebc053644bf9d8790bd7c77cd77b3906e078af327f61e",
    PGBOUNCER_PROCESSES: "75f67de8614998535e03006dd46d41628b1fb6ec1fa73b843d71da9b2c326f6f",
    WAL_RECEIVER: "ca98223e7ace863dbb5e89a1a53a1864c21f60c06f71b29dce9a309c702a519e",
}
REVIEWED_NODE_PACKAGE = "541575f4afebeeb7"


@pytest.mark.parametrize("script", REVIEWED, ids=lambda script: script.name)
def test_each_edit_was_checked_for_whether_it_needs_a_restart(script):
    digest = hashlib.sha256(script.content).hexdigest()
    assert digest == REVIEWED[script], (
        f"{script.template} changed. Put {digest} into REVIEWED. If its behaviour changed, also make that"
        " its revision in services/scripts.py, which restarts the container on every cluster."
    )


def test_each_edit_of_the_node_package_was_checked_for_whether_it_needs_a_restart():
    digest = combined_digest(path.read_bytes() for path in sorted(Path(node.__file__).parent.rglob("*.py")))
    assert digest == REVIEWED_NODE_PACKAGE, (
        f"kbpg.on_host.node changed. Put {digest} into REVIEWED_NODE_PACKAGE. If its behaviour changed, also raise"
        " NODE_REVISION in services/node_package.py, which restarts Patroni on every cluster."
    )


def test_a_revision_gives_the_digest_that_earlier_versions_computed_from_the_script():
    revision = hashlib.sha256(b"script").hexdigest()
    assert combined_digest([b"key"], revision=revision) == combined_digest([b"script", b"key"])
    assert combined_digest([b"key"], revision=revision) != combined_digest([b"key"])
