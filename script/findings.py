"""Print docs/findings.md."""

import sys

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.health.reference import render_markdown

sys.stdout.write(render_markdown(CAPABILITIES))
