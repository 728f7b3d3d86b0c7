"""Files and directories: content, owner and mode. Secret files are compared by a keyed hash and never shown."""

import difflib
import hmac
import shlex
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import ClassVar

from kbpg.common.secret import Secret
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown, ShellFact
from kbpg.engine.model import ABSENT, Absent, Change, Impact, Resource, Runtime, State, Want
from kbpg.engine.transport.host import CombinedQueries, Output
from kbpg.services.files import (
    NOT_FOUND_STATUS,
    FileFact,
    batch_stat_script,
    content_digest,
    make_directory,
    path_exists,
)

# --- Owner and mode of the data directory ---


CHOWN_TIMEOUT = 600.0
"""Seconds for a recursive chown of a large database, at about a million files a minute."""


def other_owner_test(uid: int) -> str:
    """Return a test for `find`. Unlike `! -uid`, it is false of a file that is removed during the scan."""
    return rf"\( -uid -{uid} -o -uid +{uid} \)"


@dataclass(frozen=True)
class DataDirectory:
    """The directory's owner ("uid:gid") and mode; `stranger` is the first entry found with another owner."""

    owner: str
    mode: int
    stranger: str


@dataclass(frozen=True)
class DataDirectoryFact(ShellFact[DataDirectory | None]):
    """The directory at `path`; None if it does not exist.

    Only two levels are checked: a restore or a manual copy changes the owner of everything, and checking every file
    would take minutes.
    """

    path: str
    uid: int

    @property
    def script(self) -> str:
        """Files that PostgreSQL removes during the scan are not an error."""
        path = shlex.quote(self.path)
        return (
            f"[ -d {path} ] || exit {NOT_FOUND_STATUS}; stat -L -c '%u:%g %a' {path} && "
            f"{{ find {path}/ -maxdepth 2 {other_owner_test(self.uid)} -print -quit 2>/dev/null; true; }}"
        )

    def parse(self, output: Output) -> DataDirectory | None:
        if not path_exists(self.path, output):
            return None
        stat, _, stranger = output.stdout.partition("\n")
        owner, mode = stat.split()
        return DataDirectory(owner, int(mode, 8), stranger.strip())


class DataDirectoryOwner(Resource):
    """The data directory, if it exists, and everything in it is owned by `uid` and accessible only to that user.

    PostgreSQL refuses to start with any mode but 0700 and 0750; initdb sets 0700. File content is never changed.
    """

    MODE = "0700"

    def __init__(self, path: str, *, uid: int, gid: int) -> None:
        self.id = f"data directory:{path}"
        self._path = path
        self._owner = f"{uid}:{gid}"
        self._fact = DataDirectoryFact(path, uid)
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        if facts.get(self._fact) is None:
            return ABSENT
        return {"owner": self._owner, "mode": self.MODE, "file with wrong owner": "none"}

    def have(self, facts: Facts) -> Want:
        found = facts.get(self._fact)
        if found is None:
            return ABSENT
        stranger = found.stranger.removeprefix(f"{self._path}/") or "."
        others = stranger if found.stranger else "none"
        return {"owner": found.owner, "mode": f"{found.mode:04o}", "file with wrong owner": others}

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Reset owner and mode. Symbolic links are not followed, so external tablespaces are not changed."""
        if not change.affects_only("mode"):
            runtime.host.run(["chown", "-R", "-h", self._owner, self._path], timeout=CHOWN_TIMEOUT)
        if "mode" in change.changed_keys():
            runtime.host.run(["chmod", self.MODE, self._path])


# --- Directories ---


_DIRECTORY_STAT = "-L -c '%u:%g %a %F'"


@dataclass(frozen=True)
class DirectoryFact(ShellFact[tuple[str, int] | None]):
    """Owner ("uid:gid") and mode of the directory at `path`; None if it does not exist."""

    path: str
    kind: ClassVar[str] = "directory"

    @property
    def script(self) -> str:
        path = shlex.quote(self.path)
        return f"[ -e {path} ] || exit {NOT_FOUND_STATUS}; stat {_DIRECTORY_STAT} {path}"

    @staticmethod
    def together(questions: Sequence[DirectoryFact]) -> CombinedQueries:
        return batch_stat_script(
            [question.path for question in questions], _DIRECTORY_STAT, [""] * len(questions)
        )

    def parse(self, output: Output) -> tuple[str, int] | None:
        if not path_exists(self.path, output):
            return None
        owner, mode, kind = output.stdout.strip().split(" ", 2)
        if kind != "directory":
            raise NotKnown(f"{self.path} is a {kind}, not a directory")
        return owner, int(mode, 8)


@dataclass(frozen=True)
class ListingFact(ShellFact[frozenset[str]]):
    """The names in the directory `path`; empty if it does not exist."""

    path: str

    @property
    def script(self) -> str:
        return f"ls -A {shlex.quote(self.path)} 2>/dev/null; true"

    def parse(self, output: Output) -> frozenset[str]:
        return frozenset(output.stdout.splitlines())


class Directory(Resource):
    """A directory with this owner ("uid:gid") and mode."""

    def __init__(self, path: str, *, owner: str = "0:0", mode: int = 0o755) -> None:
        self.id = f"directory:{path}"
        self.path = path
        self.owner = owner
        self.mode = mode
        self._fact = DirectoryFact(path)
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        return {"owner": self.owner, "mode": f"{self.mode:04o}"}

    def have(self, facts: Facts) -> Want:
        found = facts.get(self._fact)
        return {"owner": found[0], "mode": f"{found[1]:04o}"} if found else ABSENT

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Create the directory, or set its owner and mode. Its content is not changed."""
        make_directory(runtime.host, self.path, self.owner, self.mode)


# --- Files ---


MAX_DIFF_LINES = 40
"""The most lines of a file's diff that a plan shows."""

ContentValidator = Callable[[Runtime, bytes], None]
Content = bytes | Callable[[Facts], bytes]
Sources = Sequence[tuple[str, Fact[object]]]


def changed_lines(old: Sequence[str], new: Sequence[str]) -> list[str]:
    lines = list(difflib.unified_diff(old, new, lineterm="", n=0))[2:]
    return [line for line in lines if not line.startswith("@@")]


class File(Resource):
    """A file whose content is given, or computed by a pure function from the facts in `sources`.

    The content is UTF-8 text; a secret file may hold any bytes.

    `check`: validates the content before it is written; raises `KbpgError` if the service would reject it.
    `marker`: path of the `LoadedConfiguration` marker that new content invalidates. It is removed first, so that the
    reload is still pending after an interrupted run.
    `impact`: what new content means for the service that reads the file.
    `absent`: a pure function of the facts; if it returns true, the file must not exist and is removed.
    """

    def __init__(
        self,
        path: str,
        content: Content,
        *,
        owner: str = "0:0",
        mode: int = 0o644,
        secret: bool = False,
        check: ContentValidator | None = None,
        marker: str | None = None,
        impact: Impact = Impact.NONE,
        sources: Sources = (),
        absent: Callable[[Facts], bool] | None = None,
    ) -> None:
        self.id = f"file:{path}"
        self.path = path
        self._content = content
        self.owner = owner
        self.mode = mode
        self.secret = secret
        self._check = check
        self._impact = impact
        self.writes = (path,)
        self.marker = marker
        self._sources = tuple(sources)
        self._absent = absent
        self._fact = FileFact(path, secret)
        self.facts = (self._fact,)

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        return [*((place, fact) for fact in self.facts), *self._sources]

    def desired_content(self, facts: Facts) -> bytes:
        """Return the desired content. Raises `NotKnown`."""
        return self._content if isinstance(self._content, bytes) else self._content(facts)

    def contains_secret(self, secret: Secret) -> bool:
        """Return whether the content includes this secret, literally or with backslash escapes."""
        if not self.secret or not isinstance(self._content, bytes):
            return False
        return secret.reveal().encode().replace(b"\\", b"") in self._content.replace(b"\\", b"")

    def want(self, facts: Facts) -> Want:
        if self._absent and self._absent(facts):
            return ABSENT
        return self._build_state(self.owner, self.mode, self._desired_digest(facts), facts)

    def have(self, facts: Facts) -> Want:
        found = facts.get(self._fact)
        return self._build_state(found.owner, found.mode, found.digest, facts) if found else ABSENT

    def _desired_digest(self, facts: Facts) -> str:
        return content_digest(self.desired_content(facts), secret=self.secret)

    def _build_state(self, owner: str, mode: int, found: str, facts: Facts) -> State:
        content = found[:12]
        if self.secret:
            content = "matches" if hmac.compare_digest(found, self._desired_digest(facts)) else "differs"
        return {"content": content, "owner": owner, "mode": f"{mode:04o}"}

    def impact(self, change: Change, facts: Facts) -> Impact:
        """Creating a file has no impact, since no service has read it yet."""
        return self._impact if not isinstance(change.have, Absent) else Impact.NONE

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return the difference, line by line unless the file is secret."""
        found = facts.get_or_none(self._fact)
        hidden = self.secret or isinstance(change.want, Absent) or "content" not in change.changed_keys()
        if hidden or found is None or found.text is None:
            return change.diff_lines()
        shown = changed_lines(found.text.splitlines(), self.desired_content(facts).decode().splitlines())
        more = [f"… {len(shown) - MAX_DIFF_LINES} more lines"] if len(shown) > MAX_DIFF_LINES else []
        return change.diff_lines(without="content") + shown[:MAX_DIFF_LINES] + more

    def fix(self, runtime: Runtime, change: Change) -> None:
        if isinstance(change.want, Absent):
            runtime.host.run(["rm", "-f", self.path])
            return
        if change.affects_only("owner", "mode"):
            runtime.host.run(["chown", self.owner, self.path])
            runtime.host.run(["chmod", f"{self.mode:04o}", self.path])
            return
        content = self.desired_content(runtime.facts)
        if self._check:
            self._check(runtime, content)
        if self.marker:
            runtime.host.run(["rm", "-f", self.marker])
        runtime.host.write(self.path, content, owner=self.owner, mode=self.mode)
