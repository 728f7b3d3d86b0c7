"""PgBouncer's userlist.txt: its own role with the password, and verifiers of the roles whose passwords kbpg has.

Who is in the file logs in while nobody leads; whoever is not is looked up in PostgreSQL, by a query. What the file
says counts instead of PostgreSQL's word, so it has to follow that: a new password, a role that may not log in.

A role that was in the file stays in it, with what PostgreSQL has now. PgBouncer 1.24 looks up nobody whom it has
ever read in its file (`dynamic_passwd`, loader.c and objects.c), until it restarts; one who was taken out of the file
has an empty password there. So a role that PostgreSQL refuses is not taken out: it gets a verifier that no password
fits.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown, ShellFact
from kbpg.engine.model import ABSENT, Change, Impact, Site, Undo, Want
from kbpg.errors import NotConverged
from kbpg.hosts.host import Output
from kbpg.resources.files import File
from kbpg.services.docker import PROXY_CONTAINERS, runs, signalled
from kbpg.services.files import NOTHING_THERE, RUN_KEY, FileFact, digest
from kbpg.services.layout import OWNER, PGBOUNCER, POOLER_USER, USERLIST, layout
from kbpg.services.patroni import NodeFact, leader_of
from kbpg.services.sql_facts import RolesFact
from kbpg.services.templates import render, userlist

NOBODY = f"SCRAM-SHA-256$4096:{'A' * 22}==${'A' * 43}=:{'A' * 43}="
"""A verifier whose keys are zeros: no password is known that has them."""


@dataclass(frozen=True)
class Userlist:
    """What is in the file: digests of PgBouncer's own line and of all others, and whom those name."""

    own: str
    others: str
    names: tuple[str, ...]


@dataclass(frozen=True)
class UserlistFact(ShellFact[Userlist | None]):
    """The file at `path`, without any password or verifier; None where there is none."""

    path: str

    @property
    def script(self) -> str:
        """Return the fragment."""
        path = shlex.quote(self.path)
        hashed = [
            f"{{ printf %s '{RUN_KEY}'; {part} {path}; }} | sha256sum" for part in ("head -n 1", "tail -n +2")
        ]
        names = rf"""sed -n '2,$s/^"\(.*\)" "[^"]*"$/\1/p' {path}"""
        return f"[ -e {path} ] || exit {NOTHING_THERE}; {' && '.join(hashed)} && {names}"

    def parse(self, output: Output) -> Userlist | None:
        """Read the answer."""
        if output.status == NOTHING_THERE:
            return None
        if not output.ok:
            raise NotKnown(f"{self.path} cannot be read: {output.stderr.strip()}")
        own, others, *names = output.stdout.splitlines()
        return Userlist(own.split()[0], others.split()[0], tuple(n.replace('""', '"') for n in names))


def verifier_of(context: Context, name: str, role: Mapping[str, Any] | None) -> str | None:
    """Return the verifier with which a role of PostgreSQL may log in through PgBouncer, or None.

    The rules are those of pgbouncer_user_lookup.body.sql.j2.
    """
    if role is None or not role["login"] or not role["valid"]:
        return None
    own = name == context.inventory.cluster.superuser and context.inventory.pgbouncer.superuser_access
    if (role["superuser"] or role["replication"]) and not own:
        return None
    verifier = str(role["verifier"] or "")
    return verifier if verifier.startswith("SCRAM-SHA-256$") else None


class OwnLogin(File):
    """The file is there, with the password of PgBouncer's own role; what else is in it does not matter here."""

    def __init__(self, context: Context) -> None:
        path = f"{layout(context).pgbouncer}/{USERLIST}"
        self._context, self._hosts = context, context.db_names
        self._node, self._roles = NodeFact(context.inventory.ports.patroni), RolesFact(context.superuser())
        super().__init__(
            path,
            self._written,
            owner=OWNER,
            mode=0o600,
            secret=True,
            marker=layout(context).marker(PGBOUNCER),
            impact=Impact.RELOAD,
            sources=[(host, fact) for host in self._hosts for fact in (self._node, self._roles)],
        )
        self.listed = UserlistFact(path)
        self.facts = (self._fact, self.listed)

    def asks(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        """Ask for the file here, and the leader for the roles."""
        return [*super().asks(place, context), (place, self.listed)]

    def want(self, facts: Facts) -> Want:
        """Return owner, mode, and that the line matches."""
        return {"content": "matches", "owner": self.owner, "mode": f"{self.mode:04o}"}

    def have(self, facts: Facts) -> Want:
        """Return what the host has."""
        found, listed = facts.get(self._fact), facts.get(self.listed)
        if found is None or listed is None:
            return ABSENT
        same = listed.own == digest(own_line(self._context), secret=True)
        content = "matches" if same else "differs"
        return {"content": content, "owner": found.owner, "mode": f"{found.mode:04o}"}

    def fix(self, site: Site, change: Change) -> None:
        """Write the file. Raises `NotConverged` where nobody tells the verifiers that belong into it."""
        try:
            super().fix(site, change)
        except NotKnown as reason:
            raise NotConverged(
                f"{self.path} cannot be written: {reason.reason}", hint="kbpg status"
            ) from None

    def _written(self, facts: Facts) -> bytes:
        return own_line(self._context) + self._other_lines(facts)

    def _other_lines(self, facts: Facts) -> bytes:
        """Return the lines of all others. Raises `NotKnown` without a leader, unless there are none yet."""
        listed = facts.known(self.listed)
        names = listed.names if listed else ()
        try:
            roles = facts.get(self._roles, leader_of(facts, self._node, self._hosts))
        except NotKnown:
            if names:
                raise
            return b""
        found = self._verifiers(roles, names)
        return "".join(f"{userlist(name)} {userlist(found[name])}\n" for name in found).encode()

    def _verifiers(self, roles: Mapping[str, Mapping[str, Any]], listed: Iterable[str]) -> dict[str, str]:
        """Return the verifiers by role: of those whose password kbpg has, and of all who are listed already."""
        cluster = self._context.inventory.cluster
        known = {cluster.superuser, cluster.app_user, *self._context.inventory.login_roles}
        found = {}
        for name in sorted({*known, *listed} - {POOLER_USER}):
            verifier = verifier_of(self._context, name, roles.get(name))
            if verifier or name in listed:
                found[name] = verifier or NOBODY
        return found


def own_line(context: Context) -> bytes:
    """Return the line of PgBouncer's own role, the only one with a password."""
    return render("pgbouncer/userlist.txt.j2", credentials=context.credentials).encode()


class KnownLogins(OwnLogin):
    """The file has the verifiers that PostgreSQL has, and PgBouncer has read them; nothing is said without a file.

    PgBouncer is told at once, and keeps its server connections: those of a role whose password has just been changed
    could not be opened anew before somebody has logged in with the new one.
    """

    loads = True

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.id = f"logins:{PGBOUNCER}"
        self._loaded = FileFact(layout(context).marker(PGBOUNCER))

    def want(self, facts: Facts) -> Want:
        """Return that they match."""
        return {"verifiers": "match"}

    def have(self, facts: Facts) -> Want:
        """Return whether they do. Raises `NotKnown` without a leader."""
        listed = facts.get(self.listed)
        if listed is None:
            return self.want(facts)
        leader_of(facts, self._node, self._hosts)
        same = listed.others == digest(self._other_lines(facts), secret=True)
        return {"verifiers": "match" if same else "differ"}

    def fix(self, site: Site, change: Change) -> None:
        """Write the file and let PgBouncer read it, and note again what it has loaded, unless that was more."""
        before = site.look({site.place: (self._loaded, PROXY_CONTAINERS)})
        super().fix(site, change)
        if not runs(before.get(PROXY_CONTAINERS), PGBOUNCER):
            return
        _read_anew(site)
        loaded = before.get(self._loaded)
        if loaded is not None and loaded.text is not None:
            site.host.write(self._loaded.path, loaded.text.encode(), owner=loaded.owner, mode=loaded.mode)

    def undo(self, site: Site, change: Change) -> Undo | None:
        """Return that PgBouncer reads the file of before."""
        return _read_anew


def _read_anew(site: Site) -> None:
    site.host.run(signalled(PGBOUNCER, "HUP"))
