"""Compare the hosts' copies of the record. Any host can write the newest one, so an inventory needs a second host."""

from collections.abc import Mapping
from dataclasses import dataclass

from kbpg.cluster.records.applied import AppliedRecord, Revision
from kbpg.common.errors import KbpgError, Refused, UsageError


@dataclass(frozen=True)
class Copies:
    """The record by host; None where it is damaged."""

    by_host: Mapping[str, AppliedRecord | None]

    @property
    def usable(self) -> dict[str, AppliedRecord]:
        return {host: each for host, each in self.by_host.items() if each and each.revisions}

    def from_host(self, host: str) -> AppliedRecord:
        if host not in self.usable:
            raise UsageError(f"--from-host: no usable record was read from {host}", detail=self._describe())
        return self.usable[host]

    def with_sole_sources(self, record: AppliedRecord) -> AppliedRecord:
        """Mark the revisions that only one of several hosts has. The mark is copied to the others with them."""
        if all(each == record for each in self.usable.values()):
            return record
        revisions = []
        for each in record.revisions:
            hosts = self._hosts_having(each, as_newest=each is record.revisions[-1])
            is_sole = len(hosts) == 1 and len(self.usable) > 1
            revisions.append(each.model_copy(update={"sole_source": hosts[0]}) if is_sole else each)
        return record.model_copy(update={"revisions": revisions})

    def disagreement(self) -> KbpgError | None:
        lines = self._describe()
        if len(lines) < 2:
            return None
        return KbpgError("the hosts disagree about the newest inventory", detail=lines)

    def _hosts_having(self, revision: Revision, *, as_newest: bool) -> list[str]:
        start = -1 if as_newest else 0
        return [
            host for host, copy in self.usable.items() if any(map(revision.is_same, copy.revisions[start:]))
        ]

    def _describe(self) -> list[str]:
        """Return one line for each group of hosts with the same newest revision."""
        newest = {host: copy.revisions[-1] for host, copy in self.usable.items()}
        groups = {
            ", ".join(host for host in newest if newest[host].is_same(each)): each for each in newest.values()
        }
        lines = [f"{hosts}: revision {each.number} ({each.origin})" for hosts, each in groups.items()]
        damaged = [host for host, copy in self.by_host.items() if copy is None]
        return [*lines, *(f"{host}: the record is damaged or too large" for host in damaged)]


def require_second_host(revision: Revision) -> None:
    if revision.sole_source:
        raise Refused(
            f"revision {revision.number} ({revision.origin}) was recorded only by {revision.sole_source}",
            detail=["either the other hosts missed that run, or the record was altered on that host"],
            hint="nothing was written; choose the host whose record you trust with --from-host HOST",
        )
