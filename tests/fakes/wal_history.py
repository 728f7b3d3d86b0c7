"""A simulated cluster that commits, backs up, fails over and is restored, and knows what it served at each time."""

import random
from dataclasses import dataclass, replace

from tests.fakes.agent_host import SIZE, at, backup, segment

from kbpg.common.wal import Fork, History
from kbpg.on_host.backup.catalog import Catalog, Cutover, Position
from kbpg.on_host.backup.planner import Planner, WalRecord

RECORD = 64
"""The length of every WAL record."""


@dataclass
class Branch:
    """A timeline, with its ancestors' commits and segment files. `end` is its next LSN."""

    history: History
    commits: list
    files: dict
    end: int


class SimulatedCluster:
    """One event happens per minute. Expectations come from `Branch`, not from the code under test."""

    def __init__(self, seed=0):
        self.random, self.minute, self.catalog = random.Random(seed), 0, Catalog(backups=[])  # noqa: S311
        self.live, self.replaced = Branch(History(1), [], {}, SIZE + RECORD), None
        self.branches, self.served, self.contents, self.events = {1: self.live}, [], {}, []
        self.planner = Planner(self.catalog, self._read)

    def run(self, *events):
        for event in events:
            getattr(self, event)()
            self.events.append(event)
            self.served.append(list(self.live.commits))
            self.minute += 1
        return self

    def commit(self):
        self.live.commits.append(WalRecord(self.live.end, 1000 + self.minute, at(self.minute)))
        self.live.end += RECORD

    def switch(self):
        number = self.live.end // SIZE
        name = self.live.files[number] = segment(number, self.live.history.timeline)
        self.catalog.segments.add(name)
        self.live.end = (number + 1) * SIZE + RECORD
        return name

    def gap(self):
        self.catalog.segments.remove(self.switch())

    def backup(self):
        self.switch()
        self.live.end += RECORD
        self.catalog.backups.append(backup(self.minute, self.live.end, self.live.history.timeline))
        self.contents[self.catalog.backups[-1].label] = list(self.live.commits)
        self.switch()

    def damaged_backup(self):
        self.backup()
        self.catalog.backups[-1] = replace(self.catalog.backups[-1], damaged="a page")

    def failover(self):
        self._fork(self.live, self.live.end, "no recovery target specified")

    def restore(self):
        """Go back to any commit, also one on an abandoned timeline."""
        commit = self.random.choice([each for branch in self.branches.values() for each in branch.commits])
        origin = next(branch for branch in self.branches.values() if commit in branch.commits)
        self._cut_over(origin, commit.lsn + RECORD, "after LSN")

    def undo(self):
        if self.replaced:
            self._cut_over(self.replaced, self.replaced.end, "no recovery target specified")

    def _cut_over(self, origin, lsn, reason):
        self.switch()
        self.replaced, last = self.live, self.position()
        self._fork(origin, lsn, reason)
        timeline = self.live.history.timeline
        self.catalog.cutovers[timeline] = Cutover(timeline, at(self.minute), last)

    def _fork(self, origin, lsn, reason):
        timeline = len(self.branches) + 1
        history = History(timeline, (*origin.history.lines, Fork(origin.history.timeline, lsn, reason)))
        commits = [each for each in origin.commits if each.lsn < lsn]
        files = {number: name for number, name in origin.files.items() if number < lsn // SIZE}
        self.live = self.branches[timeline] = Branch(history, commits, files, lsn + RECORD)
        self.catalog.histories[timeline], self.catalog.archived[timeline] = history, at(self.minute)

    def position(self):
        last = self.live.commits[-1]
        return Position(self.live.history.timeline, last.lsn, last.time)

    def _read(self, history, number):
        branch = self.branches[history.timeline]
        assert branch.files[number] in self.catalog.segments
        return [each for each in branch.commits if each.lsn // SIZE == number]

    def recover(self, plan):
        """Return the commits after PostgreSQL has followed a plan; None if it would not reach the target."""
        branch, start = self.branches[plan.timeline], self.contents[plan.backup]
        chosen = next(each for each in self.catalog.backups if each.label == plan.backup)
        number = chosen.start_lsn // SIZE
        assert branch.files[number] == chosen.start_segment, "the backup is not in this history"
        while branch.files.get(number) in self.catalog.segments:
            number += 1
        readable = [each for each in branch.commits if chosen.stop_lsn <= each.lsn < number * SIZE]
        if plan.time:
            replayed = [each for each in readable if each.time.isoformat() <= plan.time]
            return start + replayed if replayed != readable else None
        replayed = [each for each in readable if each.lsn <= plan.lsn - plan.exclusive]
        return start + replayed if plan.lsn < number * SIZE else None
