"""`kbpg site`: switch between two sites, promote the standby, and rejoin the former source."""

from kbpg.capabilities.sites.cli_promote import promote
from kbpg.capabilities.sites.cli_rejoin import discard, rejoin
from kbpg.capabilities.sites.cli_switchover import switchover
from kbpg.cli.options import command_group

app = command_group("Switch between two sites, promote the standby, and rejoin the former source.")
for command in (switchover, promote, rejoin, discard):
    app.command()(command)
