"""Run node.zip in the current directory, which takes the place of the container's paths and its PID namespace."""

import sys
from contextlib import suppress
from pathlib import Path

HERE = Path.cwd()


def own_postgres_processes():
    """Fencing would otherwise kill every PostgreSQL on this machine."""
    found = set()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (process / "cwd").readlink() == HERE / "pgdata":
                found.add(int(process.name))
    return found


def read_everything(handler):
    """Use those parts of the adapter that a single node does not need."""
    node = hooks.process.extension.node
    for part in (node, node.postgres, node.store, node.actions):
        for name in dir(part):
            getattr(part, name)
    node.store.host_lists()
    node.store.synchronous_candidates()
    node.postgres.control_data()
    node.postgres.replica_timeline()
    assert node.is_any_member_primary()
    assert not node.is_failover_possible()
    assert node.fetch("127.0.0.1", "/timeline", connect_timeout=30, read_timeout=30)["timeline"] == 1
    handler.write_response(200, fencing.why_not_fence(node))


if __name__ == "__main__":
    sys.path.insert(0, str(HERE / "node.zip"))
    from kbpg.node import fencing, main, startup
    from kbpg.node.adapter import hooks

    fencing.postgres_processes = own_postgres_processes
    fencing.HISTORY = HERE / "fencings"
    startup.STATE = HERE / "raft"
    startup.WAITING = HERE / "waiting"
    hooks.ENDPOINTS["do_GET_everything"] = read_everything
    main.main()
