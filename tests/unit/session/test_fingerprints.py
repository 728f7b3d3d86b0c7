"""The fingerprints of secrets with scrypt's real cost, which all other unit tests lower."""

from tests.fakes.shortcuts import REAL_SCRYPT

from kbpg.cluster.records.applied import AppliedRecord


def test_a_fingerprint_matches_those_that_the_hosts_have_stored(monkeypatch):
    monkeypatch.setattr("hashlib.scrypt", REAL_SCRYPT)
    record = AppliedRecord(cluster="kb", salt="released salt")
    assert record.changed_secrets({"RAFT_PASS": "secret"}) == {"RAFT_PASS": "68da3d30a6652bc3"}
