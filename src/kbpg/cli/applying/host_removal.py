"""The part of `plan` and `apply-all` that removes the hosts which the inventory no longer lists."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace

from kbpg import steps
from kbpg.cli.console import Console, Line, Style
from kbpg.cli.session import Session
from kbpg.cli.session_setup import confirm_switchover, runtime_for_session
from kbpg.cluster.records.applied import APPLIED_STATE, read_copies
from kbpg.cluster.session_rule import require_short_transactions
from kbpg.common.errors import Refused
from kbpg.engine.compare import ResourceOutcome, unknown_lines
from kbpg.engine.model import Impact, Runtime, Status
from kbpg.engine.options import Options
from kbpg.engine.transport.address_book import read_address_book
from kbpg.engine.transport.connect import connect_all
from kbpg.inventory.hosts import Host
from kbpg.operations.host_removal import HostToRemove, Removal, with_hosts_to_remove
from kbpg.services.haproxy import ConfiguredServersFact
from kbpg.services.membership import UnlistedHost
from kbpg.services.patroni import NoPrimary
from kbpg.services.state_file import is_plain_name

STEP, RESOURCE = steps.PREPARE, "removed host"
POSTPONED = "the cluster is not running: kbpg apply-all starts it, and a second run removes this host"


def _name_unlisted_hosts(
    options: Options, runtime: Runtime, unlisted_hosts: Sequence[UnlistedHost]
) -> list[HostToRemove]:
    """Give each address a unique name: from the inventory, the address book or HAProxy's configuration."""
    context = runtime.context
    fact = ConfiguredServersFact(runtime.context.inventory.cluster.base_dir)
    facts = runtime.refresh_facts(dict.fromkeys(context.proxy_names, (fact,)))
    names = {
        address: name
        for proxy in context.proxy_names
        for address, name in (facts.get_or_none(fact, proxy) or {}).items()
        if is_plain_name(name)  # it may reach a Match exec command in ~/.ssh/config
    }
    listed = {host.address: host for host in context.hosts}
    known = read_address_book(options.state_directory)
    found = []
    taken = set(context.host_names)
    for each in unlisted_hosts:
        entry = listed.get(each.address)
        if entry is None:
            anonymous = f"former-{each.address.replace('.', '-')}"
            entry = known.get(each.address) or Host.model_construct(
                name=names.get(each.address, anonymous), address=each.address
            )
            entry = entry.model_copy(update={"name": anonymous}) if entry.name in taken else entry
        taken.add(entry.name)
        found.append(HostToRemove(entry, each))
    return found


@contextmanager
def _open_removal(
    options: Options, console: Console, session: Session, unlisted_hosts: Sequence[UnlistedHost]
) -> Iterator[tuple[Removal, Runtime]]:
    """Connect to the unlisted hosts that respond. An unknown host key is rejected without a prompt."""
    hosts = _name_unlisted_hosts(options, runtime_for_session(session, console), unlisted_hosts)
    inventory = with_hosts_to_remove(session.context.inventory, hosts)
    with ExitStack() as stack:
        names = [each.name for each in hosts if each.name not in session.hosts]
        strict = replace(options, accept_new_host_keys=False)
        more = connect_all(inventory, strict, session.journal, None, stack, names)[0] if names else {}
        for host in more.values():
            host.trust = next(iter(session.hosts.values())).trust
        both = replace(
            session, context=replace(session.context, inventory=inventory), hosts={**session.hosts, **more}
        )
        runtime = runtime_for_session(both, console)
        yield Removal(runtime, session.context, hosts), runtime


def _outcomes(removal: Removal, status: Status) -> list[ResourceOutcome]:
    return [
        ResourceOutcome(
            STEP,
            each.name,
            "removed vote" if each.unlisted.loses_vote else RESOURCE,
            status,
            tuple(removal.describe(each)),
            removal.impact(each),
        )
        for each in removal.hosts
    ]


def plan_removal(
    options: Options, console: Console, session: Session, unlisted_hosts: Sequence[UnlistedHost]
) -> list[ResourceOutcome]:
    """Return what `remove_hosts` would do, or its refusal as a failure."""
    with _open_removal(options, console, session, unlisted_hosts) as (removal, _):
        planned = _outcomes(removal, Status.DIFFERS)
        if removal.must_wait:
            return [replace(each, lines=(POSTPONED,), impact=Impact.NONE) for each in planned]
        try:
            removal.require_safe()
        except Refused as refusal:
            lines = (refusal.message, f"hint: {refusal.hint}")
            return [replace(planned[0], status=Status.FAILED, lines=lines), *planned[1:]]
        return planned


def prepend_removal(
    removal: Sequence[ResourceOutcome], later: Sequence[ResourceOutcome]
) -> list[ResourceOutcome]:
    """Return the whole plan. The steps read only the inventory's hosts, so they do not see an unlisted primary."""
    primary = next((each.place for each in removal if each.impact is Impact.SWITCHOVER), None)
    if primary:
        lines = unknown_lines(f"checked after the switchover from {primary}")
        later = [
            replace(each, lines=lines) if isinstance(each.not_known, NoPrimary) else each for each in later
        ]
    return [*removal, *later]


def remove_hosts(
    options: Options, console: Console, session: Session, unlisted_hosts: Sequence[UnlistedHost]
) -> list[ResourceOutcome]:
    """Remove the hosts, after a confirmation on a terminal, and return what was done. Raises `KbpgError`."""
    with _open_removal(options, console, session, unlisted_hosts) as (removal, runtime):
        if removal.must_wait:
            console.log([Line(f"{each.name}: {POSTPONED}", Style.WARNING) for each in removal.hosts])
            return []
        removal.require_safe()
        done = _outcomes(removal, Status.CHANGED)
        console.log([Line(f"{each.place}: {line}", Style.WARNING) for each in done for line in each.lines])
        names = ", ".join(f"the vote of {h.name}" if h.unlisted.loses_vote else h.name for h in removal.hosts)
        records = session.records
        change = f"remove {names} from the cluster"
        confirmed = options.yes or (records and records.protected and records.confirm_guarded([change]))
        if console.prompter and not confirmed and not console.confirm(f"{change}?"):
            raise Refused("nothing was changed")
        if any(each.impact is Impact.SWITCHOVER for each in done):
            confirm_switchover(options, console, runtime)
        require_short_transactions(runtime, removal.interruption)
        removal.run()
        if records:  # an outdated inventory may list only these hosts
            copies = read_copies(runtime.context, APPLIED_STATE.read_all(runtime))
            records.copy_to({name: runtime.hosts[name] for name in copies if name not in session.hosts})
        return done
