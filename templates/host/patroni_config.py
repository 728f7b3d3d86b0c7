# Prints the names and passwords that the running Patroni uses, as JSON. It runs in Patroni's container, and loads the
# configuration with Patroni's own code from that process's arguments and environment.
# An adopted cluster's image may have an old Python, so the syntax is that of 3.6.
import json
import os
from pathlib import Path

from patroni.config import Config


def read_strings(path: Path) -> "list[str]":
    return path.read_bytes().decode("utf-8", "surrogateescape").split("\0")


config_path = ""
for process in sorted(Path("/proc").glob("[0-9]*"), key=lambda path: int(path.name)):
    try:
        words = read_strings(process / "cmdline")
        programs = [word.rpartition("/")[2] for word in words[:4]]
        if "patroni" not in programs:
            continue
        os.environ.update(
            pair.partition("=")[::2] for pair in read_strings(process / "environ") if "=" in pair
        )
    except OSError:
        continue
    arguments = words[programs.index("patroni") + 1 :]
    config_path = next((word for word in arguments if word and not word.startswith("-")), config_path)

config = Config(config_path)
rest = (config.get("restapi") or {}).get("authentication") or config.get("restapi") or {}
roles = (config.get("postgresql") or {}).get("authentication") or {}
store = config.get("raft") or config.get("etcd3") or {}
in_use = {
    "raft": store.get("password"),
    "unused_raft": store.get("kbpg_raft_password"),
    "rest": [rest.get("username"), rest.get("password")],
    "roles": {kind: [each.get("username"), each.get("password")] for kind, each in roles.items()},
}
print(json.dumps(in_use))
