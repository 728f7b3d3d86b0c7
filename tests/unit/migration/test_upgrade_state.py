"""The state of an upgrade, and what the rest of kbpg sees during one."""

import json
from dataclasses import asdict, replace
from unittest.mock import Mock

import pytest
import yaml
from tests.fakes.small_cluster import context, knowing

from kbpg.capabilities.migration.health.status import STATUS
from kbpg.capabilities.migration.operations.check import minor_release_obstacles
from kbpg.capabilities.migration.operations.nodes import new_dynamic_config
from kbpg.capabilities.migration.operations.settings import base_image_for
from kbpg.capabilities.migration.services.state import (
    CUTTING_OVER,
    RUNNING,
    Side,
    Upgrade,
    find_upgrade,
    open_version_fact,
    serving_context,
    side_context,
)
from kbpg.common.errors import Refused
from kbpg.engine.facts import Facts, FactStore
from kbpg.engine.transport.host import Output
from kbpg.on_host.migration.obstacles import extension_versions
from kbpg.services.files import FileState
from kbpg.services.state_file import UPGRADE_STATE
from kbpg.steps import s02_patroni, s03_haproxy, s04_pgbouncer
from kbpg.steps.node import render_patroni_config

OLD, NEW = Side(16, None, None, ("db-1",)), Side(18, "pg18-1", None, ("db-2", "db-3"))
STATE = Upgrade("1", False, OLD, NEW, 18, RUNNING, ("postgres", "keybuzz"), serial=7)


def facts_with(texts):
    store, key = FactStore(), UPGRADE_STATE.fact(context()).key
    for host, text in texts.items():
        text = json.dumps(asdict(text)) if isinstance(text, Upgrade) else text
        store.put(host, {key: text and FileState("0:0", 0o600, "", text)})
    return Facts(store, "cluster")


def resources(step, of):
    return {
        (item.place, item.resource.id): item.resource for stage in step.stages(of) for item in stage.items
    }


def test_the_newest_state_file_wins_over_that_of_a_host_that_was_down():
    stale = replace(STATE, serving=16, serial=6)
    assert find_upgrade(context(), facts_with({"db-1": stale, "db-2": STATE, "db-3": None})) == STATE


@pytest.mark.parametrize(("open_version", "serving"), [([(18,)], 18), ([(16,)], 16), ([], 16), (None, 16)])
def test_a_killed_cutover_is_seen_as_it_has_ended(open_version, serving):
    """In place, the new cluster's host has the old version at first."""
    killed = replace(STATE, serving=16, phase=CUTTING_OVER)
    answers = {"db-2": {open_version_fact(context()).key: open_version}} if open_version is not None else {}
    facts = facts_with({"db-1": killed}).merged_with(knowing(answers, "cluster"))
    seen = serving_context(context(), facts)
    assert seen.db_names == list(killed.side(serving).hosts)
    assert f"{serving} serves clients" in STATUS.section(seen, facts).json["migration"]


@pytest.mark.parametrize(
    ("columns", "functions", "found"), [([(1,)], "0", 1), ([(1,)], "1", 0), ([], "0", 0)]
)
def test_an_image_that_would_reject_pg_attver_is_an_obstacle(columns, functions, found):
    runtime, builder = Mock(), Mock()
    runtime.refresh_facts().get.return_value = columns
    builder.run.return_value = Output(0, f"{functions}\n")
    obstacles = [*minor_release_obstacles(runtime, "db-1", builder, "image")]
    assert [each.blocking and "pg_attver" in each.problem for each in obstacles] == [True] * found


def test_without_a_state_file_the_context_is_unchanged():
    whole = context()
    assert serving_context(whole, facts_with({"db-1": None})) is whole


def test_a_damaged_state_file_is_named():
    with pytest.raises(Refused, match=r"db-2: /opt/keybuzz/kbpg/upgrade\.json is damaged"):
        find_upgrade(context(), facts_with({"db-2": "{"}))


def test_each_cluster_has_its_own_nodes_and_namespace_but_all_raft_members():
    new = serving_context(context(), facts_with({"db-1": STATE}))
    old = side_context(new, STATE, 16)
    assert (old.db_names, new.db_names) == (["db-1"], ["db-2", "db-3"])
    ours, theirs = (yaml.safe_load(render_patroni_config(each, each.db_hosts[0])) for each in (new, old))
    assert (ours["namespace"], ours["postgresql"]["bin_dir"]) == ("pg18-1", "/usr/lib/postgresql/18/bin")
    assert ours["raft"]["partner_addrs"] == ["192.0.2.1:7000", "192.0.2.3:7000"]
    assert theirs == yaml.safe_load(render_patroni_config(context(), old.db_hosts[0]))


def test_step_02_leaves_the_other_clusters_containers_and_the_fence_alone():
    found = resources(s02_patroni, side_context(context(), STATE, 18))
    assert [place for place, name in found if name == "container:patroni"] == ["db-2", "db-3"]
    assert ("cluster", "upgrade leftovers") in resources(s02_patroni, context()).keys() - found.keys()


def test_a_cutover_changes_only_haproxys_map_and_does_not_restart_pgbouncer():
    before, after = (side_context(context(), replace(STATE, serving=major), major) for major in (16, 18))
    for step, name in ((s03_haproxy, "haproxy"), (s04_pgbouncer, "pgbouncer")):
        one, other = (resources(step, each)["px-1", f"container:{name}"] for each in (before, after))
        assert (one.spec, one.config) == (other.spec, other.config)
    assert ("px-1", "file:/opt/keybuzz/haproxy/serving.map") in resources(s03_haproxy, after)


def test_pgbouncer_restarts_for_18_because_a_reload_does_not_change_what_it_tracks():
    one, other = (
        resources(s04_pgbouncer, context(f"versions: {{postgresql: {major}}}\n")) for major in (17, 18)
    )
    assert one["px-1", "container:pgbouncer"].spec != other["px-1", "container:pgbouncer"].spec


def test_the_db_hosts_cannot_be_changed_during_an_upgrade():
    with pytest.raises(Refused, match="db hosts in the inventory have changed"):
        side_context(context(), STATE.with_host("db-4", 18), 18)


def test_a_host_belongs_to_one_cluster():
    moved = STATE.with_host("db-2", 16)
    assert (moved.old.hosts, moved.new.hosts) == (("db-1", "db-2"), ("db-3",))


def test_slot_names_are_valid_and_differ_between_the_clusters():
    state = replace(STATE, stamp="20261226120000", databases=("postgres", "Odd name" * 7))
    names = [*state.slots(16).values(), *state.slots(18).values()]
    assert len(set(names)) == 4
    assert all(name.replace("_", "").isalnum() and name.islower() and len(name) < 64 for name in names)


def test_the_new_cluster_inherits_neither_a_pause_nor_slots():
    config = {"ttl": 20, "pause": True, "slots": {"a": {}}, "synchronous_mode_strict": True}
    assert new_dynamic_config(config) == {
        "ttl": 20,
        "synchronous_mode_strict": False,
        "kbpg_strict_suspended": True,
    }


def test_an_image_knows_the_versions_that_it_can_update_from():
    files = [
        "vector.control",
        "vector--0.8.5.sql",
        "vector--0.7.4--0.8.0.sql",
        "vector.so",
        "orphan--1.0.sql",
    ]
    assert extension_versions(files) == {"vector": ["0.7.4", "0.8.0", "0.8.5"]}


def test_a_custom_base_image_must_show_its_major_version():
    assert (
        base_image_for("mirror.example:5016/pgvector:0.8.16-pg16", 16, 18)
        == "mirror.example:5016/pgvector:0.8.16-pg18"
    )
    for name in ("postgres:latest", "pgvector:pg16@sha256:ab"):
        with pytest.raises(Refused, match="cannot derive the base image"):
            base_image_for(name, 16, 18)
