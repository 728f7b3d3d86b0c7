"""An edited startup script restarts its container only if its revision changes too."""

import hashlib

import pytest

from kbpg.services.files import combined_digest
from kbpg.services.scripts import PATRONI_SCRIPTS, REPLICA_GUARD, WAL_RECEIVER

REVIEWED = {
    **{script: script.revision for script in (*PATRONI_SCRIPTS, REPLICA_GUARD)},
    WAL_RECEIVER: "ca98223e7ace863dbb5e89a1a53a1864c21f60c06f71b29dce9a309c702a519e",
}


@pytest.mark.parametrize("script", REVIEWED, ids=lambda script: script.name)
def test_each_edit_was_checked_for_whether_it_needs_a_restart(script):
    digest = hashlib.sha256(script.content).hexdigest()
    assert digest == REVIEWED[script], (
        f"{script.template} changed. Put {digest} into REVIEWED. If its behaviour changed, also make that"
        " its revision in services/scripts.py, which restarts the container on every cluster."
    )


def test_a_revision_gives_the_digest_that_earlier_versions_computed_from_the_script():
    revision = hashlib.sha256(b"script").hexdigest()
    assert combined_digest([b"key"], revision=revision) == combined_digest([b"script", b"key"])
    assert combined_digest([b"key"], revision=revision) != combined_digest([b"key"])
