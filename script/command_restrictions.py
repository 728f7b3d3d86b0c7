"""Print docs/command-restrictions.md."""

import sys

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.reference import render_markdown

sys.stdout.write(render_markdown(CAPABILITIES))
