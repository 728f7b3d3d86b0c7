"""PgBouncer's userlist.txt: the password of its auth role, and verifiers of the roles whose passwords kbpg has.

Roles in the file can log in while there is no primary; all others are looked up in PostgreSQL with auth_query. The
file takes precedence over PostgreSQL, so it must track changes there, such as a new password or NOLOGIN. Between
kbpg's runs, templates/pgbouncer/logins.sh does that with a corrected copy in the container.

A role is never removed from the file. Until it restarts, PgBouncer 1.24 does not look up a role that it has ever read
from the file (`dynamic_passwd`, loader.c and objects.c), and treats a removed one as having an empty password. So a
role that PostgreSQL rejects gets a verifier that no password matches.
"""

import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from kbpg.common.errors import NotConverged
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, NotKnown, ShellFact
from kbpg.engine.model import ABSENT, Change, Impact, Runtime, Undo, Want
from kbpg.engine.transport.host import Output
from kbpg.inventory.types import POOLER_ROLE
from kbpg.services.docker import PROXY_CONTAINERS, is_container_running, signal_container_command
from kbpg.services.files import NOT_FOUND_STATUS, SECRET_DIGEST_KEY, FileFact, content_digest, path_exists
from kbpg.services.layout import OWNER, PGBOUNCER, USERLIST, host_paths
from kbpg.services.patroni import NodeFact, primary_from_facts
from kbpg.services.sql_facts import RolesFact
from kbpg.services.templates import render, userlist
from kbpg.steps.resources.files import File

UNMATCHABLE_VERIFIER = f"SCRAM-SHA-256$4096:{'A' * 22}==${'A' * 43}=:{'A' * 43}="
"""A verifier whose keys are all zeros; no known password produces them."""
CURRENT_FILE = f"/run/pgbouncer/{USERLIST}"
"""The file that PgBouncer reads: a link to kbpg's, or the corrected copy."""
RESTORE_LINK = ("flock", "/run/pgbouncer", "ln", "-sf", f"/etc/pgbouncer/{USERLIST}", CURRENT_FILE)
"""Discards the corrected copy. The lock keeps logins.sh from installing one that it made from the previous file."""


@dataclass(frozen=True)
class Userlist:
    """The file's content: digests of the auth role's line and of all other lines, and the roles in the latter."""

    own: str
    others: str
    names: tuple[str, ...]


@dataclass(frozen=True)
class UserlistFact(ShellFact[Userlist | None]):
    """The file at `path`, without any password or verifier; None if it does not exist.

    The verifiers are those of the corrected copy, if a running PgBouncer has one.
    """

    path: str
    asks_docker = True

    @property
    def script(self) -> str:
        path = shlex.quote(self.path)
        current = f"timeout 15 docker exec {PGBOUNCER} tail -n +2 {CURRENT_FILE} 2>/dev/null"
        hashed = [
            f"{{ printf %s '{SECRET_DIGEST_KEY}'; {part}; }} | sha256sum"
            for part in (f"head -n 1 {path}", f"{current} || tail -n +2 {path}")
        ]
        names = rf"""sed -n '2,$s/^"\(.*\)" "[^"]*"$/\1/p' {path}"""
        return f"[ -e {path} ] || exit {NOT_FOUND_STATUS}; {' && '.join(hashed)} && {names}"

    def parse(self, output: Output) -> Userlist | None:
        if not path_exists(self.path, output):
            return None
        own, others, *names = output.stdout.splitlines()
        return Userlist(own.split()[0], others.split()[0], tuple(n.replace('""', '"') for n in names))


def pgbouncer_login_verifier(context: Context, name: str, role: Mapping[str, Any] | None) -> str | None:
    """Return a role's verifier, or None if the role may not log in through PgBouncer.

    The rules are those of pgbouncer_user_lookup.body.sql.j2.
    """
    if role is None or not role["login"] or not role["valid"]:
        return None
    own = name == context.inventory.cluster.superuser and context.inventory.pgbouncer.superuser_access
    if (role["superuser"] or role["replication"]) and not own:
        return None
    verifier = str(role["verifier"] or "")
    return verifier if verifier.startswith("SCRAM-SHA-256$") else None


class AuthUserEntry(File):
    """The file exists and has the password of PgBouncer's auth role. Its other lines are not compared here."""

    def __init__(self, context: Context) -> None:
        path = f"{host_paths(context).pgbouncer_dir}/{USERLIST}"
        self._context = context
        self._hosts = context.db_names
        self._node = NodeFact(context.inventory.ports.patroni)
        self._roles = RolesFact(context.superuser_login())
        super().__init__(
            path,
            self._render_file,
            owner=OWNER,
            mode=0o600,
            secret=True,
            marker=host_paths(context).loaded_config_marker(PGBOUNCER),
            impact=Impact.RELOAD,
            sources=[(host, fact) for host in self._hosts for fact in (self._node, self._roles)],
        )
        self.listed = UserlistFact(path)
        self.facts = (self._fact, self.listed)

    def want(self, facts: Facts) -> Want:
        return {"content": "matches", "owner": self.owner, "mode": f"{self.mode:04o}"}

    def have(self, facts: Facts) -> Want:
        found, listed = facts.get(self._fact), facts.get(self.listed)
        if found is None or listed is None:
            return ABSENT
        same = listed.own == content_digest(render_auth_user_line(self._context), secret=True)
        content = "matches" if same else "differs"
        return {"content": content, "owner": found.owner, "mode": f"{found.mode:04o}"}

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Write the file. Raises `NotConverged` if the verifiers cannot be read from the primary."""
        try:
            super().fix(runtime, change)
        except NotKnown as reason:
            raise NotConverged(f"could not write {self.path}: {reason.reason}", hint="kbpg status") from None
        # This fails if PgBouncer is not running, and then there is no copy
        runtime.host.run(["docker", "exec", PGBOUNCER, *RESTORE_LINK], check=False)

    def _render_file(self, facts: Facts) -> bytes:
        return render_auth_user_line(self._context) + self._render_verifier_lines(facts)

    def _render_verifier_lines(self, facts: Facts) -> bytes:
        """Return the lines of the other roles. Raises `NotKnown` without a primary, unless none is listed yet."""
        listed = facts.get_or_none(self.listed)
        names = listed.names if listed else ()
        try:
            roles = facts.get(self._roles, primary_from_facts(facts, self._node, self._hosts))
        except NotKnown:
            if names:
                raise
            return b""
        found = self._verifiers_by_role(roles, names)
        return "".join(f"{userlist(name)} {userlist(found[name])}\n" for name in found).encode()

    def _verifiers_by_role(
        self, roles: Mapping[str, Mapping[str, Any]], listed: Iterable[str]
    ) -> dict[str, str]:
        """Return the verifiers of the roles whose passwords kbpg has, and of all that are already listed."""
        cluster = self._context.inventory.cluster
        known = {cluster.superuser, cluster.app_user, *self._context.inventory.login_roles}
        found = {}
        for name in sorted({*known, *listed} - {POOLER_ROLE}):
            verifier = pgbouncer_login_verifier(self._context, name, roles.get(name))
            if verifier or name in listed:
                found[name] = verifier or UNMATCHABLE_VERIFIER
        return found


def render_auth_user_line(context: Context) -> bytes:
    """Return the line of PgBouncer's auth role, the only one with a plaintext password."""
    return render("pgbouncer/userlist.txt.j2", credentials=context.credentials).encode()


class UserlistVerifiers(AuthUserEntry):
    """The file, if it exists, has PostgreSQL's current verifiers, and PgBouncer has loaded them.

    PgBouncer is reloaded at once and keeps its server connections: after a password change, it could not reopen a
    role's connections until a client had logged in with the new password.
    """

    loads = True

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.id = f"logins:{PGBOUNCER}"
        self._loaded = FileFact(host_paths(context).loaded_config_marker(PGBOUNCER))

    def want(self, facts: Facts) -> Want:
        return {"verifiers": "match"}

    def have(self, facts: Facts) -> Want:
        """Raises `NotKnown` without a primary."""
        listed = facts.get(self.listed)
        if listed is None:
            return self.want(facts)
        primary_from_facts(facts, self._node, self._hosts)
        same = listed.others == content_digest(self._render_verifier_lines(facts), secret=True)
        return {"verifiers": "match" if same else "differ"}

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Write the file and reload PgBouncer, then restore the marker, which the write removes, if there was one."""
        before = runtime.refresh_facts({runtime.place: (self._loaded, PROXY_CONTAINERS)})
        super().fix(runtime, change)
        if not is_container_running(before.get(PROXY_CONTAINERS), PGBOUNCER):
            return
        _reload_pgbouncer(runtime)
        loaded = before.get(self._loaded)
        if loaded is not None and loaded.text is not None:
            runtime.host.write(self._loaded.path, loaded.text.encode(), owner=loaded.owner, mode=loaded.mode)

    def prepare_undo(self, runtime: Runtime, change: Change) -> Undo | None:
        return _reload_pgbouncer


def _reload_pgbouncer(runtime: Runtime) -> None:
    runtime.host.run(signal_container_command(PGBOUNCER, "HUP"))
