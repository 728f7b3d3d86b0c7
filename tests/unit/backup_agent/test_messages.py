"""The released format of each request. Agents that are already installed expect exactly this."""

import json

import pytest

from kbpg.on_host.backup import messages
from kbpg.on_host.backup.commands import HANDLERS, JOBS
from kbpg.on_host.backup.planner import Target

ROLES = {"app": messages.LoginRole("SCRAM", "login")}
ROLES_JSON = {"app": {"verifier": "SCRAM", "attributes": "login"}}
TARGET_JSON = {"kind": "xid", "value": "7", "exclusive": False, "allow_damaged": False}
RELEASED = [
    (messages.Serve("rest"), "serve rest", None),
    (messages.StartJob("backup", {"type": "full"}), "start-job backup", {"type": "full"}),
    (messages.WaitForJob("load"), "wait-job load", None),
    (messages.RunJob("test"), "run-job test", None),
    (messages.ListBackups(), "info", None),
    (messages.CheckArchiving(), "check", None),
    (messages.Expire(0), "expire 0", None),
    (messages.RecordPredecessor("77"), "record-predecessor 77", None),
    (messages.RepairArchive(), "repair", None),
    (messages.FindLostInfoFiles(2), "find-lost-info 2", None),
    (messages.FlushWal(), "flush", None),
    (messages.CompareWithArchive(9), "compare-with-archive 9", None),
    (messages.ListClusters(), "clusters", None),
    (messages.IsArchiving("kb-7"), "is-archiving kb-7", None),
    (messages.FindEndOfWal(), "end-of-wal", None),
    (
        messages.PlanRestore(messages.RestoreGoal(text="xid:7", target=Target("xid", "7"), replica="db-4")),
        "plan",
        {"text": "xid:7", "target": TARGET_JSON, "replica": "db-4", "use_archive": False},
    ),
    (messages.ListPastBackups("2026-12-24"), "past-info 2026-12-24", None),
    (
        messages.PlanPastRestore(
            messages.RestoreGoal(text="", target=Target("xid", "7", repository_time="T"))
        ),
        "past-plan",
        {"text": "", "target": TARGET_JSON | {"repository_time": "T"}, "use_archive": False},
    ),
    (messages.FindCopy(), "copy-state", None),
    (messages.StartCopy(), "start-copy", None),
    (messages.RemoveCopy("restored"), "remove restored", None),
    (messages.RemoveCopy("restored", force=True), "remove restored --force", None),
    (messages.PrepareBootstrap(ROLES, clone=True), "prepare-bootstrap", {"roles": ROLES_JSON, "clone": True}),
    (messages.RequestReplicaRestore(), "request-replica-restore", None),
    (messages.RestoreReplica(), "restore-replica", None),
    (messages.WaitForReplicaRestore(), "wait-replica-restore", None),
    (messages.PrepareCutover("restored", ROLES), "prepare-cutover restored", ROLES_JSON),
    (messages.SwapInCopy("restored", "1Z"), "take-place restored 1Z", None),
    (messages.RevertSwap("restored", "1Z"), "give-back restored 1Z", None),
    (messages.ReinstateOldData("1Z"), "bring-back 1Z", None),
    (messages.KeepForUndo("1Z", 2, no_primary=True), "keep-for-undo 1Z 2 --no-primary", None),
    (messages.RecordCutover("marker"), "record-cutover marker", None),
    (messages.ResumeArchiving(), "let-archive", None),
    (messages.DiscardData("pgdata.before"), "discard pgdata.before", None),
    (messages.AddPlaceholder(vacate=True), "hold-place --vacate", None),
    (messages.RemovePlaceholder(), "give-place", None),
    (messages.HoldsLeaderLock(), "holds-lock", None),
    (messages.ResumePatroni(), "resume", None),
]


@pytest.mark.parametrize(("message", "line", "data"), RELEASED, ids=[line for _, line, _ in RELEASED])
def test_a_request_is_sent_and_read_as_released(message, line, data):
    assert message.argv() == line.split()
    assert json.loads(message.stdin() or "null") == data
    command, *words = line.split()
    assert HANDLERS[command].request_type.parse(words, lambda: json.dumps(data)) == message


def test_every_request_is_listed_and_every_job_has_a_handler():
    assert {type(message) for message, _, _ in RELEASED} == set(messages.BackupRequest.__subclasses__())
    assert {handler.request_type for handler in JOBS.values()} == set(messages.JobRequest.__subclasses__())


def test_the_service_runs_all_tasks_by_default():
    assert messages.Serve.parse([], str).part == "all"
