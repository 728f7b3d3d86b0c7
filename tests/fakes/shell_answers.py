"""Run host queries as one script in a real local shell."""

import os
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.engine.transport.host import Output, ScriptOutput, ShellQuery, compose_script


def answers_of(
    questions: Sequence[ShellQuery], *, shell: str = "sh", programs: Path | None = None
) -> Mapping[str, Output]:
    """Return the results by key. The directory `programs` comes first on the PATH."""
    composed = compose_script(questions, "boundary")
    path = os.environ["PATH"] if programs is None else f"{programs}:{os.environ['PATH']}"
    done = subprocess.run(
        [shell, "-s"],
        input=composed.text,
        env={**os.environ, "PATH": path},
        capture_output=True,
        check=True,
        timeout=HANG_TIMEOUT,
    )
    reading = ScriptOutput(composed)
    reading.add_output(True, done.stdout)
    assert reading.add_output(False, done.stderr)
    return reading.outputs_by_key()
