"""What a command needs in order to run. Its session enforces this, and docs/command-restrictions.md shows it.

A declaration lists the situations that the command can cope with, and the session refuses it in any other. A new
command therefore runs only on a reachable, writable source with current files and nothing else in progress.
"""

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from dataclasses import KW_ONLY, dataclass, field, replace
from enum import Enum, auto

from kbpg.credentials.model import SERVICE_SECRETS
from kbpg.engine.transport.options import FULL_DEADLINE, SHORT_DEADLINE, ConnectDeadline


class Access(Enum):
    """How a command uses the hosts."""

    NONE = auto()
    """It opens no session."""
    DIAGNOSE = auto()
    """It reports problems, so a key that other users can read is no error, and a hung host must not delay it. The
    session reads no state from the hosts: the command looks for an upgrade in its own queries."""
    TEST = auto()
    """Like `DIAGNOSE`, but it also writes test rows."""
    SALVAGE = auto()
    """It reads lost files back from the hosts, including the secrets that otherwise only the user can supply."""
    READ = auto()
    PLAN = auto()
    """It compares the hosts with the inventory, and reports outdated files itself."""
    OPERATE = auto()
    """It takes the lock and acts on the running services, but writes no configuration from the inventory."""
    CONFIGURE = auto()
    """It takes the lock, and may configure the hosts from the inventory and the certificates."""


class Situation(Enum):
    """A state that refuses a command. The value is its description in the manual."""

    UNREACHABLE_HOST = "A host that the command connects to is unreachable, and `--host` does not exclude it."
    STANDBY_SITE = "This site is the [standby](sites.md), so its databases are read-only."
    FENCED_SITE = "This site is a former source that has not rejoined."
    EMPTY_SITE = "The inventory has `site:`, but the hosts have neither a cluster nor a source to clone."
    UPGRADE = "A [major version upgrade](major-upgrade.md) has been neither finished nor undone."
    INTERRUPTED_UPGRADE = "At a standby site: an upgrade was interrupted while cutting over or finishing."
    PASSWORD_ROTATION = "A [rotation](credentials.md) is running or was interrupted."  # noqa: S105 (no password)
    CONSENSUS_MIGRATION = "The nodes have begun to move to another [consensus store](etcd.md)."
    MISSED_CA_REPLACEMENT = "The hosts have missed a [replacement of the CA](tls.md)."
    MISSING_CREDENTIALS = "The credentials file does not exist."
    SUPERSEDED_SECRETS = "A secret that the command uses has been [replaced from elsewhere](teams.md)."
    OUTDATED_INVENTORY = "The inventory would revert newer changes to a [protected cluster](teams.md)."
    UNCONFIRMED_CHANGE = (
        "A change that `cluster.protect` covers, or that locks out a client, is not confirmed."
    )
    UNAPPLIED_CONSENSUS = "The inventory names another consensus store, and the migration has not begun."
    UNUSABLE_PEER_FILE = "The other site's inventory is missing, or does not match this one."


ANY_SITE = frozenset({Situation.STANDBY_SITE, Situation.FENCED_SITE, Situation.EMPTY_SITE})
ANY_OUTAGE = frozenset(
    {
        Situation.UNREACHABLE_HOST,
        Situation.UPGRADE,
        Situation.PASSWORD_ROTATION,
        Situation.CONSENSUS_MIGRATION,
    }
)
"""What must not refuse a repair: a host can fail during any of these operations, which then wait for the repair."""

_FOR_EVERY_SESSION = {Situation.UNREACHABLE_HOST, Situation.MISSING_CREDENTIALS}
_FOR_READING = {*_FOR_EVERY_SESSION, Situation.UPGRADE}
_FOR_APPLYING_INVENTORY = {
    Situation.OUTDATED_INVENTORY,
    Situation.UNCONFIRMED_CHANGE,
    Situation.UNAPPLIED_CONSENSUS,
    Situation.UNUSABLE_PEER_FILE,
}
_RELEVANT_SITUATIONS: Mapping[Access, AbstractSet[Situation]] = {
    Access.NONE: set(),
    Access.DIAGNOSE: _FOR_EVERY_SESSION,
    Access.TEST: _FOR_EVERY_SESSION | ANY_SITE,
    Access.SALVAGE: _FOR_EVERY_SESSION,
    Access.READ: _FOR_READING,
    Access.PLAN: _FOR_READING | {Situation.MISSED_CA_REPLACEMENT, Situation.UNUSABLE_PEER_FILE},
    Access.OPERATE: set(Situation) - _FOR_APPLYING_INVENTORY,
    Access.CONFIGURE: set(Situation),
}


class Effect(Enum):
    """Something that a command does, and that its session has to prepare, check or record."""

    PAUSES_CLIENTS = auto()
    """An interrupted pause or Raft rebuild is dealt with first."""
    RENEWS_CERTIFICATES = auto()
    """Those that expire soon are reissued in memory. Other commands tolerate expired certificates."""
    REPLACES_KEYS = auto()
    """All certificates but the CA's are reissued in memory, with new keys."""
    DISCARDS_CUTOVER = auto()
    """It returns to the old version in any case, so the session does not resolve an upgrade's interrupted cutover."""
    RESTORES_PRIMARY = auto()
    """With the user's consent, it runs although an interrupted operation cannot be finished."""
    LEAVES_OUT_LOST_HOSTS = auto()
    """No host can be installed until it has finished, so it runs without empty hosts, and takes `--without`."""
    REPLACES_CA = auto()
    """It issues new certificates, so it needs none of the existing ones."""
    ROTATES_PASSWORDS = auto()
    """It deals with an unfinished rotation itself, so it gets no warning about one."""
    EDITS_INVENTORY = auto()
    """It edits the file and applies that edit within one session, which records it at the end."""
    CREATES_ROLES = auto()
    """The standby site must have the access rules of a new role first."""
    INSTALLS_SITE = auto()
    """It may pair two sites, so the session checks that the other site is a suitable source."""
    CHANGES_SITE_ROLE = auto()
    """That is unsafe at a standby site once an upgrade may have cut over."""
    REWINDS_DATA = auto()
    """The user is told that the standby site will have to rejoin."""
    REBUILDS_CLUSTER = auto()
    """It installs existing data on empty db hosts, so its secrets are recorded even if it fails."""


@dataclass(frozen=True)
class Needs:
    """What a command needs of one session.

    `secrets` are the only variables of the credentials file that it uses; the others may be missing or superseded.
    None stands for all. A command that runs despite an upgrade sees only the cluster that serves clients, and one
    that runs despite a rotation has the passwords of both files.
    """

    access: Access
    _: KW_ONLY
    runs_despite: AbstractSet[Situation] = frozenset()
    effects: AbstractSet[Effect] = frozenset()
    secrets: frozenset[str] | None = None
    connect_deadline: ConnectDeadline = field(default=FULL_DEADLINE, compare=False)
    """It restricts no command, so a session may have another than the declared one."""

    def is_refused_by(self, situation: Situation) -> bool:
        return situation in _RELEVANT_SITUATIONS[self.access] and situation not in self.runs_despite

    def also_despite(self, *situations: Situation) -> Needs:
        return replace(self, runs_despite={*self.runs_despite, *situations})

    def with_effects(self, *effects: Effect) -> Needs:
        return replace(self, effects={*self.effects, *effects})

    def with_deadline(self, deadline: ConnectDeadline) -> Needs:
        return replace(self, connect_deadline=deadline)

    @property
    def takes_lock(self) -> bool:
        return self.access in (Access.OPERATE, Access.CONFIGURE)

    @property
    def is_for_emergencies(self) -> bool:
        """Whether it repairs an outage or restores data, and so takes the lock from a holder that yields."""
        return self.runs_despite >= ANY_OUTAGE or Effect.REWINDS_DATA in self.effects

    @property
    def writes(self) -> bool:
        return self.takes_lock or self.access is Access.TEST

    @property
    def diagnoses(self) -> bool:
        return self.access in (Access.DIAGNOSE, Access.TEST)

    @property
    def installs_certificates(self) -> bool:
        """Whether the steps may install or compare the certificates that the session was opened with."""
        if Effect.REPLACES_CA in self.effects:
            return False
        if Effect.RENEWS_CERTIFICATES in self.effects or self.access is Access.CONFIGURE:
            return True
        return self.takes_lock and self.secrets is None


# Commands that only read share these declarations. One that writes has its own, next to its code.

NO_SESSION = Needs(Access.NONE)
READ_ALL_HOSTS = Needs(Access.READ, runs_despite={Situation.UPGRADE, Situation.MISSING_CREDENTIALS})
READ_REACHABLE_HOSTS = Needs(
    Access.READ, runs_despite={Situation.UNREACHABLE_HOST, Situation.UPGRADE}, secrets=SERVICE_SECRETS
)
READ_FOR_DIAGNOSIS = Needs(
    Access.DIAGNOSE, runs_despite={Situation.UNREACHABLE_HOST}, secrets=SERVICE_SECRETS
)
READ_RESPONSIVE_HOSTS = READ_FOR_DIAGNOSIS.with_deadline(SHORT_DEADLINE)
READ_LOST_FILES = Needs(
    Access.SALVAGE,
    runs_despite={Situation.UNREACHABLE_HOST, Situation.MISSING_CREDENTIALS},
    connect_deadline=SHORT_DEADLINE,
)
