"""Start the backup agent (src/kbpg/backup_agent) from the zip file next to this one."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).with_name("agent.zip")))

from kbpg.backup_agent.commands import main

sys.exit(main())
