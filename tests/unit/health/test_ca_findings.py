"""The findings about kbpg's own CA."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from kbpg.credentials.certificate_store import CaStage
from kbpg.health.checks.certificates import CA_CHECKS, check_ca_key, check_ca_replacement


@pytest.mark.parametrize(
    ("key_lost", "stage", "remedy"),
    [
        (False, None, None),
        (True, None, "replace-ca"),
        (
            True,
            CaStage.TRUSTING,
            "give pki/ca.crt to every client, then {kbpg} credentials replace-ca finish",
        ),
        (False, CaStage.ISSUING, "replace-ca finish"),
        (False, CaStage.RETIRING, "replace-ca finish"),
    ],
)
def test_one_finding_names_the_next_step(key_lost, stage, remedy):
    snapshot = SimpleNamespace(
        context=SimpleNamespace(pki=SimpleNamespace(ca_key_lost=key_lost, replacement=stage)),
        inventory=SimpleNamespace(pki_path=Path("pki"), site=None),
    )
    found = [
        each.remedy or check.remedy
        for check, function in zip(CA_CHECKS, (check_ca_key, check_ca_replacement), strict=True)
        for each in function(snapshot)
    ]
    assert [each.endswith(remedy) for each in found] == ([True] if remedy else [])
