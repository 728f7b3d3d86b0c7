"""The commands that repairs send to services."""

from typing import Any
from unittest.mock import Mock

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.fake_pgbouncer import FakePgBouncer
from tests.fakes.small_cluster import context

from kbpg.engine.facts import Facts, FactStore
from kbpg.engine.model import Runtime
from kbpg.health import repair
from kbpg.health.finding import Action, Repair


def database(name: str, *, paused: int = 0, disabled: int = 0) -> dict[str, Any]:
    """Return a row of SHOW DATABASES, with the columns that kbpg reads."""
    return {"name": name, "paused": paused, "disabled": disabled}


PAUSED = database("keybuzz", paused=1)


@pytest.mark.parametrize(
    ("state", "databases", "said"),
    [
        ("yes", [database("keybuzz")], ["RESUME"]),
        ("no", [PAUSED, database("other", paused=1)], ['RESUME "keybuzz"', 'RESUME "other"']),
        ("yes", [PAUSED], ["RESUME", 'RESUME "keybuzz"']),
        (
            "no",
            [database("a", disabled=1), database("b", paused=1), database("c", paused=1, disabled=1)],
            ['ENABLE "a"', 'RESUME "b"', 'RESUME "c"', 'ENABLE "c"'],
        ),
        ("no", [database("my-app", paused=1)], ['RESUME "my-app"']),
        ("no", [database('a "b"', disabled=1)], ['ENABLE "a ""b"""']),
        ("no", [database("keybuzz")], []),
    ],
)
def test_every_paused_or_disabled_pgbouncer_database_is_resumed(
    monkeypatch: pytest.MonkeyPatch, state: str, databases: list[dict[str, Any]], said: list[str]
) -> None:
    """A name on PgBouncer's console consists of letters, digits and underscores, or is double-quoted (admin.c)."""
    healthy, held = FakePgBouncer(monkeypatch, 2).processes
    held.paused = state == "yes"
    held.rows["DATABASES"] = databases
    knowledge, here = FactStore(), context()
    hosts, controller = {"proxy-1": FakeHost("proxy-1")}, FakeHost("controller")
    facts = Facts(knowledge, "cluster")
    runtime = Runtime("cluster", hosts, controller, here, facts, lambda queries: None, lambda text: None)
    what = repair.perform_repair(
        repair.RepairContext(runtime, None, ()), Repair(Action.RESUME_POOLER, "proxy-1", "resume")
    )
    assert held.commands == said
    assert healthy.commands == []
    assert what == f"{', '.join(said) or 'nothing left to resume'} on proxy-1"


@pytest.mark.parametrize(
    ("host", "steps"), [("db", "01; 02"), ("proxy", "01; 03; 04"), ("both", "01; 02; 03; 04")]
)
def test_an_empty_host_gets_the_steps_of_all_its_roles(monkeypatch, host, steps):
    monkeypatch.setattr(repair, "_apply_step", lambda _, each: each.parameters["step"])
    runtime = Mock(context=Mock(db_names=["db", "both"], proxy_names=["proxy", "both"]))
    rebuild = Repair(Action.BUILD_HOST, host, "rebuild")
    assert repair.perform_repair(repair.RepairContext(runtime, None, ()), rebuild) == steps
