"""`kbpg site`: switch between two sites, promote the standby, and rejoin the former source."""

from __future__ import annotations

from kbpg.cli.options import command_group
from kbpg.sites.cli.promote import promote
from kbpg.sites.cli.rejoin import discard, rejoin
from kbpg.sites.cli.switchover import switchover

app = command_group("Switch between two sites, promote the standby, and rejoin the former source.")
for command in (switchover, promote, rejoin, discard):
    app.command()(command)
