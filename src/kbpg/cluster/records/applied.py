"""The record of what was applied: inventories, and fingerprints of secrets. Every host has a copy."""

import base64
import hashlib
import json
import lzma
import secrets
import time
from collections.abc import Mapping
from functools import cache
from typing import Literal

from pydantic import BaseModel, Field

from kbpg.cluster.records.image_updates import ImageUpdates
from kbpg.cluster.records.snapshot import without_locations
from kbpg.common.errors import Refused
from kbpg.common.text import escape_unprintable
from kbpg.common.version import kbpg_version
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.inventory.document import DocumentError, parse_yaml
from kbpg.services.data_directory import parse_json_object
from kbpg.services.state_file import StateFile, newest_of

APPLIED_STATE = StateFile("applied.json")
STATE_FORMAT = 1
"""The format of everything that kbpg stores on hosts. Raise it with any change that an older kbpg would misread."""
MAX_REVISIONS = 100
MAX_SUPERSEDED = 100
"""How many earlier values of each secret are recognized."""
MAX_BYTES = 16 << 20
MAX_VALUES = 500_000
"""The limits of a record, also when it is decompressed. A parsed value takes far more memory than its text."""

Result = Literal["applied", "partial", "failed", "unfinished"]


class Origin(BaseModel):
    """Who ran a command. `checkout` identifies the controller and the inventory's directory."""

    who: str
    at: str
    command: str
    kbpg: str
    checkout: str
    commit: str | None

    def __str__(self) -> str:
        return escape_unprintable(f"{self.who} at {self.at}")


class SiteFiles(BaseModel):
    """The text of a site's inventory, and of the file that its `site.shared` names."""

    text: str
    shared_text: str | None = None


class Revision(BaseModel):
    """An applied inventory. Unlike `number`, `id` is unique. For `guarded`, see `outdated.guarded_parts`.

    `peer` has the other site's files, unless an earlier kbpg made the record. `sole_source` is a host that was
    found to be the only one with this revision (`agreement.py`). `defaults` has those of `compat_defaults.py`, as
    they were in the kbpg that applied it.
    """

    number: int
    id: str
    origin: Origin
    result: Result
    text: str
    settings: dict[str, str]
    guarded: dict[str, str]
    shared_text: str | None = None
    peer: SiteFiles | None = None
    sole_source: str | None = None
    defaults: dict[str, str] = {}

    @property
    def files(self) -> SiteFiles:
        return SiteFiles(text=self.text, shared_text=self.shared_text)

    @property
    def is_yaml(self) -> bool:
        try:
            for site in filter(None, (self.files, self.peer)):
                parse_yaml(site.text.encode())
                if site.shared_text is not None:
                    parse_yaml(site.shared_text.encode())
        except DocumentError:
            return False
        return True

    def is_same(self, other: Revision) -> bool:
        """The result may differ, because a host can be lost during the run."""
        return self.id == other.id and self == other.model_copy(update={"result": self.result})


class SecretHistory(BaseModel):
    current: str
    superseded: list[str]
    changed_by: str


class AppliedRecord(BaseModel):
    """The copy with the highest `serial` counts. `rotation` started a password rotation that has not ended.

    `all_secrets` is one fingerprint of all secrets, which usually saves computing the others.
    """

    cluster: str
    serial: int = 0
    salt: str = Field(default_factory=lambda: secrets.token_hex(16))
    all_secrets: str = ""
    secrets: dict[str, SecretHistory] = {}
    rotation: Origin | None = None
    revisions: list[Revision] = []
    images: ImageUpdates = ImageUpdates()

    def fingerprint(self, value: str) -> str:
        return _scrypt(value, self.salt)

    def changed_secrets(self, values: Mapping[str, str]) -> dict[str, str]:
        """Return the fingerprints of those `values` that are not recorded as current."""
        if self.all_secrets and self.all_secrets == self.fingerprint(json.dumps(values, sort_keys=True)):
            return {}
        found = {name: self.fingerprint(f"{name}={value}") for name, value in values.items()}
        return {
            n: each for n, each in found.items() if n not in self.secrets or self.secrets[n].current != each
        }

    def set_secrets(self, values: Mapping[str, str], changed_by: str) -> None:
        for name, new in self.changed_secrets(values).items():
            old = self.secrets.get(name)
            earlier = [each for each in (*old.superseded, old.current) if each != new] if old else []
            self.secrets[name] = SecretHistory(
                current=new, superseded=earlier[-MAX_SUPERSEDED:], changed_by=changed_by
            )
        self.all_secrets = self.fingerprint(json.dumps(values, sort_keys=True))

    def advance_serial(self) -> None:
        """The time orders copies that were written without seeing each other."""
        self.serial = max(self.serial + 1, int(time.time()))

    def to_text(self) -> str:
        """Every command reads the file, so the revisions, which are almost alike, are compressed."""
        fields = {"format": STATE_FORMAT, "kbpg": kbpg_version(), **self.model_dump()}
        kept = fields["revisions"][-MAX_REVISIONS:]
        while len(kept) > 1 and _exceeds_limits(json.dumps(kept)):
            del kept[0]
        revisions = json.dumps(kept).encode()
        fields["revisions"] = base64.b64encode(lzma.compress(revisions, preset=2)).decode()
        return json.dumps(fields) + "\n"


@cache
def _scrypt(value: str, salt: str) -> str:
    """A guess costs more than one against the SCRAM verifier that the same hosts store."""
    data = value.encode(errors="surrogatepass")
    return hashlib.scrypt(data, salt=salt.encode(), n=2**14, r=8, p=1, dklen=8).hex()


def read_copies(context: Context, facts: Facts) -> dict[str, AppliedRecord | None]:
    """Return this cluster's record by host; None where it is damaged. Raises `Refused` for a newer format."""
    found = {}
    parsed = dict[str, AppliedRecord | None]()
    for host in context.inventory.hosts:
        if file := facts.get_or_none(APPLIED_STATE.fact(context), host.name):
            if file.digest not in parsed:
                parsed[file.digest] = parse_record(file.text or "", host.name)
            found[host.name] = parsed[file.digest]
    return {
        n: each for n, each in found.items() if not each or each.cluster == context.inventory.cluster.name
    }


def newest_copy(context: Context, copies: Mapping[str, AppliedRecord | None]) -> AppliedRecord:
    return newest_of(copies.values()) or AppliedRecord(cluster=context.inventory.cluster.name)


def recorded_image_updates(context: Context, facts: Facts) -> ImageUpdates:
    """Return those that are in effect with the inventory's `build.revision`."""
    try:
        copies = read_copies(context, facts)
    except Refused:  # the session reports a newer format
        copies = {}
    return newest_copy(context, copies).images.for_revision(context.inventory.build.revision)


def with_recorded_images(context: Context, facts: Facts) -> Context:
    """Return the context with the images of unattended updates; the same object if it has them."""
    return recorded_image_updates(context, facts).applied_to(context)


def parse_record(text: str, host: str) -> AppliedRecord | None:
    """Return None if it is damaged or too large. Raises `Refused` for a newer format."""
    if _exceeds_limits(text):
        return None
    fields = parse_json_object(text)
    if isinstance(fields.get("format"), int) and fields["format"] > STATE_FORMAT:
        raise Refused(
            f"{host} has state format {fields['format']}, written by kbpg {fields.get('kbpg')}, but this kbpg "
            f"{kbpg_version()} supports only format {STATE_FORMAT}",
            hint="upgrade kbpg on this machine",
        )
    try:
        revisions = json.loads(_decompress(base64.b64decode(fields["revisions"])))[-MAX_REVISIONS:]
        revisions = [{**each, "settings": without_locations(each["settings"])} for each in revisions]
        record = AppliedRecord.model_validate({**fields, "revisions": revisions})
        record.model_dump_json()  # fails for text that is not Unicode
    except AttributeError, KeyError, TypeError, ValueError, RecursionError, lzma.LZMAError:
        return None
    return record


def _decompress(packed: bytes) -> str:
    decompressor = lzma.LZMADecompressor(memlimit=MAX_BYTES)
    text = decompressor.decompress(packed, MAX_BYTES + 1).decode("ascii")
    if not decompressor.eof or _exceeds_limits(text):
        raise ValueError("truncated or too large")
    return text


def _exceeds_limits(text: str) -> bool:
    return len(text) > MAX_BYTES or sum(map(text.count, ",[{")) > MAX_VALUES
