"""Rebuild etcd from one member, after a majority of the members has been lost. Patroni's keys are kept."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from kbpg import steps
from kbpg.engine.model import Site
from kbpg.engine.run import Run
from kbpg.errors import NotConverged, Refused
from kbpg.resources.etcd import FORCE_FLAG, EtcdMembership, discard_member, write_data_file
from kbpg.services.layout import ETCD
from kbpg.steps import consensus


def choose_survivor(site: Site, without: Collection[str]) -> str:
    """Return the host whose member has the newest data. Raises `Refused` if etcd must not be rebuilt."""
    members = EtcdMembership(site.context)
    facts = site.refresh_facts(members.everywhere)
    if members.with_quorum(facts):
        raise Refused("cannot rebuild etcd: it has a quorum", hint="kbpg apply-all replaces single members")
    if lost := [name for name in members.addresses if name not in site.hosts and name not in without]:
        raise Refused(
            f"cannot rebuild etcd: {', '.join(lost)} is unreachable",
            hint=f"if it is permanently off, add {' '.join(f'--without {name}' for name in lost)}",
        )
    names = [n for n in members.addresses if n not in without and members.has_data(facts, n)]
    if not names:
        raise Refused(
            "cannot rebuild etcd: no remaining host has its data", hint="kbpg apply-all creates it again"
        )

    def progress(name: str) -> tuple[int, int]:
        status = facts.get_or_none(members.status, name)
        return (status.commit_index, status.term) if status else (-1, -1)

    return max(names, key=progress)


def rebuild(site: Site, survivor: str) -> None:
    """Make `survivor` the only member, and let the other connected hosts join it. Raises `KbpgError`."""
    names = [name for name in site.context.db_names if name in site.hosts]
    for name in (each for each in names if each != survivor):  # first, or they could form a second quorum
        discard_member(site.for_place(name))
    site.hosts[survivor].run(["docker", "rm", "--force", "--volumes", ETCD], check=False)
    write_data_file(site.for_place(survivor), FORCE_FLAG)
    step = replace(steps.PATRONI, stages=consensus.etcd_stages)
    report = Run(replace(site.context, limit=frozenset(names)), site.hosts, site.controller).apply([step])
    if errors := [each.error for each in report.outcomes if each.error]:
        raise NotConverged(f"could not rebuild etcd: {errors[0].message}", detail=errors[0].detail)
