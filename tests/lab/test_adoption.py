"""Adoption of clusters and credentials files that kbpg did not create, without losing a row."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator

import pytest
from tests.lab import by_hand
from tests.lab.conftest import DB, HOSTS, Lab, killed_on_exit
from tests.plugins.benchmarks import SpeedLimit

from kbpg.credentials.model import NAMES

pytestmark = [pytest.mark.lab, pytest.mark.faults]

FOUR = ("POSTGRES_SUPERUSER", "POSTGRES_SUPERPASS", "POSTGRES_APP_USER", "POSTGRES_APP_PASS")


def values(lab: Lab) -> dict[str, str]:
    text = (lab.directory / "credentials" / "postgres.env").read_text()
    pairs = (line.split("=", 1) for line in text.splitlines() if "=" in line and not line.startswith("#"))
    return {name: value.strip("'") for name, value in pairs}


def finding_ids(lab: Lab) -> dict[str, dict[str, str]]:
    ran = lab.kbpg("diagnose", "--json")
    return {each["id"]: each for each in json.loads(ran.out)["findings"] if each["severity"] != "notice"}


def assert_managed(lab: Lab) -> None:
    assert lab.kbpg("plan").code == 0
    diagnosed = lab.kbpg("diagnose")
    assert diagnosed.code == 0, diagnosed.output
    label = "docker ps -q | xargs docker inspect --format '{{index .Config.Labels \"kbpg.spec\"}}'"
    assert all("no value" not in text for text in lab.everywhere(label).values())


# --- the four variables ------------------------------------------------------------------------------------


def test_missing_credentials_are_recovered_from_the_hosts(cluster: Lab) -> None:
    path = cluster.directory / "credentials" / "postgres.env"
    before, whole = values(cluster), path.read_text()
    kept = [line for line in whole.splitlines() if line.split("=")[0] in FOUR]
    path.write_text("\n".join(kept) + "\n")
    started = cluster.started()
    try:
        drift = finding_ids(cluster)["drift"]
        assert drift["host"] == "controller"
        assert "RAFT_PASS" in str(drift)
        assert cluster.kbpg("status").code == 0
        ran = cluster.apply()
        # The old file may also have secrets that the inventory no longer uses, such as a backup key
        assert values(cluster) == {name: before[name] for name in NAMES}
        assert not any(secret in ran.output for name, secret in before.items() if name.endswith("PASS"))
        assert cluster.started() == started
        assert_managed(cluster)
    finally:
        path.write_text(whole)


# --- docker run --------------------------------------------------------------------------------------------


@pytest.fixture
def hand_made(lab: Lab) -> Iterator[Lab]:
    """A manually built cluster on empty hosts that have the images. The next `cluster` fixture cleans up."""
    lab.apply()  # the images
    lab.wipe()
    by_hand.build(lab)
    by_hand.sql(lab, "create table written (n int primary key); grant all on written to kb_app", "keybuzz")
    yield lab
    lab.wipe()


def switchover_by_hand(lab: Lab) -> None:
    """Switch over with patronictl."""
    leader = lab.leader()
    to = next(host for host in DB if host != leader)
    command = f"patronictl -c /etc/patroni.yml switchover --leader {leader} --candidate {to} --force keybuzz"
    lab.sh(leader, f"docker exec patroni {command}")
    lab.until(lambda: lab.rest(to)["role"] in ("primary", "master"), 60, f"{to} leads")
    lab.await_streaming(deadline=90, synchronous=False)


def test_manually_built_cluster_is_adopted(
    hand_made: Lab, capsys: pytest.CaptureFixture[str], speed_limit: SpeedLimit
) -> None:
    lab = hand_made
    started = lab.started()
    client = by_hand.Writer(lab)
    with client.writing():
        switchover_by_hand(lab)
    usual = client.longest_gap
    with capsys.disabled():
        print(f"\nby hand, one switchover: {client.summary()}")

    found = finding_ids(lab)
    assert found["cluster-unmanaged"]["host"] == "cluster"
    assert all(host in found["cluster-unmanaged"]["seen"] for host in DB)
    assert "apply-all --adopt" in found["cluster-unmanaged"]["remedy"]
    ran = lab.kbpg("apply-all")
    assert ran.code == 1
    assert "apply-all --adopt" in ran.err
    assert lab.started() == started
    assert (lab.directory / "credentials" / "postgres.env").read_text() == by_hand.FOUR
    planned = lab.kbpg("plan", "--adopt")
    assert planned.code == 3
    assert "for up to 30 s after each switchover" in " ".join(planned.out.split())

    client = by_hand.Writer(lab)
    with client.writing():
        ran = lab.kbpg("apply-all", "--adopt", timeout=500)
        assert ran.code == 0, ran.output
    with capsys.disabled():
        print(f"adopted in {ran.seconds:.0f} s: {client.summary()}")
    assert client.lost() == set()
    assert client.polls_with_two_down() == []
    # no longer than the usual switchover of this cluster, with a margin for two shared cores
    speed_limit(client.longest_gap, usual + 3)
    found_values = values(lab)
    assert found_values["RAFT_PASS"] == by_hand.RAFT
    assert found_values["POSTGRES_REPLICATION_PASS"] == by_hand.REPLICATION
    assert found_values["POSTGRES_REWIND_PASS"] == by_hand.REWIND
    for secret in (by_hand.SUPER, by_hand.APP, by_hand.RAFT, by_hand.REST, by_hand.REPLICATION):
        assert secret not in ran.output
    journal = "".join(path.read_text() for path in (lab.directory / ".kbpg" / "journal").glob("*.jsonl"))
    assert by_hand.RAFT not in journal
    assert by_hand.REST not in journal
    kept = lab.everywhere("ls /opt/keybuzz/kbpg/before-adoption", DB)
    assert all("patroni.json" in names for names in kept.values())
    after = lab.started()
    assert set(after) == set(started)
    assert_managed(lab)
    assert lab.started() == after
    assert set(lab.everywhere("true")) == set(HOSTS)


def test_killed_adoption_is_finished_by_the_next_run(hand_made: Lab) -> None:
    lab = hand_made
    client = by_hand.Writer(lab)
    with client.writing():
        replaced = (
            "docker inspect --format '{{index .Config.Labels \"kbpg.spec\"}}' patroni 2>/dev/null || true"
        )

        def one() -> bool:
            return any(
                text.strip() not in ("", "<no value>") for text in lab.everywhere(replaced, DB).values()
            )

        with killed_on_exit(lab.start("apply-all", "--adopt")) as process:
            lab.until(one, 120, "the first node is replaced")
            os.kill(process.pid, signal.SIGKILL)
        lab.await_streaming(deadline=90, synchronous=False)
        assert "the cluster is only partly adopted" in finding_ids(lab)["cluster-unmanaged"]["seen"]
        refused = lab.kbpg("apply-all")
        assert refused.code == 1
        assert "apply-all --adopt to finish the adoption" in refused.err
        ran = lab.kbpg("apply-all", "--adopt", timeout=400)
        assert ran.code == 0, ran.output
    assert client.lost() == set()
    assert client.polls_with_two_down() == []
    assert_managed(lab)


def test_foreign_system_identifier_stops_adoption(hand_made: Lab) -> None:
    lab = hand_made
    odd = next(host for host in DB if host != lab.leader())
    # the replica's container uses another directory, and the expected one holds an unrelated cluster
    lab.sh(
        odd,
        "docker rm -f patroni && mv /opt/keybuzz/postgres/data/pgdata /opt/keybuzz/postgres/data/kept && docker run"
        " --rm --network none -u 999 -v /opt/keybuzz/postgres/data:/var/lib/postgresql/data patroni-pg16-raft:latest"
        " initdb -D /var/lib/postgresql/data/pgdata >/dev/null",
        timeout=120,
    )
    started = lab.started()
    ran = lab.kbpg("apply-all", "--adopt")
    assert ran.code == 1
    assert "but the data directory here does not match" in ran.err
    assert f"{odd} is not streaming" in ran.err
    assert lab.started() == started
    assert "PG_VERSION" in lab.sh(odd, "ls /opt/keybuzz/postgres/data/pgdata")
    records = lab.everywhere("ls /opt/keybuzz/kbpg 2>/dev/null; true", DB)
    assert not any("cluster.json" in text for text in records.values())
