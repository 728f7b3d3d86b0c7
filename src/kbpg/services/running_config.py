"""Read the names and passwords that a running Patroni or PgBouncer uses, even if kbpg did not configure it."""

import json
import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import yaml

from kbpg.common.local import load_host_script
from kbpg.common.secret import Secret
from kbpg.engine.facts import NotKnown, ShellFact
from kbpg.engine.transport.host import Output
from kbpg.inventory.types import POOLER_ROLE
from kbpg.services.files import NOT_FOUND_STATUS, path_exists
from kbpg.services.layout import PATRONI, PGBOUNCER

_READ_CONFIG_SCRIPT = load_host_script("patroni_config.py")


@dataclass(frozen=True)
class RunningPatroniConfig:
    """The logins and passwords that one Patroni uses.

    `rest` is the login for write requests to its REST API, None if they need no authentication. `roles` are the
    PostgreSQL logins by purpose: superuser, replication, rewind.
    """

    raft: Secret | None
    rest: tuple[str, Secret] | None = None
    roles: Mapping[str, tuple[str, Secret]] = field(default_factory=dict)
    external_etcd: Secret | None = None

    def all_passwords(self) -> tuple[Secret, ...]:
        logins = [*self.roles.values(), *([self.rest] if self.rest else [])]
        return (*(password for _, password in logins), *filter(None, (self.raft, self.external_etcd)))


@dataclass(frozen=True)
class PatroniInUseFact(ShellFact[RunningPatroniConfig | None]):
    """The configuration of the running container `patroni` or, if it is not running, kbpg's file `secrets`.

    None if there is neither. Raises `NotKnown` if the container exists but its configuration cannot be read.
    """

    secrets: str
    key = f"in use:{PATRONI}"

    @property
    def script(self) -> str:
        """Print the JSON from `_READ_CONFIG_SCRIPT`, or the line `file` followed by the file's YAML."""
        interpreter = (
            "for p in /proc/[0-9]*; do "
            "w=$(tr '\\0' '\\n' <$p/cmdline 2>/dev/null | head -n 1); "
            'case $w in *python*) echo "$w"; exit;; esac; done; echo python3'
        )
        inside = f"py=$({interpreter}); exec $py -c {shlex.quote(_READ_CONFIG_SCRIPT)}"
        file = shlex.quote(self.secrets)
        return (
            "command -v docker >/dev/null || exit 44; "
            f"s=$(docker container inspect --format '{{{{.State.Status}}}}' {PATRONI} 2>/dev/null); "
            f'if [ "$s" = running ]; then timeout 15 docker exec {PATRONI} sh -c {shlex.quote(inside)}; exit; fi; '
            f'if [ -r {file} ]; then echo file; cat {file}; exit; fi; [ -z "$s" ] && exit {NOT_FOUND_STATUS}; '
            'echo "its container is $s" >&2; exit 1'
        )

    def parse(self, output: Output) -> RunningPatroniConfig | None:
        if output.status == NOT_FOUND_STATUS:
            return None
        if not output.ok:
            message = (output.stderr.strip().splitlines() or [f"exit status {output.status}"])[-1]
            raise NotKnown(f"could not read the running Patroni's configuration: {message}")
        head, _, rest = output.stdout.partition("\n")
        return (
            _parse_secrets_file(rest) if head == "file" else _parse_running_config(json.loads(output.stdout))
        )


@dataclass(frozen=True)
class WrittenSecretsFact(ShellFact[RunningPatroniConfig | None]):
    """The secrets file that kbpg wrote to `path` for Patroni; None if it is missing or in another format."""

    path: str
    key = f"written:{PATRONI}"

    @property
    def script(self) -> str:
        path = shlex.quote(self.path)
        return f"[ -e {path} ] || exit {NOT_FOUND_STATUS}; cat {path}"

    def parse(self, output: Output) -> RunningPatroniConfig | None:
        if not path_exists(self.path, output):
            return None
        try:
            return _parse_secrets_file(output.stdout)
        except yaml.YAMLError, LookupError, TypeError, ValueError:
            return None


def _parse_running_config(found: Mapping[str, Any]) -> RunningPatroniConfig:
    roles = {kind: login for kind, pair in found["roles"].items() if (login := _make_login(*pair))}
    passwords = (
        (found.get("unused_raft"), found["raft"]) if found.get("unused_raft") else (found["raft"], None)
    )
    raft, external = (Secret(str(each)) if each else None for each in passwords)
    return RunningPatroniConfig(raft, _make_login(*found["rest"]), roles, external)


def _parse_secrets_file(text: str) -> RunningPatroniConfig:
    if any(isinstance(event, yaml.AliasEvent) for event in yaml.parse(text)):
        raise ValueError("an alias can expand without limit")
    found = yaml.safe_load(text)
    rest = found["restapi"]["authentication"]
    roles = found["postgresql"]["authentication"]
    store = found.get("etcd3") or found["raft"]
    return _parse_running_config(
        {
            "raft": store.get("password"),
            "unused_raft": store.get("kbpg_raft_password"),
            "rest": [rest["username"], rest["password"]],
            "roles": {kind: [each["username"], each["password"]] for kind, each in roles.items()},
        }
    )


def _make_login(user: object, password: object) -> tuple[str, Secret] | None:
    return (str(user), Secret(str(password))) if user and password else None


@dataclass(frozen=True)
class PoolerInUseFact(ShellFact[Secret | None]):
    """The password of `POOLER_ROLE` in PgBouncer's userlist.txt, at `path` or in its container.

    None if the user is not listed, or the file has only a hash.
    """

    path: str
    key = f"in use:{PGBOUNCER}"

    @property
    def script(self) -> str:
        path = shlex.quote(self.path)
        return (
            f"if [ -r {path} ]; then cat {path}; exit; fi; command -v docker >/dev/null && "
            f"timeout 15 docker exec {PGBOUNCER} cat /etc/pgbouncer/userlist.txt 2>/dev/null; true"
        )

    def parse(self, output: Output) -> Secret | None:
        """Parse `"user" "password"` lines, in which double quotes are doubled."""
        line = re.compile(rf'^"{POOLER_ROLE}"\s+"((?:[^"]|"")+)"', re.MULTILINE)
        found = line.search(output.stdout)
        if found is None or re.match(r"md5[0-9a-f]{32}$|SCRAM-SHA-256\$", found[1]):
            return None
        return Secret(found[1].replace('""', '"'))
