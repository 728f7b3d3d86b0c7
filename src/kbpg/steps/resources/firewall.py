"""Firewall rules: kbpg's own nftables table matches the inventory, or does not exist."""

import hashlib
import json
import re
import secrets
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import (
    IPv4Network,
    IPv6Network,
    collapse_addresses,
    ip_address,
    ip_network,
    summarize_address_range,
)
from typing import Any

from kbpg.common.errors import CommandFailed, NotConverged
from kbpg.common.local import load_host_script
from kbpg.engine.facts import Facts, NotKnown, ShellFact
from kbpg.engine.model import ABSENT, Absent, Change, Resource, Runtime, Undo, Want
from kbpg.engine.transport.host import Output
from kbpg.inventory.access_rules import direct_networks
from kbpg.inventory.hosts import Host
from kbpg.inventory.model import Inventory
from kbpg.inventory.pooler_processes import (
    pooler_processes,
)
from kbpg.services.files import content_digest
from kbpg.services.layout import Layout
from kbpg.services.templates import render
from kbpg.steps.resources.files import changed_lines

# --- Rules from the inventory ---


Network = IPv4Network | IPv6Network

FIREWALL_UNIT = "kbpg-firewall.service"
"""The systemd unit that loads the rules at boot."""
VRRP = 112
"""keepalived's IP protocol number. It stands in for a port, all of which are 1024 or higher."""


@dataclass(frozen=True)
class PortRule:
    """A TCP port, the service on it, and the networks that may connect to it (None: everyone).

    `what` is rendered into the rules file.
    """

    port: int
    what: str
    sources: tuple[Network, ...] | None

    @property
    def title(self) -> str:
        return f"{self.port} {self.what}"

    @property
    def match(self) -> str:
        """Return the nft expression for its packets."""
        return f"meta l4proto {VRRP}" if self.port == VRRP else f"tcp dport {self.port}"

    @property
    def sources_by_family(self) -> list[tuple[str, list[str]]]:
        """Return nft's address families `ip` and `ip6` with their sources, omitting a family that has none."""
        found = self.sources or ()
        each = (("ip", _format_networks(found, 4)), ("ip6", _format_networks(found, 6)))
        return [(family, texts) for family, texts in each if texts]


def _format_networks(networks: Iterable[Network], version: int) -> list[str]:
    return [format_network(each) for each in networks if each.version == version]


def format_network(network: Network) -> str:
    """Format a network; a single address has no prefix length."""
    return str(network.network_address) if network.num_addresses == 1 else str(network)


def merge_networks(networks: Iterable[Network]) -> tuple[Network, ...]:
    """Return the same addresses in canonical form: sorted and without overlaps, which nft rejects.

    Networks are merged, except that up to four adjacent IPv4 addresses stay separate, so that hosts are easy to find.
    """
    found = list(networks)
    four = collapse_addresses(each for each in found if isinstance(each, IPv4Network))
    six = collapse_addresses(each for each in found if isinstance(each, IPv6Network))
    singles = (
        part for each in four for part in (each.subnets(new_prefix=32) if each.prefixlen >= 30 else (each,))
    )
    return (*singles, *six)


def port_rules(inventory: Inventory, host: Host) -> tuple[PortRule, ...]:
    """Return the ports of `host` and who may connect to each.

    The hosts' own addresses are in every set that they need: kbpg's tunnels end on the host itself, and packets to
    its own address have that address as their source (and arrive on the loopback interface, which is always open).
    """
    everywhere = [ip_network(each.address) for site in inventory.sites for each in site.hosts]
    return (
        *(_db_port_rules(inventory, everywhere) if inventory.is_db(host.name) else ()),
        *(_proxy_port_rules(inventory, host, everywhere) if inventory.is_proxy(host.name) else ()),
        *_exporter_port_rules(inventory, host, everywhere),
    )


def _networks(hosts: Iterable[Host]) -> tuple[Network, ...]:
    return merge_networks(ip_network(each.address) for each in hosts)


def scraper_networks(inventory: Inventory) -> list[Network]:
    return [ip_network(each) for each in inventory.monitoring.scrape_from] if inventory.monitoring else []


def _db_port_rules(inventory: Inventory, everywhere: Sequence[Network]) -> tuple[PortRule, ...]:
    ports = inventory.ports
    consensus = {ports.raft: "Raft", **inventory.consensus_ports}  # a migration uses both stores
    direct = [ip_network(each) for each in direct_networks(inventory)]
    backups = PortRule(ports.backup_replica, "backups from a replica", _networks(inventory.db))
    return (
        *([backups] if inventory.backs_up_from_replica else []),
        *(PortRule(port, what, _networks(inventory.db)) for port, what in consensus.items()),
        # Scrapers read only public data; changes need more than network access (patroni.yml.j2, allowlist)
        PortRule(
            ports.patroni, "Patroni's REST API", merge_networks([*everywhere, *scraper_networks(inventory)])
        ),
        PortRule(ports.postgresql, "PostgreSQL", merge_networks([*everywhere, *direct])),
    )


def _proxy_port_rules(
    inventory: Inventory, host: Host, everywhere: Sequence[Network]
) -> tuple[PortRule, ...]:
    ports = inventory.ports
    listed = inventory.prepare.allowed_clients
    # A load balancer's health checks use the statistics port, and its addresses may be among the clients
    named = [*everywhere, *map(ip_network, listed or ()), *load_balancer_networks(inventory)]
    clients = None if listed is None else merge_networks(named)
    scrapers = merge_networks([*named, *scraper_networks(inventory)])
    backup = PortRule(ports.backup, "pgBackRest's server", _networks(inventory.db))
    return (
        *([backup] if inventory.is_repository_host(host.name) else []),
        PortRule(ports.primary, "HAProxy to the leader", clients),
        PortRule(ports.replicas, "HAProxy to the replicas", clients),
        PortRule(ports.pgbouncer, "PgBouncer", clients),
        PortRule(ports.stats, "HAProxy's statistics", scrapers),
        *([PortRule(VRRP, "VRRP", _networks(inventory.proxies))] if inventory.cluster.virtual_ip else []),
    )


def _exporter_port_rules(
    inventory: Inventory, host: Host, everywhere: Sequence[Network]
) -> tuple[PortRule, ...]:
    """Return the exporter ports of `host`, open to the cluster's hosts and to external scrapers."""
    if inventory.monitoring is None:
        return ()
    ports = inventory.ports
    sources = merge_networks([*everywhere, *scraper_networks(inventory)])
    pgbouncer = [
        PortRule(process.metrics_port(ports.pgbouncer_metrics), "metrics of PgBouncer", sources)
        for process in pooler_processes(inventory.pgbouncer.processes)
    ]
    rules = [PortRule(ports.host_metrics, "metrics of the host", sources)]
    if inventory.is_db(host.name):
        rules.append(PortRule(ports.postgresql_metrics, "metrics of PostgreSQL", sources))
    if inventory.is_proxy(host.name):
        rules += pgbouncer
    return tuple(rules)


def load_balancer_networks(inventory: Inventory) -> list[Network]:
    """Return the load balancer's IP address, if any. One given by name needs its networks in allowed_clients."""
    try:
        return [ip_network(inventory.cluster.load_balancer or "")]
    except ValueError:
        return []


def rules_path(inventory: Inventory) -> str:
    return f"{Layout(inventory.cluster.base_dir).state_dir}/firewall.nft"


def render_rules_file(inventory: Inventory, host: Host) -> bytes:
    """Return the input for `nft -f`, which replaces kbpg's table in one transaction and touches no other."""
    return render("firewall/firewall.nft.j2", guarded=port_rules(inventory, host)).encode()


def render_unit_file(inventory: Inventory) -> bytes:
    return render(f"firewall/{FIREWALL_UNIT}.j2", path=rules_path(inventory)).encode()


# --- Normalizing the output of `nft -j list table` across nft versions ---
# libnftables-json(5) defines the structure, but not every detail: a flag mask may be a list, or a nested or flat `|`;
# a set of one element may be the element itself; adjacent networks may come as a range; and implied matches may be
# spelt out. So addresses are compared as addresses and flags as sets. The order of matches within a rule is ignored,
# but not the order of rules. Anything that kbpg never writes is kept verbatim, so that it shows as a difference.


TABLE, CHAIN = "kbpg", "input"
CHAIN_LINE = f"chain {CHAIN}: type filter hook input priority 0 policy accept"
DORMANT = "table dormant"
ACCEPT_LOOPBACK = "iifname lo accept"
ACCEPT_NON_SYN = "tcp flags & ack,fin,rst,syn != syn accept"

_TCP_FLAGS = ("fin", "syn", "rst", "psh", "ack", "urg", "ecn", "cwr")
"""In bit order, lowest first (RFC 9293, 3.1); some nft versions print a mask as a number."""
_WORD = re.compile(r"[A-Za-z0-9_./:@-]{1,64}")
_RULE = re.compile(
    r"(?:ip6? saddr (?P<sources>.+) )?(?:tcp dport|meta l4proto) (?P<port>\d+) (?P<verdict>accept|drop)"
)


def expected_rule_lines(guarded: Sequence[PortRule]) -> tuple[str, ...]:
    lines = [CHAIN_LINE, ACCEPT_LOOPBACK, ACCEPT_NON_SYN]
    for each in guarded:
        if each.sources is not None:
            lines += [
                f"{family} saddr {', '.join(sources)} {each.match} accept"
                for family, sources in each.sources_by_family
            ]
            lines.append(f"{each.match} drop")
    return tuple(lines)


def parse_nft_listing(text: str) -> tuple[str, ...]:
    """Return the normalized rules of a JSON listing. Raises ValueError if it is not nft output."""
    try:
        objects = [next(iter(each.items())) for each in json.loads(text)["nftables"]]
        found = [line for kind, body in objects if (line := _format_nft_object(kind, body))]
    except (LookupError, AttributeError, StopIteration, TypeError) as error:
        raise ValueError(f"could not parse the output of nft: {error!r}") from error
    # Rules keep their order; all other objects come first, wherever nft lists them
    heads = sorted(line for is_rule, line in found if not is_rule)
    return (*heads, *(line for is_rule, line in found if is_rule))


def allowed_sources_by_port(lines: Iterable[str]) -> dict[int, str]:
    let: dict[int, list[str]] = {}
    closed: dict[int, str] = {}
    for line in lines:
        if not (rule := _RULE.fullmatch(line)):
            continue
        port = int(rule["port"])
        if port in closed:
            continue
        if rule["verdict"] == "accept":
            let.setdefault(port, []).append(rule["sources"] or "everyone")
        elif not rule["sources"]:
            closed[port] = ", ".join(let.get(port, ())) or "nobody"
    return closed


def _format_nft_object(kind: str, body: Mapping[str, Any]) -> tuple[bool, str] | None:
    if kind == "metainfo":
        return None
    if kind == "table":
        flags = body.get("flags")  # dormant: the rules exist but have no effect
        return (False, f"table flags {_to_json(flags)}") if flags else None
    if kind == "chain":
        return False, _format_chain(body)
    if kind == "rule":
        where = "" if body["chain"] == CHAIN else f"{_quote_if_needed(body['chain'])}: "
        return True, where + _format_rule(body["expr"])
    return False, f"{_quote_if_needed(kind)} {_quote_if_needed(body.get('name'))}"


def _format_chain(body: Mapping[str, Any]) -> str:
    name = f"chain {_quote_if_needed(body['name'])}"
    if "hook" not in body:
        return name
    kind, hook, priority = (_quote_if_needed(body[key]) for key in ("type", "hook", "prio"))
    at = f"type {kind} hook {hook} priority {priority}"
    return f"{name}: {at} policy {_quote_if_needed(body.get('policy'))}"


def _format_rule(expressions: Sequence[Mapping[str, Any]]) -> str:
    matches: list[str] = []
    verdicts: list[str] = []
    for each in expressions:
        kind, body = next(iter(each.items()))
        if kind == "match":
            matches.append(_format_match(body))
        elif kind in ("accept", "drop"):
            verdicts.append(kind)
        elif kind != "counter":
            verdicts.append(_to_json(each))
    return " ".join([*sorted(_drop_implied_matches(matches)), *verdicts])


def _drop_implied_matches(matches: Sequence[str]) -> list[str]:
    implied = {
        "meta l4proto tcp": "tcp ",
        "meta l4proto 6": "tcp ",
        "meta nfproto ipv4": "ip saddr ",
        "meta nfproto ipv6": "ip6 saddr ",
    }
    return [
        each
        for each in matches
        if each not in implied or not any(other.startswith(implied[each]) for other in matches)
    ]


def _format_match(body: Mapping[str, Any]) -> str:
    left, operator, right = body["left"], body["op"], body["right"]
    equal = operator in ("==", "in")
    try:
        if "meta" in left and equal:
            key = left["meta"]["key"]
            right = VRRP if (key, right) == ("l4proto", "vrrp") else right  # named if /etc/protocols exists
            return f"{'' if key == 'iifname' else 'meta '}{key} {_quote_if_needed(right)}"
        if "&" in left:
            field, mask = left["&"]
            if field["payload"] == {"protocol": "tcp", "field": "flags"} and operator in ("==", "!="):
                return f"tcp flags & {_format_tcp_flags(mask)} {operator} {_format_tcp_flags(right)}"
        protocol, name = left["payload"]["protocol"], left["payload"]["field"]
        if equal and (protocol, name) == ("tcp", "dport"):
            return f"tcp dport {_parse_port(right)}"
        if equal and protocol in ("ip", "ip6") and name == "saddr":
            return (
                f"{protocol} saddr {', '.join(map(format_network, merge_networks(_parse_networks(right))))}"
            )
    except LookupError, TypeError, ValueError:
        pass  # a form that kbpg does not write
    return _to_json({"match": body})


def _parse_port(value: Any) -> int:
    if isinstance(value, dict):
        (value,) = value["set"]
    if isinstance(value, bool) or not isinstance(value, int):
        raise TypeError("not a port number")
    return value


def _format_tcp_flags(value: Any) -> str:
    return ",".join(sorted(_parse_tcp_flags(value)))


def _parse_tcp_flags(value: Any) -> set[str]:
    if isinstance(value, dict):
        value = value["|"]
    if isinstance(value, list):
        return set().union(*map(_parse_tcp_flags, value))
    if isinstance(value, int):
        if not 0 <= value < 1 << len(_TCP_FLAGS):
            raise ValueError("invalid TCP flag mask")
        return {name for bit, name in enumerate(_TCP_FLAGS) if value >> bit & 1}
    if value not in _TCP_FLAGS:
        raise ValueError("unknown TCP flag")
    return {value}


def _parse_networks(value: Any) -> list[Network]:
    if isinstance(value, list):
        return [network for each in value for network in _parse_networks(each)]
    if isinstance(value, str):
        return [ip_network(value)]
    if "set" in value:
        return _parse_networks(value["set"])
    if "prefix" in value:
        return [ip_network(f"{value['prefix']['addr']}/{value['prefix']['len']}")]
    first, last = (ip_address(text) for text in value["range"])
    return list(summarize_address_range(first, last))  # TypeError if the IP versions differ


def _quote_if_needed(value: Any) -> str:
    text = str(value)
    return text if _WORD.fullmatch(text) else json.dumps(text)


def _to_json(value: Any) -> str:
    """Return one line of ASCII-only JSON: a host's output may contain anything."""
    return json.dumps(value, sort_keys=True)


# --- Reading the rules from the kernel ---


GUARD_FILE_PREFIX = "/run/kbpg-firewall-guard"
"""Prefix of the pid file of the guard, the process that removes rules which kbpg has not confirmed."""
_NO_TABLE, _NO_NFT, _NFT_FAILED = 44, 45, 46


@dataclass(frozen=True)
class LoadedRules:
    """The content of kbpg's nftables table on a host.

    `lines`: the normalized rules; None without a table. `nft`: whether nft is installed. `error`: why nft could not
    list the rules, or "". `unconfirmed`: kbpg was disconnected after loading the rules, so the host will remove them.
    """

    lines: tuple[str, ...] | None = None
    nft: bool = True
    error: str = ""
    unconfirmed: bool = False

    def admitted_networks(self, port: int) -> list[Network] | None:
        """Return who may connect to the port; None for everyone."""
        sources = allowed_sources_by_port(self.lines or ()).get(port, "everyone").split(", ")
        if "everyone" in sources or DORMANT in (self.lines or ()):
            return None
        return [ip_network(each) for each in sources if each != "nobody"]


@dataclass(frozen=True)
class RulesFact(ShellFact[LoadedRules]):
    key = "firewall"

    @property
    def script(self) -> str:
        """Print whether a guard is pending, whether the table is dormant, and the table as JSON."""
        return (
            f"command -v nft >/dev/null || exit {_NO_NFT}; "
            f"tables=$(nft list tables inet) || exit {_NFT_FAILED}; "
            f"printf '%s\\n' \"$tables\" | grep -qx 'table inet {TABLE}' || exit {_NO_TABLE}; "
            f"if ls {GUARD_FILE_PREFIX}.* >/dev/null 2>&1; then echo unconfirmed; else echo confirmed; fi; "
            # Some versions omit the dormant flag from the JSON output
            f"if nft list table inet {TABLE} | grep -q '^[[:space:]]*flags .*dormant'; then echo dormant; "
            "else echo awake; fi; "
            f"nft -j list table inet {TABLE}"
        )

    def parse(self, output: Output) -> LoadedRules:
        if output.status == _NO_NFT:
            return LoadedRules(nft=False)
        if output.status == _NO_TABLE:
            return LoadedRules()
        if not output.ok:
            messages = (output.stderr.strip() or output.stdout.strip()).splitlines()
            return LoadedRules(
                error=f"could not list the nftables rules: {messages[0] if messages else output.status}"
            )
        guard, awake, text = (*output.stdout.split("\n", 2), "", "")[:3]
        try:
            lines = parse_nft_listing(text)
            if awake == "dormant":
                lines = (DORMANT, *lines)
            return LoadedRules(lines, unconfirmed=guard == "unconfirmed")
        except ValueError as error:
            raise NotKnown(str(error)) from error


# --- Loading the rules, with automatic removal if they lock kbpg out ---


GUARD_SECONDS = 30
"""Seconds until a host removes new rules by itself, unless kbpg confirms that it still has access. The confirmation
takes one round trip."""

_SET_PATH = "PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin\n"
_LOAD_SCRIPT = load_host_script("load-firewall.sh")
# Whoever removes the file first wins: either the rules stay, or the guard removes them.
_CONFIRM_SCRIPT = r"""
pid=$(cat "$1") && rm "$1" || exit 44
kill -s TERM -- "-$pid" 2>/dev/null || :
"""
REMOVE_RULES_SCRIPT = (
    _SET_PATH
    + r"""
rm -f "$1".*
nft delete table inet kbpg
"""
)


class FirewallRules(Resource):
    """kbpg's table has exactly these rules; if `guarded` is None, the table does not exist."""

    id = "firewall"

    def __init__(self, guarded: Sequence[PortRule] | None = None, content: bytes = b"") -> None:
        self._guarded = guarded
        self._content = content
        self._fact = RulesFact()
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        """Return the allowed sources of each port, and a digest of all rules."""
        return ABSENT if self._guarded is None else self._build_state(expected_rule_lines(self._guarded))

    def have(self, facts: Facts) -> Want:
        found = facts.get(self._fact)
        if found.error and self._guarded is not None:
            raise NotKnown(found.error)
        # If nft cannot even list tables, for example without the kernel module, kbpg cannot have created one
        if found.lines is None:
            return ABSENT
        state = self._build_state(found.lines)
        return {**state, "unconfirmed": True} if found.unconfirmed else state

    def _build_state(self, lines: Sequence[str]) -> dict[str, str | int | bool]:
        reach = allowed_sources_by_port(lines)
        titles = {each.port: each.title for each in self._guarded or ()}
        ports = {title: reach.pop(port, "everyone") for port, title in titles.items()}
        others = {str(port): who for port, who in reach.items()}
        digest = hashlib.sha256("\n".join(lines).encode()).hexdigest()[:12]
        return {**ports, **others, "rules": f"{len(lines)} lines, {digest}"}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return the allowed sources of each port or, if those are unchanged, the rules that differ."""
        if isinstance(change.want, Absent):
            return ["remove: every port will be open to anyone who can reach the host"]
        if not isinstance(change.have, Mapping):
            return [f"{name}: {who}" for name, who in change.want.items() if name != "rules"]
        lines = change.diff_lines(without="rules")
        found = facts.get_or_none(self._fact)
        if lines or found is None:
            return lines or change.diff_lines()
        return changed_lines(found.lines or (), expected_rule_lines(self._guarded or ()))

    def fix(self, runtime: Runtime, change: Change) -> None:
        if isinstance(change.want, Absent):
            remove_rules(runtime)
            return
        load_rules(runtime, self._content)

    def prepare_undo(self, runtime: Runtime, change: Change) -> Undo | None:
        """Return an action that reloads the kernel's current rules, or removes the table if there are none."""
        before = runtime.host.run(["sh", "-c", _SET_PATH + f"nft list table inet {TABLE}"], check=False)
        if not before.ok:
            return remove_rules
        replacement = f"add table inet {TABLE}\ndelete table inet {TABLE}\n{before.stdout}"
        return lambda runtime: load_rules(runtime, replacement.encode())


def remove_rules(runtime: Runtime) -> None:
    """Delete kbpg's table, which opens every port again."""
    runtime.host.run(["sh", "-c", REMOVE_RULES_SCRIPT, "kbpg-firewall", GUARD_FILE_PREFIX])


def load_rules(runtime: Runtime, content: bytes) -> None:
    """Load the rules on the host, and confirm them with a separate command.

    Raises `CommandFailed` if nft rejects them, in which case nothing has changed, and `NotConverged` if the host
    removed them because the confirmation did not arrive within `GUARD_SECONDS`.
    """
    token = secrets.token_hex(4)
    argv = ["sh", "-c", _LOAD_SCRIPT, "kbpg-firewall", GUARD_FILE_PREFIX, token, str(GUARD_SECONDS)]
    loaded = runtime.host.run(argv, stdin=content, check=False)
    if not loaded.ok:
        raise CommandFailed(runtime.place, "nft -f (firewall rules)", loaded.status, loaded.stderr)
    # If this command arrives, SSH still works
    confirmed = runtime.host.run(
        ["sh", "-c", _CONFIRM_SCRIPT, "kbpg-firewall", f"{GUARD_FILE_PREFIX}.{token}"], check=False
    )
    if not confirmed.ok:
        raise NotConverged(
            f"the host removed the new firewall rules because kbpg did not confirm them within {GUARD_SECONDS} s",
            hint="all ports are open again; check the network path to the host, then run kbpg again",
        )


# --- systemd units ---


def systemd_unit_path(name: str) -> str:
    return f"/etc/systemd/system/{name}"


FIREWALL_UNIT_PATH = systemd_unit_path(FIREWALL_UNIT)
_NO_UNIT, _NO_SYSTEMD = 44, 45

REMOVE_UNIT_SCRIPT = r"""
[ -d /run/systemd/system ] && systemctl disable --now "$2" 2>/dev/null
rm -f "$1" || exit
[ ! -d /run/systemd/system ] || systemctl daemon-reload
"""


@dataclass(frozen=True)
class UnitState:
    """A unit's current state. `text` is None if it does not exist; `systemd` is whether the host runs systemd."""

    systemd: bool
    text: str | None = None
    enabled: str = ""
    active: str = ""


@dataclass(frozen=True)
class UnitFact(ShellFact[UnitState]):
    name: str = FIREWALL_UNIT

    @property
    def path(self) -> str:
        return systemd_unit_path(self.name)

    @property
    def script(self) -> str:
        """Print the results of `is-enabled` and `is-active`, then the unit file."""
        return (
            f"[ -d /run/systemd/system ] || exit {_NO_SYSTEMD}; [ -e {self.path} ] || exit {_NO_UNIT}; "
            "for asked in is-enabled is-active; do "
            f"printf '%s\\n' \"$(systemctl $asked {self.name} 2>/dev/null)\"; done; "
            f"cat {self.path}"
        )

    def parse(self, output: Output) -> UnitState:
        if output.status == _NO_SYSTEMD:
            return UnitState(systemd=False)
        if output.status == _NO_UNIT:
            return UnitState(systemd=True)
        if not output.ok:
            raise NotKnown(f"could not read {self.path}: {output.stderr.strip() or output.status}")
        enabled, active, text = output.stdout.split("\n", 2)
        return UnitState(True, text, enabled or "unknown", active or "unknown")


class SystemdUnit(Resource):
    """The unit has this content and is enabled and active. It is absent if `content` is None, or without systemd."""

    def __init__(self, name: str, content: bytes | None = None) -> None:
        self.id = f"unit:{name}"
        self._name = name
        self._content = content
        self._fact = UnitFact(name)
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        if self._content is None or not facts.get(self._fact).systemd:
            return ABSENT
        return {"content": content_digest(self._content)[:12], "at boot": "enabled", "now": "active"}

    def have(self, facts: Facts) -> Want:
        found = facts.get(self._fact)
        if found.text is None:
            return ABSENT
        return {
            "content": content_digest(found.text.encode())[:12],
            "at boot": found.enabled,
            "now": found.active,
        }

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Write, enable and start the unit, or remove it. Starting the firewall unit reloads its rules atomically."""
        path = self._fact.path
        if isinstance(change.want, Absent):
            runtime.host.run(["sh", "-c", REMOVE_UNIT_SCRIPT, "remove", path, self._name])
            return
        runtime.host.write(path, self._content or b"", owner="0:0", mode=0o644)
        runtime.host.run(["systemctl", "daemon-reload"])
        runtime.host.run(["systemctl", "enable", "--now", self._name])
