"""The ways back from parameters with which PostgreSQL does not start: a rollback, or a corrected inventory."""

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from kbpg.cluster.node_progress import poll_while_advancing
from kbpg.cluster.patroni_change import request_patroni_change
from kbpg.cluster.restart import REJOIN_TIMEOUT
from kbpg.cluster.startup import FAILED_STATES, read_startup_error
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, NotKnown
from kbpg.engine.model import Change, Impact, Runtime, Want
from kbpg.services.layout import host_paths
from kbpg.services.patroni import parameters_of, read_nodes
from kbpg.services.postgres import PRELOAD_SETTING, split_libraries
from kbpg.services.sql_facts import RowsFact
from kbpg.steps.resources.patroni import DynamicConfig, build_config_patch, flatten_config

_UNAPPLIED_SQL = """
select lower(s.name), current_setting(s.name), s.source <> 'default',
       coalesce(bool_or(f.sourcefile ~ 'auto.conf$'), false)
  from pg_catalog.pg_settings s left join pg_catalog.pg_file_settings f on lower(f.name) = lower(s.name)
 where s.pending_restart or f.error is not null group by s.name, s.source
"""
NEXT_ATTEMPT_TIMEOUT = 15.0
"""Seconds, on top of four HA loop cycles, for Patroni to try a start with new parameters."""


def unapplied_parameters_fact(context: Context) -> RowsFact:
    """Return the query for parameters whose configured value the running server has not applied.

    Its columns: the name, the running value, whether that was configured, and whether ALTER SYSTEM set the new one.
    """
    return RowsFact(context.superuser_login(), "unapplied parameters", _UNAPPLIED_SQL, live=True)


def _as_config(parameters: Mapping[str, Any]) -> dict[str, Any]:
    return {"postgresql": {"parameters": dict(parameters)}}


def _await_running(runtime: Runtime, hosts: Collection[str], seconds: float) -> list[str]:
    """Wait for a primary, and for PostgreSQL to run on `hosts`. Return those on which it does."""
    for _ in poll_while_advancing(runtime, hosts, seconds):
        statuses = read_nodes(runtime, runtime.context.db_names)
        running = [name for name in hosts if name in statuses and statuses[name].is_running]
        if len(running) == len(hosts) and any(each.is_primary for each in statuses.values()):
            break
    return running


class StartupParameters(DynamicConfig):
    """Parameters that may keep PostgreSQL from starting get the inventory's values before any health check.

    Suspect are those that a running node has not applied, or that can prevent logins if none works. While a node
    fails to start, all differences are tried, and kept only if they help: no restart could verify them in a
    degraded cluster. No primary is needed.
    """

    id = "patroni:startup"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._unapplied = unapplied_parameters_fact(context)
        self.facts = (*self.facts, self._unapplied)
        self._tried = False

    def _config_host(self, facts: Facts) -> str:
        try:
            return super()._config_host(facts)
        except NotKnown:
            for name in self._context.db_names:
                if facts.get_or_none(self._config, name):
                    return name
            raise

    def _stopped_nodes(self, facts: Facts) -> list[str]:
        states = {*FAILED_STATES, "starting"}
        statuses = {name: facts.get_or_none(self._node, name) for name in self._context.db_names}
        return [name for name, status in statuses.items() if status and status.state in states]

    def corrections(self, facts: Facts, *, everything: bool) -> dict[str, Any]:
        """Return the inventory's values of `everything` that differs, or only of the suspect parameters."""
        answers = [facts.get_or_none(self._unapplied, name) for name in self._context.db_names]
        suspects = {row[0] for rows in answers for row in rows or ()}
        no_login = all(rows is None for rows in answers)
        if not (suspects or everything or no_login):
            return {}
        try:
            current = parameters_of(self._current_config(facts))
            desired = parameters_of(self._desired_config(facts))
        except NotKnown:
            return {}
        if PRELOAD_SETTING in current:  # the image with a new library comes later
            loaded, expected = (split_libraries(each.get(PRELOAD_SETTING, "")) for each in (current, desired))
            kept = ",".join(entry for name, entry in loaded.items() if name in expected)
            desired[PRELOAD_SETTING] = kept if loaded.keys() - expected.keys() else current[PRELOAD_SETTING]
        if no_login:
            suspects = current.keys() & {"session_preload_libraries", "local_preload_libraries"}
        patch = build_config_patch(current, desired)
        return {name: value for name, value in patch.items() if everything or name.lower() in suspects}

    def _pending(self, facts: Facts) -> dict[str, Any]:
        return self.corrections(facts, everything=not self._tried and bool(self._stopped_nodes(facts)))

    def want(self, facts: Facts) -> Want:
        return flatten_config(
            {name: value for name, value in self._pending(facts).items() if value is not None}
        )

    def have(self, facts: Facts) -> Want:
        names = self._pending(facts)
        current = parameters_of(self._current_config(facts)) if names else {}
        return flatten_config({name: value for name, value in current.items() if name in names})

    def plan_notes(self, facts: Facts) -> list[str]:
        return []

    def diff(self, change: Change, facts: Facts) -> list[str]:
        return change.diff_lines()

    def impact(self, change: Change, facts: Facts) -> Impact:
        return Impact.RELOAD

    def prepare_undo(self, runtime: Runtime, change: Change) -> None:
        return None

    def fix(self, runtime: Runtime, change: Change) -> None:
        self.correct(runtime)

    def _refresh(self, runtime: Runtime) -> Facts:
        return runtime.refresh_facts(dict.fromkeys(self._context.db_names, self.facts))

    def correct(self, runtime: Runtime) -> bool:
        """Apply the corrections, and return whether any was kept. Raises `KbpgError`."""
        self._tried, facts = True, self._refresh(runtime)
        errors = {
            name: e[0] for name in self._stopped_nodes(facts) if (e := read_startup_error(runtime, name))
        }
        patch = self.corrections(facts, everything=bool(errors))
        if not patch:
            return False
        certain = self.corrections(facts, everything=False)
        before = parameters_of(self._current_config(facts))
        for name, error in errors.items():
            runtime.report(f"{name}: {error}")
        runtime.report(f"correcting {', '.join(patch)}")
        self._require_startable(runtime, patch)
        self._send_patch(runtime, _as_config(patch))
        seconds = NEXT_ATTEMPT_TIMEOUT + 4 * self._context.inventory.timers.loop_wait
        if (
            not errors
            or _await_running(runtime, errors, seconds)
            or not self._fail_as_before(runtime, errors)
        ):
            return True
        if useless := {name: before.get(name) for name in patch if name not in certain}:
            runtime.report(f"PostgreSQL still does not start: restoring {', '.join(useless)}")
            self._send_patch(runtime, _as_config(useless))
        return bool(certain)

    def _fail_as_before(self, runtime: Runtime, errors: Mapping[str, str]) -> bool:
        """A node that stays in the state `starting` has got further, and is replaying WAL."""
        failing = set()
        for _ in runtime.poll(5 + 2 * self._context.inventory.timers.loop_wait):
            for name, status in read_nodes(runtime, errors).items():
                if status.state in FAILED_STATES:
                    failing.add(name)
            if len(failing) == len(errors):
                return all(error in read_startup_error(runtime, name) for name, error in errors.items())
        return False

    def roll_back(
        self, runtime: Runtime, unapplied: Sequence[Sequence[Any]], previous: Mapping[str, Any] | None
    ) -> list[str]:
        """Return all nodes to the parameters with which `runtime.place` last ran. Return the names of those changed.

        `unapplied` was read there before it was stopped. `previous` is the configuration that this run replaced.
        """
        runtime.refresh_facts(dict.fromkeys(self._context.db_names, (self._node, self._config)))
        config = self._current_config(runtime.facts)
        local = [name for name, _, _, altered in unapplied if altered]
        running = {row[0]: row[1] for row in unapplied if row[0] not in (*local, "port", "listen_addresses")}
        values = {
            name: value if was_set else None for name, value, was_set, _ in unapplied if name in running
        }
        patch = build_config_patch(config, previous) if previous else _as_config(values) if values else {}
        if local:
            self._disable_alter_system_settings(runtime, local)
        # A running server clears pending_restart when it reads its own value again, but not when the line is removed
        pinned = {
            name: running.get(name) if value is None else value
            for name, value in parameters_of(patch).items()
        }
        if pinned != parameters_of(patch) and self._context.inventory.has_failover:
            self._send_patch(runtime, _as_config(pinned))
            _await_running(runtime, [runtime.place], REJOIN_TIMEOUT)
        if patch:
            self._send_patch(runtime, patch)
        return [*parameters_of(patch), *(f"{name} (ALTER SYSTEM)" for name in local)]

    def _disable_alter_system_settings(self, runtime: Runtime, names: Sequence[str]) -> None:
        """Comment them out on every node that has not applied them either."""
        path = f"{host_paths(self._context).pgdata}/postgresql.auto.conf"
        facts = self._refresh(runtime)
        for host in self._context.db_names:
            own = [row[0] for row in facts.get_or_none(self._unapplied, host) or () if row[3]]
            if pattern := "|".join(re.escape(name) for name in names if host == runtime.place or name in own):
                runtime.hosts[host].run(["sed", "-i", "-E", f"s/^({pattern}) *=/# &/I", path])
                request_patroni_change(self._context, runtime.hosts[host], "POST", "/reload", {})
