"""The days until a data disk is too full for a restore test, or a repository for a full backup."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from kbpg.capabilities.backup.services.backup_state import BackupStateFact
from kbpg.capabilities.backup.services.repository_space import RepositorySpaceFact
from kbpg.common.meter import format_bytes
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactsByHost
from kbpg.on_host.backup.space import DATA_DISK, WEEK_DAYS, SpaceRecord, backup_cycle_days, daily_growth
from kbpg.services.layout import repository_path

YEAR_DAYS = 365


@dataclass(frozen=True)
class Forecast:
    """`repository` is None for a data disk. `days` is None if there is space, and no growth or too little history."""

    host: str
    repository: int | None
    spare_bytes: int
    growth_bytes_per_day: int | None
    days: int | None

    @property
    def disk(self) -> str:
        return f"repository {self.repository}" if self.repository else "data disk"


def repository_host_queries(context: Context) -> FactsByHost:
    """No agent sees the file system of a `host` repository."""
    server = context.inventory.repository_host
    if server is None or server.name not in context.host_names:
        return {}
    return {server.name: [RepositorySpaceFact(repository_path(context))]}


def list_forecasts(context: Context, facts: Facts) -> Iterator[Forecast]:
    backup = context.inventory.backup
    if backup is None:
        return
    fact = BackupStateFact(context.inventory.cluster.base_dir)
    records = {name: state.space for name in context.db_names if (state := facts.get_or_none(fact, name))}
    cycle = backup_cycle_days(backup.full_every)
    server = context.inventory.repository_host
    days_with_expiry = 0
    for number, repository in enumerate(backup.repositories, 1):
        observers = [name for name in records if number in records[name]]
        if not observers:
            continue
        host = max(observers, key=lambda name: len(records[name][number].daily_demand))
        record = records[host][number]
        free = record.sample.free if repository.type == "directory" else None
        if server and repository.type == "host":
            host = server.name
            free = facts.get_or_none(RepositorySpaceFact(repository_path(context)), host)
            days_with_expiry = len(record.daily_demand)
        if free is not None:
            yield _forecast_at_peak(host, record, free, record.daily_demand, cycle)
    for host in _testing_hosts(context) if backup.restore_test_every else ():
        data = records.get(host, {}).get(DATA_DISK)
        if data is None or data.sample.free is None:
            continue
        if server and server.name == host:  # the repository may be on the same disk
            days = data.daily_demand[-max(days_with_expiry, 1) :]
            yield _forecast_at_peak(host, data, data.sample.free, days, cycle)
        else:
            growth = daily_growth(data.daily_demand[:-1], WEEK_DAYS)
            yield _forecast(host, data, data.sample.free - data.sample.needed, growth)


def _testing_hosts(context: Context) -> list[str]:
    """A restore test runs on a replica, and on a replica-only host only if there is no other."""
    topology = context.topology
    return topology.promotable if len(topology.promotable) > 1 else sorted(topology.replica_only)[:1]


def _forecast_at_peak(host: str, record: SpaceRecord, free: int, days: Sequence[int], cycle: int) -> Forecast:
    """Space that an expiry has just freed will be used again within the cycle."""
    peak = max(days[-cycle - 1 :], default=record.sample.demand)
    earlier_peaks = [max(days[end - cycle : end]) for end in range(cycle, len(days))]
    return _forecast(host, record, free + record.sample.used - peak, daily_growth(earlier_peaks, cycle))


def _forecast(host: str, record: SpaceRecord, spare: int, growth: int | None) -> Forecast:
    days = spare // growth if growth else None
    return Forecast(host, record.disk or None, spare, growth, 0 if spare < 0 else days)


def describe_forecasts(forecasts: Sequence[Forecast]) -> Iterator[str]:
    """Yield a line for each repository, and for the data disk that fills first."""
    soonest: dict[str, str] = {}
    for each in sorted(forecasts, key=lambda each: (each.days or 0, each.spare_bytes)):
        if each.days is None:
            continue
        purpose = "a full backup" if each.repository else "a restore test"
        if each.spare_bytes < 0:
            text = f"lacks {format_bytes(-each.spare_bytes)} for {purpose}"
        elif each.days > YEAR_DAYS:
            text = "has space for over a year"
        else:
            text = f"is too full for {purpose} in about {each.days} d"
        soonest.setdefault(each.disk, f"{each.disk} on {each.host} {text}")
    yield from soonest.values()
