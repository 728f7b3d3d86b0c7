"""Compare the controller's files with the hosts' record: superseded secrets, reverted changes, protected parts."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from itertools import pairwise

lazy from cryptography import x509
lazy from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from kbpg.cluster.records.applied import AppliedRecord, Revision
from kbpg.cluster.records.checkout import Checkout
from kbpg.cluster.records.snapshot import Settings, changed_keys, snapshot_of_contents
from kbpg.common.text import escape_unprintable
from kbpg.credentials.model import BACKUP_KEY, USERS, Credentials
from kbpg.credentials.scram import is_verifier
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.inventory.document import DocumentError
from kbpg.inventory.model import Inventory
from kbpg.services.files import FileFact
from kbpg.services.layout import host_paths
lazy from kbpg.cluster.records.compat_defaults import current_defaults

# --- Secrets ---


OWN_CA, USER_CA = "the CA", "the CA in tls.certificates"


def secret_values(context: Context, credentials: Credentials) -> dict[str, str]:
    """Return what is fingerprinted. The backup key never changes, which step 00 checks."""
    known = {name: each for name, each in credentials.values().items() if not is_verifier(each)}
    values = {name: each.reveal() for name, each in known.items() if name not in (*USERS, BACKUP_KEY)}
    name = USER_CA if context.inventory.user_certificates_path else OWN_CA
    return {**values, name: "".join(sorted(_subjects_by_key(context.pki.ca)))}


def _subjects_by_key(pem: bytes) -> dict[str, str]:
    """A CA is identified by its public key, because its certificate can be reissued."""
    try:
        return {
            each.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo).hex(): str(
                each.subject
            )
            for each in x509.load_pem_x509_certificates(pem)
        }
    except ValueError:
        return {}


def installed_ca_fact(context: Context) -> FileFact:
    return FileFact(f"{host_paths(context).patroni_dir}/tls/ca.crt")


def superseded_secrets(context: Context, record: AppliedRecord, facts: Facts) -> dict[str, str]:
    """Return a description of each secret on the controller that the cluster has replaced, by name."""
    found = {}
    if _has_another_ca(context, facts):
        found[OWN_CA] = f"the CA in {context.inventory.pki_path} is not the one that the db hosts trust"
    if any(each.superseded for each in record.secrets.values()):
        for name, value in record.changed_secrets(secret_values(context, context.credentials)).items():
            if (history := record.secrets.get(name)) and value in history.superseded:
                found[name] = f"{name} was replaced by {history.changed_by}"
    return found


def _has_another_ca(context: Context, facts: Facts) -> bool:
    """Return whether the hosts trust another CA of kbpg's. This also finds one that is older than the record."""
    if (
        context.inventory.user_certificates_path or "ca.key" in context.pki.fresh
    ):  # step 00 reports a lost key
        return False
    installed = dict[str, str]()
    own = _subjects_by_key(context.pki.ca + context.pki.former_ca)
    for name in context.db_names:
        if file := facts.get_or_none(installed_ca_fact(context), name):
            installed |= _subjects_by_key((file.text or "").encode())
    return bool({*own.values()} & {*installed.values()}) and not own.keys() & installed.keys()


# --- cluster.protect ---


PROTECTION = "protection"


def guarded_parts(inventory: Inventory) -> dict[str, str]:
    """Return what `cluster.protect` guards: for each part's identity, what an inventory without it would do."""
    found = {
        f"{host.role} {host.address}": f"remove {host.role} host {host.name} ({host.address})"
        for host in (*inventory.db, *inventory.proxies)
    }
    for each in inventory.backup.repositories if inventory.backup else ():
        host = inventory.repository_host if each.type == "host" else None
        place = " ".join(
            filter(None, (host.address if host else None, each.address, each.account, each.bucket, each.path))
        )
        found[f"backup {each.type} {place}"] = f"stop the backups to the {each.type} repository ({place})"
    if address := inventory.cluster.virtual_ip:
        found[f"virtual IP {address}"] = f"remove the virtual IP address {address}"
    if inventory.site:
        found["site"] = "disconnect this cluster from its second site"
    if inventory.cluster.protect:
        found[PROTECTION] = "turn cluster.protect off"
    return {**found, f"consensus {inventory.consensus}": describe_store_change(inventory)}


def host_addresses(parts: Iterable[str]) -> list[str]:
    return [part.split()[1] for part in parts if part.startswith(("db ", "proxy "))]


def describe_store_change(inventory: Inventory) -> str:
    return f"replace the consensus store, {inventory.consensus}"


def parts_in_effect(revisions: Sequence[Revision]) -> dict[str, str]:
    """Return the guarded parts that the cluster may have: only a complete run is known to have removed any."""
    found = dict[str, str]()
    for each in revisions:
        found = {**({} if each.result == "applied" else found), **each.guarded}
    return found


# --- Reverted changes ---


_GUARDED_KEYS = (
    "db[",
    "proxies[",
    "backup.repositories[",
    "cluster.virtual_ip",
    "cluster.protect",
    "consensus",
)


@dataclass(frozen=True)
class Revert:
    """The inventory lacks the value that `revision` gave to `key`. `deliberate`: it had that value before."""

    key: str
    value: str | None
    revision: Revision
    deliberate: bool

    def __str__(self) -> str:
        old, new = ("unset" if v is None else v for v in (self.revision.settings.get(self.key), self.value))
        return escape_unprintable(
            f"{self.key}: {old} → {new} (revision {self.revision.number}, {self.revision.origin})"
        )


def find_reverts(record: AppliedRecord, settings: Settings, checkout: Checkout) -> list[Revert]:
    """Return the changes from elsewhere that applying `settings` would undo."""
    revisions = record.revisions
    marker = checkout.last_seen()
    found = []
    seen = next((each.number for each in revisions if each.id == marker), 0)
    working = next((each for each in reversed(revisions) if each.result in ("applied", "partial")), None)
    history, is_behind = cache(lambda: _committed_settings(record, checkout)), cache(checkout.is_behind)
    for key in changed_keys(revisions[-1].settings, settings) if revisions else ():
        value = settings.get(key)
        recorded = [each.settings.get(key) for each in revisions]
        if {value, recorded[-1]} == {None, current_defaults().get(key)}:
            continue  # a key was dropped because it has become the default
        source = revisions[
            max((at + 1 for at, each in enumerate(recorded) if each != recorded[-1]), default=0)
        ]
        was_seen = source.number <= seen and not is_behind(source.origin.commit)
        if was_seen and (source.origin.checkout == checkout.id or value not in recorded):
            continue
        committed = [each.get(key) for each in history()]
        # A value that went back and forth must have done so in git too, or the checkout is from an earlier turn
        in_git = recorded[-1] in committed and (
            _count_changes(committed, value, recorded[-1]) >= _count_changes(recorded, value, recorded[-1])
        )
        if value not in recorded and (in_git or not checkout.has_full_history):
            continue  # a new value
        # Git knows better than the marker, which also survives `git stash` and a change of branch
        edited_here = was_seen and not checkout.is_committed
        undoes_failure = bool(
            working and working.settings.get(key) == value and not key.startswith(_GUARDED_KEYS)
        )
        found.append(Revert(key, value, source, in_git or edited_here or undoes_failure))
    return found


def _committed_settings(record: AppliedRecord, checkout: Checkout) -> list[Settings]:
    found = []
    for files in checkout.committed_versions():
        with suppress(DocumentError):
            found.append(snapshot_of_contents(files.own, files.shared, record.fingerprint).settings)
    return found


def _count_changes(values: Sequence[str | None], old: str | None, new: str | None) -> int:
    """Count how often `values` arrive at `new`, from `old` or from the start."""
    return list(pairwise(each for each in (old, *values) if each in (old, new))).count((old, new))
