"""An edited startup script restarts its container only if its revision changes too."""

import hashlib
from pathlib import Path

import pytest

from kbpg.on_host import node
from kbpg.services.files import combined_digest
from kbpg.services.scripts import PGBOUNCER_LAUNCHER, PGBOUNCER_LOGINS, PGBOUNCER_PROCESSES, WAL_RECEIVER

REVIEWED = {
    PGBOUNCER_LAUNCHER: "27dbe7da21cf7aa3e3617563c756b465e49e99d44e6a4b520772b1c0057401c8",
    PGBOUNCER_LOGINS: "98bd7e33170b0aed065eb72fdc8140c8b371478b573d03fd545d2e5bff8cd237",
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
