"""Step 06 and the probes of steps 02 to 05, on healthy and unhealthy clusters."""

from collections.abc import Callable, Mapping
from dataclasses import replace

import pytest
from tests.fakes.small_cluster import CREDENTIALS, DATABASES, context, knowing, runtime
from tests.fakes.steps import ALL_STEPS

from kbpg.cluster.assessment.queries import PostgresFact, PostgresStatus, ReplicationConnection
from kbpg.common.errors import NotConverged
from kbpg.common.secret import Secret
from kbpg.credentials import scram
from kbpg.engine.compare import Comparison, compare
from kbpg.engine.context import Context
from kbpg.engine.facts import SqlFact
from kbpg.engine.model import ABSENT, Change, Placed
from kbpg.services.patroni import ClusterFact, Member, NodeFact, NodeStatus, StreamingReplica
from kbpg.services.quorum import ConsensusMember
from kbpg.services.raft import RaftFact
from kbpg.services.sql_facts import RolesFact, RowsFact
from kbpg.steps.resources import probe
from kbpg.steps.resources.probe import Probe

CONTEXT = context()
NODE, CLUSTER, RAFT = NodeFact(8008), ClusterFact(8008), RaftFact(7000, CREDENTIALS.raft_password)
ROLES = RolesFact(CONTEXT.superuser_login())
POSTGRES = PostgresFact(CONTEXT.superuser_login())
LEADER = "db-1"
Answers = dict[str, dict[str, object]]
ROWS: Mapping[str, tuple[tuple[object, ...], ...]] = {
    "protective settings": (
        ("fsync", "on"),
        ("full_page_writes", "on"),
        ("password_encryption", "scram-sha-256"),
        ("max_parallel_maintenance_workers", "0"),
    ),
    "extensions": (("plpgsql", "1.0"), ("vector", "0.8.7")),
    "route": ((True,),),
    "vector": (("1",),),
    "reads": ((1,),),
    "answers": ((1,),),
}


def node(name: str) -> NodeStatus:
    replicas = tuple(StreamingReplica(other, "streaming", "quorum") for other in DATABASES if other != LEADER)
    plain = NodeStatus("running", "replica", 3, "4.1.5", "77", False, False, True, ())
    return replace(plain, role="primary", replicas=replicas) if name == LEADER else plain


def members() -> tuple[Member, ...]:
    return tuple(
        Member(
            name,
            "leader" if name == LEADER else "quorum_standby",
            "running",
            "",
            None if name == LEADER else 0,
        )
        for name in DATABASES
    )


def well() -> Answers:
    """Return the facts of a healthy cluster."""
    verifier = scram.make_verifier(Secret("x"))
    role = {"login": True, "superuser": False, "replication": False, "verifier": verifier, "valid": True}
    names = ("kb_admin", "kb_app", "replicator", "rewind_user", "pgbouncer_auth", "somebody")
    partners = {f"192.0.2.{number}:7000": True for number in (1, 2, 3)}
    found: Answers = {}
    for number, name in enumerate(DATABASES, 1):
        others = {
            address: up for address, up in partners.items() if not address.startswith(f"192.0.2.{number}:")
        }
        found[name] = {
            NODE.key: node(name),
            CLUSTER.key: members(),
            POSTGRES.key: PostgresStatus(name != LEADER, "16.11", True),
            RAFT.key: ConsensusMember("192.0.2.1:7000", True, 1, 1, 1, others),
            ROLES.key: {each: dict(role) for each in names},
        }
    for step in ALL_STEPS:
        for stage in step.stages(CONTEXT):
            for item in stage.items:
                for place, fact in item.resource.required_facts(item.place, CONTEXT):
                    if isinstance(fact, RowsFact) and fact.name in ROWS:
                        found.setdefault(place, {})[fact.key] = ROWS[fact.name]
    return found


def probes(given: Context) -> Mapping[tuple[int, str, str], Placed]:
    """Return the probes of all steps, by step, place and id."""
    return {
        (step.number, item.place, item.resource.id): item
        for step in ALL_STEPS
        for stage in step.stages(given)
        for item in stage.items
        if isinstance(item.resource, Probe)
    }


PROBES = probes(CONTEXT)


def check(probe: Placed, answers: Answers) -> Comparison:
    return compare(probe, knowing(answers, probe.place))


@pytest.mark.slow
@pytest.mark.parametrize("which", PROBES, ids=str)
def test_healthy_cluster_passes_every_check(which: tuple[int, str, str]) -> None:
    assert check(PROBES[which], well()).change is None


@pytest.mark.parametrize("which", PROBES, ids=str)
def test_every_check_is_unknown_if_no_host_responds(which: tuple[int, str, str]) -> None:
    found = check(PROBES[which], {})
    assert found.is_unknown
    assert "unexpected" not in found.lines[0]


def test_renamed_host_is_checked_by_its_patroni_member_name() -> None:
    answers, leader = well(), node(LEADER)
    replicas = (replace(leader.replicas[0], name="old-2"), *leader.replicas[1:])
    become(LEADER, name="old-1", replicas=replicas)(answers)
    become("db-2", name="old-2")(answers)
    for host in DATABASES:
        answers[host][CLUSTER.key] = (replace(members()[0], name="old-1"), *members()[1:])
    assert check(PROBES[6, "cluster", "probe:every node sees the same leader"], answers).change is None
    streams = PROBES[6, "cluster", "probe:every replica streams"]
    assert check(streams, answers).change is None
    lag("old-2", 1 << 30)(answers)
    assert "db-2 is lagging: 1.0 GB behind the primary; limits 16MB, 10 s" in str(
        check(streams, answers).lines
    )


def roles(answers: Answers) -> dict[str, dict[str, object]]:
    return answers[LEADER][ROLES.key]  # type: ignore[return-value]


def become(host: str, **changes: object) -> Callable[[Answers], object]:
    def change(answers: Answers) -> None:
        answers[host][NODE.key] = replace(answers[host][NODE.key], **changes)  # type: ignore[type-var]

    return change


def raft(**changes: object) -> Callable[[Answers], object]:
    def change(answers: Answers) -> None:
        answers["db-2"][RAFT.key] = replace(answers["db-2"][RAFT.key], **changes)  # type: ignore[type-var]

    return change


def lag(name: str, behind: int) -> Callable[[Answers], object]:
    def change(answers: Answers) -> None:
        follower = ReplicationConnection(name, "streaming", "quorum", behind, None)
        answers[LEADER][POSTGRES.key] = PostgresStatus(False, "16.11", True, followers=(follower,))

    return change


def member(host: str, name: str, **changes: object) -> Callable[[Answers], object]:
    def change(answers: Answers) -> None:
        seen: tuple[Member, ...] = answers[host][CLUSTER.key]  # type: ignore[assignment]
        changed = [replace(m, **changes) if m.name == name else m for m in seen]  # type: ignore[arg-type]
        answers[host][CLUSTER.key] = tuple(changed)

    return change


def rows(name: str, answer: object) -> Callable[[Answers], object]:
    def change(answers: Answers) -> None:
        for found in answers.values():
            for key in found:
                if key.endswith(f":{name}"):
                    found[key] = answer

    return change


only_one = (StreamingReplica("db-2", "streaming", "quorum"), StreamingReplica("db-3", "catchup", "async"))
WRONG: list[tuple[int, str, Callable[[Answers], object], str]] = [
    (2, "1 leader, 2 streaming", become("db-1", replicas=only_one), "streaming: 1 → 2"),
    (2, "1 leader, 2 streaming", become("db-2", timeline=2), "streaming: 1 → 2"),
    # The primary still lists the connection of a replica that has vanished, or has been started anew
    (2, "1 leader, 2 streaming", lambda answers: answers.pop("db-3"), "streaming: 1 → 2"),
    (2, "1 leader, 2 streaming", become("db-3", receiving=False), "streaming: 1 → 2"),
    (
        2,
        "1 leader, 2 streaming",
        become("db-2", role="primary"),
        "not known yet: db-1 and db-2 both claim to be the primary",
    ),
    (
        6,
        "every node sees",
        member("db-3", "db-1", role="replica"),
        "primary: db-3 reports no node as the primary → agreed",
    ),
    (
        6,
        "every replica",
        become("db-1", replicas=only_one),
        "replicas: db-3 is not streaming: its state is running → streaming",
    ),
    (
        6,
        "every replica",
        become("db-2", timeline=2),
        "replicas: db-2 is on timeline 2: the primary is on timeline 3 → streaming",
    ),
    (
        6,
        "every replica",
        lag("db-3", 1 << 30),
        "replicas: db-3 is lagging: 1.0 GB behind the primary; limits 16MB, 10 s → streaming",
    ),
    (
        6,
        "Raft quorum",
        raft(has_quorum=False),
        "problems: Raft has no quorum: 3 of 3 members are connected → none",
    ),
    (
        6,
        "Raft quorum",
        raft(partners={"192.0.2.1:7000": True, "192.0.2.3:7000": False}),
        "problems: db-2 cannot reach Raft member 192.0.2.3:7000 → none",
    ),
    (
        6,
        "Raft quorum",
        raft(partners={"192.0.2.1:7000": True, "192.0.2.3:7000": True, "ghost:1": True}),
        "problems: ghost:1 is a member of Raft, but is not in the inventory: "
        "kbpg consensus remove-member ghost:1 → none",
    ),
    (6, "roles use SCRAM", lambda a: roles(a).pop("kb_app"), "roles: kb_app is missing → SCRAM-SHA-256"),
    (
        6,
        "roles use SCRAM",
        lambda a: roles(a)["somebody"].update(verifier="md5" + "0" * 32),
        "roles: somebody has no SCRAM password → SCRAM-SHA-256",
    ),
    (
        6,
        "protective",
        rows("protective settings", (("fsync", "off"), *ROWS["protective settings"][1:])),
        "fsync: off → on",
    ),
    (6, "protective", rows("protective settings", ()), "not known yet: the primary returned no settings"),
    (6, "port 5432", rows("route", ((False,),)), "writable: False → True"),
    (6, "a vector query", rows("vector", (("2",),)), "distance: 2 → 1"),
    (6, "keybuzz_ro on port", rows("reads", ((2,),)), "responding: False → True"),
    (6, "vector 0.8.7 here", rows("extensions", (("vector", "0.7.0"),)), "vector: 0.7.0 → 0.8.7"),
    (6, "vector 0.8.7 here", rows("extensions", ()), 'not known yet: extension "vector" is not installed'),
    (5, "vector 0.8.7 here", rows("extensions", (("vector", "0.7.0"),)), "vector: 0.7.0 → 0.8.7"),
    (5, "vector 0.8.7 here", rows("extensions", ()), 'not known yet: extension "vector" is not installed'),
    (4, "port 6432 serves queries", rows("answers", ((2,),)), "responding: False → True"),
    (3, "port 5432", rows("route", ((False,),)), "writable: False → True"),
]


@pytest.mark.parametrize(("step", "name", "change", "line"), WRONG, ids=[line for *_, line in WRONG])
def test_each_fault_is_reported(step: int, name: str, change: Callable[[Answers], object], line: str) -> None:
    answers = well()
    change(answers)
    probes = [p for (number, _, id), p in PROBES.items() if number == step and id.startswith(f"probe:{name}")]
    assert probes
    said = [line for each in probes for line in check(each, answers).lines]
    assert line in said
    assert set(said) == {line}


def test_roles_that_do_not_log_in_need_no_password() -> None:
    answers = well()
    roles(answers)["group"] = {"login": False, "verifier": None}
    probe = next(p for (_, _, id), p in PROBES.items() if id == "probe:roles use SCRAM")
    assert check(probe, answers).change is None


def test_no_step_logs_in_with_a_verifier() -> None:
    """`kbpg recover` stores the application's verifier in place of its password."""

    def users(given: Context) -> set[str]:
        return {
            fact.login.user
            for step in ALL_STEPS
            for stage in step.stages(given)
            for item in stage.items
            for _, fact in item.resource.required_facts(item.place, given)
            if isinstance(fact, SqlFact)
        }

    verifier = Secret(scram.make_verifier(CREDENTIALS.app_password))
    recovered = replace(CONTEXT, credentials=replace(CREDENTIALS, app_password=verifier))
    assert users(CONTEXT) - users(recovered) == {"kb_app"}


def test_parallel_index_builds_are_off_only_where_they_are_dangerous() -> None:
    """CVE-2026-3172, fixed in pgvector 0.8.2."""
    for version, wanted in (("0.8.1", True), ("0.8.2", False)):
        stages = ALL_STEPS[6].stages(context(f"versions: {{pgvector: {version}}}\n"))
        (probe,) = [
            i.resource for s in stages for i in s.items if i.resource.id == "probe:protective settings"
        ]
        assert ("max_parallel_maintenance_workers" in probe.want(knowing({}, "cluster"))) is wanted  # type: ignore[operator]


# --- a host that --host leaves out ----------------------------------------------------------------------

OTHERS = frozenset({"db-1", "db-2", "px-1", "px-2"})
LIMITED = CONTEXT.limited_to(OTHERS)


def away() -> Answers:
    """Return the facts of a cluster whose db-3 is powered off.

    Its partners report that; its own facts are unknown.
    """
    answers = well()
    del answers["db-3"]
    become("db-1", replicas=(StreamingReplica("db-2", "streaming", "quorum"),))(answers)
    for name in ("db-1", "db-2"):
        status = answers[name][RAFT.key]
        partners = {address: address != "192.0.2.3:7000" for address in status.partners}  # type: ignore[attr-defined]
        answers[name][RAFT.key] = replace(status, partners=partners)  # type: ignore[type-var]
    return answers


def limited(answers: Answers, given: Context = LIMITED) -> dict[tuple[int, str, str], Comparison]:
    """Return the result of each probe that a run with this limit compares."""
    chosen = {*given.scope.selected, "cluster"}
    return {which: check(probe, answers) for which, probe in probes(given).items() if which[1] in chosen}


def test_host_excluded_by_limit_may_be_down() -> None:
    found = limited(away())
    assert [which for which, seen in found.items() if seen.change] == []
    said = {line for seen in found.values() for line in seen.lines}
    assert said == {"1 of 2 replicas streaming; db-3 is excluded by --host"}


@pytest.mark.slow
def test_down_host_is_reported_without_a_limit() -> None:
    lines = {line for probe in PROBES.values() for line in check(probe, away()).lines}
    assert {"streaming: 1 → 2", "problems: db-1 cannot reach Raft member 192.0.2.3:7000 → none"} <= lines


def test_hosts_in_the_limit_must_be_healthy() -> None:
    answers = away()
    become("db-1", replicas=(StreamingReplica("db-2", "catchup", "async"),))(answers)
    lines = {line for seen in limited(answers).values() for line in seen.lines}
    assert {
        "not streaming: db-2 → none",
        "replicas: db-2 is not streaming: its state is running → streaming",
    } <= lines
    assert not any("excluded" in line for line in lines)
    raft(has_quorum=False)(answers)
    assert "problems: Raft has no quorum: 2 of 3 members are connected → none" in {
        line for seen in limited(answers).values() for line in seen.lines
    }


def test_replication_is_checked_on_a_primary_excluded_by_limit() -> None:
    """The primary's own state is not checked, but the replicas stream from it."""
    given = CONTEXT.limited_to({"db-2", "db-3", "px-1", "px-2"})
    assert not any(seen.change for seen in limited(well(), given).values())
    answers = well()
    become("db-1", replicas=only_one)(answers)
    lines = {line for seen in limited(answers, given).values() for line in seen.lines}
    assert "not streaming: db-3 → none" in lines


def test_primary_is_required_despite_a_limit() -> None:
    answers = away()
    del answers["db-1"]
    (formed,) = (seen for which, seen in limited(answers).items() if which[0] == 2)
    assert formed.lines == ("not known yet: there is no primary",)


def test_the_wait_for_a_healthy_cluster_lasts_until_the_nodes_stall(monkeypatch, clock) -> None:
    monkeypatch.setattr(probe.NodeProgress, "has_stalled", lambda _: clock.now >= 600)
    formed = next(p.resource for (step, _, _), p in PROBES.items() if step == 2)
    answers = well()
    become("db-1", replicas=only_one)(answers)
    with pytest.raises(NotConverged, match="timed out after 180 s: streaming: 1 → 2"):
        formed.fix(runtime("cluster", {}, answers), Change(ABSENT, {}))
    assert clock.now == 600
