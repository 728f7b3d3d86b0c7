"""A command's session: inventory, credentials, journal, host connections and the cluster lock.

`opening.py` has the order in which they are opened, and `checks.py` refuses a command whose `Needs` are not met.
"""

from kbpg.cli.session.files import read_context
from kbpg.cli.session.model import Session, UserInteraction
from kbpg.cli.session.opening import open_session

__all__ = ["Session", "UserInteraction", "open_session", "read_context"]
