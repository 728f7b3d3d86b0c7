"""Health checks of kbpg's own CA."""

from __future__ import annotations

from collections.abc import Iterable

from kbpg.credentials.certificate_store import CaStage
from kbpg.engine.model import CONTROLLER
from kbpg.health.check import Check, Observation
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot


def check_ca_key(snapshot: Snapshot) -> Iterable[Observation]:
    pki = snapshot.context.pki
    if pki.ca_key_lost and not pki.replacement:
        yield Observation(CONTROLLER, f"{snapshot.inventory.pki_path}/ca.key does not exist")


def check_ca_replacement(snapshot: Snapshot) -> Iterable[Observation]:
    stage = snapshot.context.pki.replacement
    if stage is CaStage.TRUSTING:
        yield Observation(
            CONTROLLER,
            "a new CA has been created, but the certificates are still from the old one",
            remedy=f"give {snapshot.inventory.pki_path}/ca.crt to every client, then "
            "{kbpg} credentials replace-ca finish",
        )
    elif stage:
        absent = "a site" if snapshot.inventory.site else "a host"
        yield Observation(CONTROLLER, f"the switch to the new CA was interrupted, or {absent} was down")


CA_CHECKS = (
    Check(
        "ca-key-missing",
        "the CA's key is missing",
        Severity.WARNING,
        "no certificate can be renewed, and no host can be added",
        "restore ca.key from a backup, or {kbpg} credentials replace-ca",
        check_ca_key,
    ),
    Check(
        "ca-replacement-unfinished",
        "the replacement of the CA is unfinished",
        Severity.WARNING,
        "services may still trust the old CA, and a site that has missed the new one cannot replicate",
        "{kbpg} credentials replace-ca finish",
        check_ca_replacement,
    ),
)
