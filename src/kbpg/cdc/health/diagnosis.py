"""Additions to `kbpg diagnose`."""

from __future__ import annotations

from kbpg.health.diagnosis_hooks import DiagnosisHooks

DIAGNOSIS = DiagnosisHooks()
