"""Renew the certificates that are due, without changing a file on the controller."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime

from kbpg.credentials.renewal import all_leaves, renew_due_certificates
from kbpg.engine.compare import ProgressListener, Report
from kbpg.engine.model import Runtime
from kbpg.engine.run import Run
from kbpg.services.installed_certificates import RENEWED_STATE
from kbpg.steps.rotation import certificate_steps


def renew_certificates(runtime: Runtime, listener: ProgressListener) -> Report:
    """The hosts record the certificates first, so that any controller's apply-all finishes an interrupted renewal.

    This applies whole steps, so the hosts must match the inventory. Raises `KbpgError`.
    """
    pki = renew_due_certificates(runtime.context.pki, runtime.context.inventory.pki_path, datetime.now(UTC))
    context = replace(runtime.context, pki=pki)
    bundle = "".join(leaf.certificate.decode() for leaf in all_leaves(pki).values())
    for host in runtime.hosts.values():
        RENEWED_STATE.write(context, host, bundle)
    return Run(context, runtime.hosts, runtime.controller, listener).apply(certificate_steps(context))
