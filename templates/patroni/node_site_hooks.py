"""Attach node_site.py to Patroni's HA loop and REST API. Without a second site, Patroni behaves as before.

The API gains GET /site and `kbpg_site_*` in /metrics, and a standby leader passes the check of /replica.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from node_site import Site

RESTORE_SCRIPT = Path("/etc/pgbackrest/restore.sh")


def extend_ha(cls: Any) -> None:
    init, run_cycle, demote, enforce_primary_role = (
        cls.__init__,
        cls.run_cycle,
        cls.demote,
        cls.enforce_primary_role,
    )

    def init_with_site(ha: Any, *arguments: Any) -> None:
        init(ha, *arguments)
        ha.site = Site(ha)
        ha.site.start()

    def promote_if_safe(ha: Any, *messages: str) -> Any:
        node = ha.state_handler
        if not node.is_primary() and (reason := ha.site.why_not_promote()):
            return f"not promoting: {reason}"
        if ha.site.settings and node.role == "standby_leader":
            ha.site.choose_synchronous_standbys()
        return enforce_primary_role(ha, *messages)

    def demote_site_or_node(ha: Any, mode: str) -> Any:
        return ha.site.demote() if mode == "demote-cluster" and ha.site.settings else demote(ha, mode)

    cls.__init__, cls.enforce_primary_role, cls.demote = init_with_site, promote_if_safe, demote_site_or_node
    cls.run_cycle = lambda ha: ha.site.run_cycle(lambda: run_cycle(ha))
    _extend_standby(cls)


def _extend_standby(cls: Any) -> None:
    get_remote_member, bootstrap, is_healthiest_node = (
        cls.get_remote_member,
        cls.bootstrap,
        cls.is_healthiest_node,
    )
    handle_rewind = cls._handle_rewind_or_reinitialize

    def get_other_sites_leader(ha: Any, member: Any = None) -> Any:
        """With a list of hosts, libpq would wait minutes for one that is down, and compare timelines with any."""
        remote, site = get_remote_member(ha, member), ha.site
        if member is None and site.is_standby:
            host = site.peer.leader_address or site.settings["peer_db"].split()[0]
            remote.data["conn_kwargs"] = {"host": host, "port": site.settings["postgresql_port"]}
            if site.needs_archive and RESTORE_SCRIPT.exists():
                remote.data["restore_command"] = f"sh {RESTORE_SCRIPT} %f %p {ha.state_handler.scope}"
                if not site.peer.leader:  # PostgreSQL does not read the archive while it is connecting
                    del remote.data["conn_kwargs"]
        return remote

    def rewind_if_safe(ha: Any) -> Any:
        """A former source keeps its commits until it knows that the other site was promoted with all of them."""
        site = ha.site
        waits = site.is_standby and ("releasing" in site.state or not site.peer.leader.get("writable"))
        return None if waits else handle_rewind(ha)

    def clones_first(ha: Any) -> bool:
        return bool(ha.site.is_standby and ha.site.state.get("cloning") == ha.state_handler.name)

    def bootstrap_from_source(ha: Any) -> Any:
        if ha.site.is_standby and ha.cluster.is_unlocked():
            if not ha.site.peer.leader.get("writable"):
                return "waiting for the other site's primary"
            if clones_first(ha):
                arguments = (ha.get_remote_member(), "from the other site")
                return (
                    ha._async_executor.try_run_async("bootstrap", ha.clone, arguments)
                    or "cloning the other site"
                )
        return bootstrap(ha)

    def may_lead(ha: Any) -> Any:
        """After a new clone, the store still has the positions and voters of the data that was set aside."""
        return not ha.state_handler.is_starting() if clones_first(ha) else is_healthiest_node(ha)

    cls.get_remote_member, cls._handle_rewind_or_reinitialize = get_other_sites_leader, rewind_if_safe
    cls.bootstrap, cls.is_healthiest_node = bootstrap_from_source, may_lead


def format_metrics(site: Site) -> str:
    report = site.report()
    gauges = {name: report[name] for name in ("standby", "fenced")}
    if report["leader"]:
        gauges |= {"streaming": report["streaming"], "lag_seconds": report["lag"]}
    return "".join(
        f"# TYPE kbpg_site_{name} gauge\nkbpg_site_{name} {value:g}\n"
        for name, value in gauges.items()
        if value is not None
    )


def read_check_status(patroni: Any, code: int, status: dict[str, Any], query: dict[str, list[str]]) -> int:
    """A standby that is out of date leaves reads to the source, as long as the proxy can reach that."""
    limit, primaries = (query.get(name, ["0"])[0] for name in ("delay", "primaries"))
    lag = patroni.ha.site.lag.seconds
    if primaries != "0" and limit.isdecimal() and int(limit) and (lag is None or lag > int(limit)):
        return 503
    leads = (status.get("role"), status.get("state")) == ("standby_leader", "running")
    return 200 if leads and not patroni.noloadbalance else code


def extend_api(cls: Any) -> None:
    get_status, write_response = cls.get_postgresql_status, cls.write_response
    write_status_code = cls._write_status_code_only

    def get_and_keep_status(handler: Any, *arguments: Any, **options: Any) -> Any:
        handler.node_status = get_status(handler, *arguments, **options)
        return handler.node_status

    def adjusted(handler: Any, code: int) -> int:
        patroni = handler.server.patroni
        if handler.path == "/replica" and patroni.ha.site.is_standby:
            return read_check_status(patroni, code, handler.node_status, handler.path_query)
        return code

    def write_with_site(handler: Any, code: int, body: str, *arguments: Any, **options: Any) -> None:
        site = handler.server.patroni.ha.site
        if handler.path == "/metrics" and site.settings:
            body += format_metrics(site)
        write_response(handler, adjusted(handler, code), body, *arguments, **options)

    def get_site(handler: Any) -> None:
        handler.write_response(200, json.dumps(handler.server.patroni.ha.site.report()), "application/json")

    cls.get_postgresql_status, cls.write_response, cls.do_GET_site = (
        get_and_keep_status,
        write_with_site,
        get_site,
    )
    cls._write_status_code_only = lambda handler, code: write_status_code(handler, adjusted(handler, code))
