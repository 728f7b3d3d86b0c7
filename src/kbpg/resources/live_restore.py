"""Containers go on while Docker's daemon restarts: `live-restore`, in daemon.json beside whatever is in it.

The daemon takes the setting by SIGHUP, and nothing is restarted (reloadLiveRestore in Docker's daemon/reload.go). It
does not go with Swarm. A host's daemon.json is its owner's: a note says what was there, and `taken_back` restores it.
"""

from __future__ import annotations

import base64
import json
from dataclasses import dataclass, field, replace
from pathlib import PurePosixPath

from kbpg.engine.facts import Facts, NotKnown, ShellFact
from kbpg.engine.model import Change, Resource, Site, State, Want
from kbpg.errors import NotConverged
from kbpg.hosts.host import Output
from kbpg.services.daemon_json import UnreadableDaemonJson, changed, settings
from kbpg.services.files import FileFact
from kbpg.services.machine import SystemFact, version

NAME = "live-restore"
DEADLINE = 15
"""Seconds until the daemon has taken a setting; it takes milliseconds."""
MARKS_READ = (23, 0)
"""The first Docker that reads a daemon.json with a byte order mark."""
_NO_DAEMON = 45

_RELOAD = """\
pid=$1 wanted=$2 left=$(($3 * 5))
kill -HUP "$pid" || exit
until [ "$(docker info --format '{{.LiveRestoreEnabled}}' 2>/dev/null)" = "$wanted" ]; do
  left=$((left - 1)); [ "$left" -gt 0 ] || exit 1; sleep 0.2
done
"""


@dataclass(frozen=True)
class DaemonFile:
    """The file that Docker's daemon reads its settings from: `content` None where there is none.

    `pid` is the daemon's, `options` are those of its command line by name, with their values ("" without one). Either
    may hold a proxy's password.
    """

    path: str
    pid: int
    options: dict[str, str] = field(repr=False)
    content: bytes | None = field(default=None, repr=False)
    owner: str = "0:0"
    mode: int = 0o644


@dataclass(frozen=True)
class DaemonFileFact(ShellFact[DaemonFile | None]):
    """The running daemon's file; None where no daemon runs."""

    key = "daemon.json"

    @property
    def script(self) -> str:
        """Return the fragment: the daemon's pid and command line, and the file, where its links lead."""
        return (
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
        """Read the answer."""
        if output.status == _NO_DAEMON:
            return None
        if not output.ok:
            raise NotKnown(f"daemon.json cannot be read: {output.stderr.strip() or output.status}")
        lines = [line.split("=", 1) for line in output.stdout.splitlines()]
        words = [value for name, value in lines if name == "word"]
        said = {name: value for name, value in lines if name != "word"}
        options = {
            name: value
            for word in words
            if word.startswith("--")
            for name, _, value in [word[2:].partition("=")]
        }
        found = DaemonFile(said["path"], int(said["pid"]), options)
        if "content" not in said:
            return found
        content = base64.b64decode(said["content"])
        return replace(found, content=content, owner=said["owner"], mode=int(said["mode"], 8))


def unreadable(facts: Facts, host: str | None = None) -> str:
    """Return why Docker will not start again with its file as it is now, "" where it will, or nobody knows."""
    found, system = facts.known(DaemonFileFact(), host), facts.known(SystemFact(), host)
    if found is None or system is None or found.content is None:
        return ""
    old = (0, 0) < version(system.docker) < MARKS_READ
    if old and not found.content.strip():
        return f"{found.path} is empty, which Docker {system.docker} cannot read"
    if old and found.content[:2] in (b"\xef\xbb", b"\xff\xfe", b"\xfe\xff"):
        return f"{found.path} begins with a byte order mark, which Docker {system.docker} cannot read"
    try:
        settings(found.content)
    except UnreadableDaemonJson as error:
        return f"{found.path}, {error}"
    return ""


class LiveRestore(Resource):
    """The daemon has the setting, and its file too, for its next start; `note` is where what was there is kept."""

    id = f"docker:{NAME}"

    def __init__(self, note: str) -> None:
        self._note = note
        self.facts = (SystemFact(), DaemonFileFact(), FileFact(note))

    def want(self, facts: Facts) -> Want:
        """Return that both have it."""
        return {"daemon": True, "daemon.json": True}

    def have(self, facts: Facts) -> Want:
        """Return whether they have; nothing is said where it cannot be."""
        if self.remarks(facts):
            return self.want(facts)
        return _state(facts)

    def remarks(self, facts: Facts) -> list[str]:
        """Return why it cannot be."""
        system, found = facts.get(SystemFact()), facts.get(DaemonFileFact())
        if system.daemon.swarm:
            return [
                "Docker is in a swarm, with which live-restore does not go: a restart of it stops the containers"
            ]
        if found is None:
            return []
        if NAME in found.options and not system.daemon.live_restore:
            return [f"Docker's command line has --{NAME}=false: a restart of it stops the containers"]
        why = unreadable(facts)
        if why and found.content is not None and found.content.strip():
            return [f"{why}: Docker will not start again; correct it, then run kbpg again"]
        return []

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return what will be set."""
        return [
            f"containers go on while Docker restarts: set {NAME} in daemon.json, loaded without a restart"
        ]

    def fix(self, site: Site, change: Change) -> None:
        """Note what is there, set it, and let the daemon take it. Raises `NotConverged`, with the file as it was."""
        facts = site.look({site.place: self.facts})
        found = facts.get(DaemonFileFact())
        if found is None:
            raise NotConverged("Docker does not run", hint="on the host: `systemctl status docker`")
        if facts.get(FileFact(self._note)) is None:
            site.host.write(self._note, _noted(found), owner="0:0", mode=0o600)
        site.host.run(["mkdir", "-p", str(PurePosixPath(found.path).parent)])
        _write(site, found, changed(found.content or b"", NAME, True))
        if not _reloaded(site, found, True):
            _write(site, found, found.content)
            raise NotConverged(
                f"Docker did not take {NAME} from {found.path}, which is as it was",
                hint="on the host: `journalctl -u docker -n 20`; with prepare.live_restore: off kbpg leaves it alone",
            )


def _state(facts: Facts) -> State:
    system, found = facts.get(SystemFact()), facts.get(DaemonFileFact())
    if found is None:
        return {"daemon": False, "daemon.json": False}
    given = NAME in found.options  # In both places, Docker would not start
    kept = given or settings(found.content or b"").get(NAME) is True
    return {"daemon": system.daemon.live_restore, "daemon.json": kept}


def _noted(found: DaemonFile) -> bytes:
    """Return what was there: whether anything was in the file, and the setting in it (null without one)."""
    before = settings(found.content or b"").get(NAME)
    return json.dumps({"file": bool((found.content or b"").strip()), NAME: before}).encode() + b"\n"


def _write(site: Site, found: DaemonFile, content: bytes | None) -> None:
    if content is None:
        site.host.run(["rm", "-f", found.path])
    else:
        site.host.write(found.path, content, owner=found.owner, mode=found.mode)


def _reloaded(site: Site, found: DaemonFile, wanted: bool) -> bool:
    """Let the daemon read its file, and return whether it has the setting then."""
    argv = ["sh", "-c", _RELOAD, "reload", str(found.pid), json.dumps(wanted), str(DEADLINE)]
    return site.host.run(argv, timeout=DEADLINE + 60, check=False).ok


def taken_back(site: Site, note: str) -> bool:
    """Restore what the note says was there, and return whether there was anything to do. May be done twice.

    The daemon is told `false` first: it keeps a setting that its file no longer has, and after its next restart the
    host's containers would stay stopped.
    """
    facts = site.look({site.place: (FileFact(note), DaemonFileFact(), SystemFact())})
    noted, found = facts.known(FileFact(note)), facts.known(DaemonFileFact())
    if noted is None or noted.text is None or found is None:
        return False
    try:
        before = json.loads(noted.text)
        off = changed(found.content or b"", NAME, False)
        restored = changed(found.content or b"", NAME, before[NAME])
    except (ValueError, LookupError, TypeError):
        return False  # A file that nobody can read is its owner's to mend
    if before[NAME] is not True:
        _write(site, found, off)
        _reloaded(site, found, False)
    _write(site, found, restored if before["file"] or settings(restored) else None)
    site.host.run(["rm", "-f", note])
    return True
