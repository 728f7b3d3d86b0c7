"""Step 02: the Patroni image, one container on each db host, and a cluster of them."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from kbpg.backup.resources.initial_restore import NoInterruptedRestore
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import CLUSTER, CONTROLLER, Placed, Stage
from kbpg.inventory.model import Host
from kbpg.resources.adoption import Adopted, AdoptionDone, AdoptionOrder, HandoverFirst, KeptAside
from kbpg.resources.certificate_names import CheckedNames
from kbpg.resources.databases import Role
from kbpg.resources.files import File
from kbpg.resources.identity import (
    Claimed,
    Identified,
    PlaceNotHeld,
    RemovedFile,
    Unborn,
    born,
    restores,
    signs,
)
from kbpg.resources.image import Images
from kbpg.resources.locales import ImageLocales
from kbpg.resources.locales import wanted as wanted_locales
from kbpg.resources.patroni import (
    DynamicConfig,
    NoRebuildLeft,
    NotPaused,
    PendingRestart,
    SameRaftPassword,
    host_facts,
    wanted_configuration,
)
from kbpg.resources.roles import RewindRights, SuperuserAccess
from kbpg.resources.rolling import OneNodeAtATime, RestartOrder
from kbpg.resources.versions import VersionsBefore, VersionsNoted
from kbpg.services.layout import OWNER, PATRONI, REPLICATION_USER, REWIND_USER, layout
from kbpg.services.patroni import NodeFact
from kbpg.services.templates import render
from kbpg.steps import s07_backup
from kbpg.steps.images import patroni_image
from kbpg.steps.node import ahead_of, files_of, formed, node_of
from kbpg.steps.s03_haproxy import reload as reload_haproxy

NOT_PAUSED, NO_REBUILD_LEFT, REPLICAS = "not paused", "no rebuild left", "replicas"
RAFT_PASSWORD = "password of Raft"  # noqa: S105 (a title)
"""Titles of the gates, which are requirements."""
NODES, FORMED, SUPERUSER, CONFIGURATION = "nodes", "cluster", "superuser", "configuration"
RESTARTS, ROLES = "restarts", "roles"
"""Titles of stages that procedures take by themselves."""


def stages(context: Context) -> Sequence[Stage]:
    """Return the stages of step 02."""
    names = context.db_names
    node = NodeFact(context.inventory.ports.patroni)
    image, needed = patroni_image(context), wanted_locales(context.inventory)
    # Who keeps backups needs it later, in step 07: sent together it costs less
    keepers = [host.name] if (host := context.inventory.repository_host) else []
    return (
        Stage(NOT_PAUSED, tuple(Placed(name, NotPaused(context)) for name in names), requirement=True),
        Stage(NO_REBUILD_LEFT, tuple(Placed(n, NoRebuildLeft(context)) for n in names), requirement=True),
        Stage(REPLICAS, tuple(Placed(name, PlaceNotHeld(context)) for name in names), requirement=True),
        Stage(RAFT_PASSWORD, tuple(Placed(n, SameRaftPassword(context)) for n in names), requirement=True),
        *([_empty(context)] if context.inventory.backup else ()),
        Stage("image", (Placed(CONTROLLER, Images(PATRONI, [image], [*names, *keepers])),)),
        *(
            [Stage("locales", (Placed(names[0], ImageLocales(image.name, image.inputs, needed)),))]
            if needed
            else ()
        ),
        *(s07_backup.initial_restore(context, context.initial_data) if context.initial_data else ()),
        *(_adopting(context) if context.adopting else _claiming(context)),
        Stage(FORMED, (Placed(CLUSTER, formed(context)),)),
        Stage("identity", tuple(Placed(name, Identified(context, node)) for name in names)),
        Stage("born", (Placed(context.inventory.first_db.name, RemovedFile(_bootstrap(context).path)),)),
        Stage(SUPERUSER, (Placed(CLUSTER, SuperuserAccess(context)),)),
        Stage(CONFIGURATION, (Placed(CLUSTER, DynamicConfig(context)),)),
        Stage(
            RESTARTS, tuple(Placed(name, PendingRestart(context)) for name in names), RestartOrder(context)
        ),
        Stage(ROLES, tuple(Placed(CLUSTER, role) for role in _roles(context))),
        Stage("rewind", (Placed(CLUSTER, RewindRights(context, REWIND_USER)),)),
        Stage("versions", (Placed(CLUSTER, VersionsNoted(context)),)),
    )


def _empty(context: Context) -> Stage:
    """Return the requirement of an initial restore, empty db hosts; or that none was interrupted."""
    if context.initial_data:
        return Stage(
            "nothing there", tuple(Placed(n, Unborn(context)) for n in context.db_names), requirement=True
        )
    first = context.inventory.first_db.name
    return Stage("no interrupted restore", (Placed(first, NoInterruptedRestore(context)),), requirement=True)


def _claiming(context: Context) -> Sequence[Stage]:
    """Return how the nodes of kbpg's own cluster come into being, or are changed."""
    hosts = context.inventory.db
    files = tuple(Placed(host.name, file) for host in hosts for file in files_of(context, host))
    nodes = tuple(p for host in hosts for p in node_of(context, host))
    return (
        Stage("names", tuple(Placed(name, _names(context)) for name in context.proxy_names)),
        Stage("files", files),
        Stage("claim", tuple(Placed(host.name, Claimed(context)) for host in hosts)),
        Stage("birth", (Placed(context.inventory.first_db.name, _bootstrap(context)),)),
        Stage("versions before", (Placed(CLUSTER, VersionsBefore(context)),)),
        Stage("ahead", tuple(ahead_of(context, host) for host in hosts)),
        Stage(NODES, nodes, OneNodeAtATime(context)),
    )


def _names(context: Context) -> CheckedNames:
    """Return that HAProxy takes the certificates that db hosts with other names are about to get."""
    return CheckedNames(context, partial(reload_haproxy, context))


def _adopting(context: Context) -> Sequence[Stage]:
    """Return how the nodes of a proven cluster become kbpg's (docs/adopting.md).

    The roles come first: a node that was replaced logs in with the passwords of the credentials file. A host is
    recorded only then, and its files are written when its turn comes, since the old container may mount them.
    """
    hosts, credentials = context.inventory.db, context.credentials
    roles = [*_roles(context), Role(context, credentials.app_user, credentials.app_password)]

    def adopted(host: Host) -> list[Placed]:
        before = [KeptAside(context, PATRONI, layout(context).patroni), *files_of(context, host)]
        return [*(Placed(host.name, each) for each in before), *node_of(context, host)]

    return (
        Stage("roles in use", tuple(Placed(CLUSTER, role) for role in roles)),
        Stage("rewind in use", (Placed(CLUSTER, RewindRights(context, REWIND_USER)),)),
        Stage("handover", (Placed(CLUSTER, HandoverFirst(context)),)),
        Stage("adopt", tuple(Placed(host.name, Adopted(context)) for host in hosts)),
        Stage(NODES, tuple(p for host in hosts for p in adopted(host)), AdoptionOrder(context)),
        Stage("adopted", tuple(Placed(host.name, AdoptionDone(context)) for host in hosts)),
    )


def _bootstrap(context: Context) -> File:
    """Return the file that only the first db host has, and only until the cluster is born.

    Patroni initialises a cluster wherever it is; a later stage removes it, so that nothing gives birth twice. A
    Patroni that was started without it has to reload to see it: hence the marker.
    """

    def content(facts: Facts) -> bytes:
        dynamic = wanted_configuration(context, facts)
        values = {"inventory": context.inventory, "dynamic": dynamic, "restores": restores(context, facts)}
        return render("patroni/bootstrap.yml.j2", **values).encode()

    path = f"{layout(context).patroni}/bootstrap.yml"
    sources = [*((name, fact) for name in context.db_names for fact in host_facts(context)), *signs(context)]
    return File(
        path,
        content,
        owner=OWNER,
        mode=0o600,
        marker=layout(context).marker(PATRONI),
        sources=sources,
        absent=partial(born, context),
    )


def _roles(context: Context) -> list[Role]:
    """Return the roles that Patroni made when the cluster was born: their passwords must stay in step."""
    credentials = context.credentials
    return [
        # initdb gives its superuser REPLICATION too
        Role(
            context,
            credentials.superuser,
            credentials.superuser_password,
            superuser=True,
            replication=True,
        ),
        Role(context, REPLICATION_USER, credentials.replication_password, replication=True),
        Role(context, REWIND_USER, credentials.rewind_password),
    ]
