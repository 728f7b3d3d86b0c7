"""Set `live-restore` in daemon.json, so that containers keep running while the Docker daemon restarts.

The daemon loads the setting on SIGHUP without restarting anything (reloadLiveRestore in Docker's daemon/reload.go).
It is incompatible with Swarm. daemon.json belongs to the host's administrator, so other settings are kept, a state
file records the original value, and `revert_live_restore` restores it.
"""

import base64
import json
from dataclasses import dataclass, field, replace
from pathlib import PurePosixPath

from kbpg.common.errors import HostError, NotConverged
from kbpg.engine.facts import Facts, NotKnown, ShellFact
from kbpg.engine.model import Change, Resource, Runtime, State, Want
from kbpg.engine.transport.host import Output
from kbpg.services.daemon_json import UnreadableDaemonJson, parse_settings, update_setting
from kbpg.services.files import FileFact
from kbpg.services.machine import SystemFact, parse_docker_version

SETTING_NAME = "live-restore"
RELOAD_TIMEOUT = 15
"""Seconds to wait for the daemon to load the setting; it normally takes milliseconds."""
FIRST_VERSION_WITH_BOM_SUPPORT = (23, 0)
"""The first Docker version that accepts a daemon.json with a byte order mark."""
_NO_DAEMON = 45

_RELOAD_SCRIPT = """\
pid=$1 wanted=$2 left=$(($3 * 5))
kill -HUP "$pid" || exit
until [ "$(docker info --format '{{.LiveRestoreEnabled}}' 2>/dev/null)" = "$wanted" ]; do
  left=$((left - 1)); [ "$left" -gt 0 ] || exit 1; sleep 0.2
done
"""


@dataclass(frozen=True)
class DaemonFile:
    """The Docker daemon's configuration file; `content` is None if it does not exist.

    `pid` is the daemon's. `options` maps its command-line options to their values ("" without one). Both `content`
    and `options` may contain an HTTP proxy's password.
    """

    path: str
    pid: int
    options: dict[str, str] = field(repr=False)
    content: bytes | None = field(default=None, repr=False)
    owner: str = "0:0"
    mode: int = 0o644


@dataclass(frozen=True)
class DaemonFileFact(ShellFact[DaemonFile | None]):
    """The running daemon's configuration file; None if no daemon is running."""

    key = "daemon.json"
    # Print the daemon's pid and command line, and the file, following symbolic links
    script = (
        "pid=; { read -r pid </run/docker.pid || :; } 2>/dev/null; "
        '[ "$pid" ] && [ -r "/proc/$pid/cmdline" ] || { pid=; for p in /proc/[0-9]*; do '
        '{ read -r c <"$p/comm"; } 2>/dev/null && [ "$c" = dockerd ] && pid=${p#/proc/} && break; done; }; '
        f'[ "$pid" ] || exit {_NO_DAEMON}; '
        'echo "pid=$pid"; all=$(tr "\\000" "\\n" <"/proc/$pid/cmdline"); '
        'printf "%s\\n" "$all" | sed "s/^/word=/"; '
        'f=$(printf "%s\\n" "$all" | sed -n "s/^--config-file=//p; /^--config-file$/{n;p;}"); '
        'f=${f:-/etc/docker/daemon.json}; real=$(readlink -f "$f"); f=${real:-$f}; echo "path=$f"; '
        '[ ! -e "$f" ] || { stat --printf "owner=%u:%g\\nmode=%a\\n" "$f"; echo "content=$(base64 -w 0 "$f")"; }'
    )

    def parse(self, output: Output) -> DaemonFile | None:
        if output.status == _NO_DAEMON:
            return None
        if not output.ok:
            raise NotKnown(f"could not read daemon.json: {output.stderr.strip() or output.status}")
        lines = [line.split("=", 1) for line in output.stdout.splitlines()]
        words = [value for name, value in lines if name == "word"]
        values = {name: value for name, value in lines if name != "word"}
        options = {
            name: value
            for word in words
            if word.startswith("--")
            for name, _, value in [word[2:].partition("=")]
        }
        found = DaemonFile(values["path"], int(values["pid"]), options)
        if "content" not in values:
            return found
        content = base64.b64decode(values["content"])
        return replace(found, content=content, owner=values["owner"], mode=int(values["mode"], 8))


def describe_daemon_json_problem(facts: Facts, host: str | None = None) -> str:
    """Return why Docker would fail to start with its current daemon.json; "" if it would start or that is unknown."""
    found, system = facts.get_or_none(DaemonFileFact(), host), facts.get_or_none(SystemFact(), host)
    if found is None or system is None or found.content is None:
        return ""
    old = (0, 0) < parse_docker_version(system.docker) < FIRST_VERSION_WITH_BOM_SUPPORT
    if old and not found.content.strip():
        return f"{found.path} is empty, which Docker {system.docker} cannot read"
    if old and found.content[:2] in (b"\xef\xbb", b"\xff\xfe", b"\xfe\xff"):
        return f"{found.path} begins with a byte order mark, which Docker {system.docker} cannot read"
    try:
        parse_settings(found.content)
    except UnreadableDaemonJson as error:
        return f"{found.path}, {error}"
    return ""


class LiveRestore(Resource):
    """`live-restore` is on in the running daemon and in daemon.json. The state file `note` has the original value."""

    id = f"docker:{SETTING_NAME}"

    def __init__(self, note: str) -> None:
        self._note = note
        self.facts = (SystemFact(), DaemonFileFact(), FileFact(note))

    def want(self, facts: Facts) -> Want:
        return {"daemon": True, "daemon.json": True}

    def have(self, facts: Facts) -> Want:
        """No difference is reported where the setting cannot be enabled."""
        if self.plan_notes(facts):
            return self.want(facts)
        return _current_state(facts)

    def plan_notes(self, facts: Facts) -> list[str]:
        """Return why the setting cannot be enabled."""
        system, found = facts.get(SystemFact()), facts.get(DaemonFileFact())
        if system.daemon.swarm:
            return [
                "Docker is in swarm mode, which does not support live-restore: restarting Docker stops the containers"
            ]
        if found is None:
            return []
        if SETTING_NAME in found.options and not system.daemon.live_restore:
            return [
                f"Docker's command line has --{SETTING_NAME}=false: restarting Docker stops the containers"
            ]
        why = describe_daemon_json_problem(facts)
        if why and found.content is not None and found.content.strip():
            return [f"{why}: Docker will fail at its next start; correct the file, then run kbpg again"]
        return []

    def diff(self, change: Change, facts: Facts) -> list[str]:
        return [
            f"set {SETTING_NAME} in daemon.json, so that containers survive a Docker restart (applied "
            "without a restart)"
        ]

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Record the original value, set the option and reload. Restores the file before raising `NotConverged`."""
        facts = runtime.refresh_facts({runtime.place: self.facts})
        found = facts.get(DaemonFileFact())
        if found is None:
            raise NotConverged("Docker is not running", hint="on the host: `systemctl status docker`")
        if facts.get(FileFact(self._note)) is None:
            runtime.host.write(self._note, _serialize_original_setting(found), owner="0:0", mode=0o600)
        runtime.host.run(["mkdir", "-p", str(PurePosixPath(found.path).parent)])
        _write_daemon_json(runtime, found, update_setting(found.content or b"", SETTING_NAME, True))
        if not _reload_daemon(runtime, found, True):
            _write_daemon_json(runtime, found, found.content)
            raise NotConverged(
                f"Docker did not load {SETTING_NAME} from {found.path}; the file was restored",
                hint="on the host: `journalctl -u docker -n 20`; or set prepare.live_restore: off to skip this",
            )


def _current_state(facts: Facts) -> State:
    system, found = facts.get(SystemFact()), facts.get(DaemonFileFact())
    if found is None:
        return {"daemon": False, "daemon.json": False}
    given = SETTING_NAME in found.options  # Docker does not start if it is set in both places
    kept = given or parse_settings(found.content or b"").get(SETTING_NAME) is True
    return {"daemon": system.daemon.live_restore, "daemon.json": kept}


def _serialize_original_setting(found: DaemonFile) -> bytes:
    """Return the state file: whether daemon.json had any content, and the setting's value (null if unset)."""
    before = parse_settings(found.content or b"").get(SETTING_NAME)
    return json.dumps({"file": bool((found.content or b"").strip()), SETTING_NAME: before}).encode() + b"\n"


def _write_daemon_json(runtime: Runtime, found: DaemonFile, content: bytes | None) -> None:
    if content is None:
        runtime.host.run(["rm", "-f", found.path])
    else:
        runtime.host.write(found.path, content, owner=found.owner, mode=found.mode)


def _reload_daemon(runtime: Runtime, found: DaemonFile, enabled: bool) -> bool:
    """Reload the daemon, and return whether the setting then has the expected value."""
    argv = ["sh", "-c", _RELOAD_SCRIPT, "reload", str(found.pid), json.dumps(enabled), str(RELOAD_TIMEOUT)]
    return runtime.host.run(argv, timeout=RELOAD_TIMEOUT + 60, check=False).ok


def revert_live_restore(runtime: Runtime, note: str) -> bool:
    """Restore the setting that the state file `note` records, and return whether there was one. Idempotent.

    The daemon is first reloaded with `false`: it would keep a setting that is merely removed from the file, and the
    host's containers would stay stopped after its next restart. Raises `HostError` if that reload fails.
    """
    facts = runtime.refresh_facts({runtime.place: (FileFact(note), DaemonFileFact(), SystemFact())})
    noted, found = facts.get_or_none(FileFact(note)), facts.get_or_none(DaemonFileFact())
    if noted is None or noted.text is None or found is None:
        return False
    try:
        before = json.loads(noted.text)
        off = update_setting(found.content or b"", SETTING_NAME, False)
        restored = update_setting(found.content or b"", SETTING_NAME, before[SETTING_NAME])
    except ValueError, LookupError, TypeError:
        return False  # An invalid file is left for the administrator to fix
    if before[SETTING_NAME] is not True:
        _write_daemon_json(runtime, found, off)
        if not _reload_daemon(runtime, found, False):
            _write_daemon_json(runtime, found, found.content)
            raise HostError(
                runtime.place,
                f"Docker did not turn off {SETTING_NAME} after a reload; {found.path} was left unchanged",
                hint="see `journalctl -u docker -n 20` on the host, then run the command again",
            )
    _write_daemon_json(runtime, found, restored if before["file"] or parse_settings(restored) else None)
    runtime.host.run(["rm", "-f", note])
    return True
