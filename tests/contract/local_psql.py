"""Run `kbpg psql` against a local sshd: `python -m tests.contract.local_psql PORT KEY KNOWN_HOSTS WORDS`."""

import sys
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from tests.contract.conftest import Settings
from tests.fakes.small_cluster import context

from kbpg.__main__ import main
from kbpg.cli.inspecting import attach
from kbpg.cli.session.threads import close_on_interrupt
from kbpg.engine.transport.ssh import connect


def run(port, key, known_hosts, *words):
    cluster = context()

    @contextmanager
    def open_session(*_, **__):
        settings = Settings(int(port), Path(key), Path(known_hosts))
        with connect("db-1", "127.0.0.1", settings, accept_new=True) as host, close_on_interrupt([host]):
            yield SimpleNamespace(context=cluster, hosts={"db-1": host})

    with (
        patch.object(attach, "read_context", lambda *_, **__: (cluster, None)),
        patch.object(attach, "open_cli_session", open_session),
        patch.object(sys, "argv", ["kbpg", "psql", "--host", "db-1", *words]),
    ):
        main()


if __name__ == "__main__":
    run(*sys.argv[1:])
