"""Sample replies of the backup agent."""

from kbpg.on_host.backup.messages import DONE, JobState, LatestCommit, Loaded, PlannedRestore, Recovered
from kbpg.on_host.backup.planner import RecoveryPlan
from kbpg.on_host.codec import to_json

COMMIT = LatestCommit(1, 8, "2026-12-24T08:00:00+00:00", 9, "000000010000000000000001")
PLANNED = PlannedRestore(plan=RecoveryPlan("b1", 1, 1 << 30, 1, lsn=9), size=1 << 30, timeline=1)
RESTORED = JobState(DONE, result=to_json(Recovered("b1", 1, "0/9", None, [])))
LOADED = JobState(DONE, result=to_json(Loaded("restored", tables=1, rows=1, large_objects=0)))
