"""The installation steps, and a way to run commands with others."""

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.steps import all_steps

ALL_STEPS = all_steps(CAPABILITIES)


def use_steps(monkeypatch, steps):
    """Make these the only steps."""
    monkeypatch.setattr("kbpg.steps.CORE_STEPS", tuple(steps))
    monkeypatch.setattr("kbpg.engine.capability.Capabilities.steps", ())
