"""Creating an inventory: parsing host lists, validating the answers, and filling in the shipped template."""

import difflib
import json
import os
import subprocess
import sys
import zipfile
from ipaddress import ip_address
from pathlib import Path

import pytest

from kbpg.common.errors import UsageError
from kbpg.inventory.consensus import NewConsensus
from kbpg.inventory.load import load, parse
from kbpg.inventory.template import (
    Answers,
    NamedAddress,
    parse_hosts,
    render_inventory,
    template_path,
    validate_answers,
)
from kbpg.services.connectivity import required_ports
from kbpg.steps.resources.firewall import port_rules

ROOT = Path(__file__).parents[3]
NAMED = (
    NamedAddress("db1", "192.0.2.11"),
    NamedAddress("db2", "192.0.2.12"),
    NamedAddress("db3", "192.0.2.13"),
)
PROXIES = (NamedAddress("px1", "192.0.2.21"),)


@pytest.mark.parametrize(
    "line",
    [
        "db1=192.0.2.11 db2=192.0.2.12 db3=192.0.2.13",
        "db1=192.0.2.11, db2=192.0.2.12,db3=192.0.2.13,",
        "  db1 = 192.0.2.11   db2 =192.0.2.12\tdb3= 192.0.2.13 ",
        "db1 192.0.2.11 db2 192.0.2.12 db3 192.0.2.13",
        "db1 192.0.2.11, db2=192.0.2.12; db3: 192.0.2.13",
    ],
)
def test_host_lists_are_parsed_with_any_separator(line: str) -> None:
    assert parse_hosts(line, "db") == NAMED


def test_addresses_without_names_are_numbered_by_position() -> None:
    found = parse_hosts("192.0.2.1, first=192.0.2.2 192.0.2.3", "db")
    assert [str(host) for host in found] == ["db-1=192.0.2.1", "first=192.0.2.2", "db-3=192.0.2.3"]
    assert parse_hosts("", "db") == ()


@pytest.mark.parametrize("line", ["db1", "db1 db2=192.0.2.12", "db1=192.0.2.11 db1", "192.0.2.11 db1"])
def test_a_name_without_an_address_is_reported(line: str) -> None:
    with pytest.raises(UsageError, match="db1 has no address: write db1=ADDRESS"):
        parse_hosts(line, "db")


def test_incomplete_answers_are_valid() -> None:
    assert validate_answers(Answers()) == []
    assert validate_answers(Answers(db=NAMED)) == []
    assert validate_answers(Answers(proxies=PROXIES)) == []
    assert validate_answers(Answers("kb", NAMED, PROXIES, "", "")) == []


@pytest.mark.parametrize(
    ("answers", "said"),
    [
        (Answers(db=NAMED[:2]), "db hosts: expected one host or three, got 2"),
        (Answers(db=(*NAMED, *PROXIES)), "db hosts: expected an odd number of hosts, got 4"),
        (Answers(db=NAMED, proxies=()), "proxies: expected at least one host"),
        (
            Answers(db=NAMED, proxies=(NamedAddress("px1", "192.0.2.12"),)),
            'px1=192.0.2.12: "192.0.2.12" is also the address of db2=192.0.2.12',
        ),
        (
            Answers(db=NAMED, proxies=(NamedAddress("db1", "192.0.2.21"),)),
            'db1=192.0.2.21: "db1" is also the name of db1=192.0.2.11',
        ),
        (
            Answers(proxies=(NamedAddress("px_1", "192.0.2.21"),)),
            "px_1=192.0.2.21: expected 1 to 63 lower-case",
        ),
        (Answers(proxies=(NamedAddress("ca", "192.0.2.21"),)), 'ca=192.0.2.21: "ca" is reserved'),
        (
            Answers(proxies=(NamedAddress("px", "px.example.org"),)),
            "px=px.example.org: expected an IP address",
        ),
        (Answers(proxies=(NamedAddress("px", "2001:db8::1"),)), "px=2001:db8::1: expected an IPv4 address"),
        (Answers(name="x: #"), "cluster name: expected 1 to 40 lower-case letters"),
        (
            Answers(name='"}, \\ \udcff😀'),
            "cluster name: expected 1 to 40 lower-case letters",
        ),
        (Answers(name="\x1b[31m"), "cluster name: expected one line of printable text"),
        (Answers(name=""), "cluster name: "),
        (Answers(user="a b"), 'SSH user: expected a login name, got "a b"'),
        (Answers(db=NAMED, load_balancer="192.0.2.11"), 'load balancer: "192.0.2.11" is the address of db1'),
        (
            Answers(load_balancer="localhost"),
            'load balancer: "localhost" cannot be used: give an address or name that clients can reach',
        ),
    ],
)
def test_answers_are_validated_by_the_inventory_rules(answers: Answers, said: str) -> None:
    (problem,) = validate_answers(answers)
    assert problem.startswith(said)
    assert problem.isprintable()


def test_only_the_answers_differ_from_the_shipped_inventory() -> None:
    before = template_path().read_text(encoding="utf-8").splitlines()
    after = render_inventory(Answers("shop", NAMED, PROXIES, "ops", "db.example.org")).splitlines()
    added = [line[2:] for line in difflib.ndiff(before, after) if line.startswith("+ ")]
    removed = [line[2:] for line in difflib.ndiff(before, after) if line.startswith("- ")]
    assert added[:8] == [
        "  name: shop",
        "  load_balancer: db.example.org",
        "  postgresql: 18",
        '  python: "3.15"',
        "consensus: etcd",
        "  superuser_access: false",
        "      host: px1",
        "  user: ops",
    ]
    assert not [line for line in removed if line.lstrip().startswith("# ")]
    assert len(after) == len(before) - 2


def test_init_writes_the_default_of_every_key() -> None:
    """Except for the versions, the consensus store, and the presence of the sections that add containers."""
    written = parse(render_inventory(Answers("shop", NAMED, PROXIES)), "inventory.yaml")
    minimal = {
        "cluster": {"name": "shop"},
        "db": [host._asdict() for host in NAMED],
        "proxies": [host._asdict() for host in PROXIES],
        "versions": {"postgresql": 18, "python": "3.15"},
        "consensus": "etcd",
        "backup": {"repositories": [{"type": "host", "host": "px1"}]},
        "monitoring": {},
        "query_history": {},
    }
    assert written.model_dump() == parse(json.dumps(minimal), "inventory.yaml").model_dump()


def test_the_repositorys_inventory_has_the_firewall_and_the_superuser_in_pgbouncer() -> None:
    inventory = load(template_path())
    assert (inventory.prepare.firewall, inventory.pgbouncer.superuser_access) == ("managed", True)


@pytest.mark.parametrize("consensus", NewConsensus)
@pytest.mark.parametrize(
    ("db", "proxies", "virtual_ip"),
    [(NAMED, PROXIES, ""), (NAMED, NAMED, "192.0.2.99"), (NAMED[:1], NAMED[:1], "")],
    ids=["separate", "combined", "single"],
)
def test_the_firewall_admits_the_hosts_and_leaves_only_the_proxies_ports_open(
    db: tuple[NamedAddress, ...], proxies: tuple[NamedAddress, ...], virtual_ip: str, consensus: NewConsensus
) -> None:
    answers = Answers("shop", db, proxies, virtual_ip=virtual_ip, consensus=consensus)
    inventory = parse(render_inventory(answers), "inventory.yaml")
    assert inventory.prepare.firewall == "managed"
    for target in inventory.hosts:
        sources = {rule.port: rule.sources for rule in port_rules(inventory, target)}
        public = {port for port, networks in sources.items() if networks is None}
        assert public == ({5432, 5433, 6432} if inventory.is_proxy(target.name) else set())
        for source in (each for each in inventory.hosts if each != target):
            for port in set(required_ports(inventory, source, target)) - public:
                assert any(ip_address(source.address) in network for network in sources[port] or ())


def test_words_that_yaml_reads_as_something_else_stay_names() -> None:
    hosts = (
        NamedAddress("no", "192.0.2.1"),
        NamedAddress("1e3", "192.0.2.2"),
        NamedAddress("007", "192.0.2.3"),
    )
    answers = Answers("on", hosts, PROXIES, "null", "")
    assert validate_answers(answers) == []
    inventory = parse(render_inventory(answers), "inventory.yaml")
    assert (inventory.cluster.name, inventory.ssh.user) == ("on", "null")
    assert [host.name for host in inventory.db] == ["no", "1e3", "007"]


@pytest.mark.parametrize(
    "hosts",
    [
        "db: [{name: a, address: 10.0.0.1}, {name: b, address: 10.0.0.2}]\nproxies:\n- {name: c, address: 10.0.0.3}",
        "proxies: [{name: c, address: 10.0.0.3}]  # c\ndb:\n- address: 10.0.0.1\n  name: a\n  ssh:\n    port: 2222\n",
    ],
)
def test_an_edited_template_still_works(hosts: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In a checkout, the template is also the inventory that users edit in place."""
    file = tmp_path / "inventory.yaml"
    file.write_text(
        f"cluster: {{name: old, load_balancer: 10.0.0.10}}\nssh: {{user: old, port: 2200}}\n{hosts}"
    )
    monkeypatch.setattr("kbpg.inventory.template.template_path", lambda: file)
    inventory = parse(render_inventory(Answers("new", NAMED, PROXIES, "", "")), "inventory.yaml")
    assert [(host.name, host.address, host.ssh.port) for host in inventory.hosts] == [
        (*host, None) for host in (*NAMED, *PROXIES)
    ]
    assert (inventory.cluster.name, inventory.cluster.load_balancer) == ("new", None)
    assert (inventory.ssh.user, inventory.ssh.port) == (None, 2200)


@pytest.mark.external
def test_the_wheel_has_the_template(tmp_path: Path) -> None:
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(tmp_path)]
    subprocess.run(build, cwd=ROOT, check=True, capture_output=True, timeout=120)
    (wheel,) = tmp_path.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path / "installed")
    hosts = ["--db", "192.0.2.1, 192.0.2.2, 192.0.2.3", "--proxy", "192.0.2.4"]
    subprocess.run(
        [sys.executable, "-m", "kbpg", "init", *hosts],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(tmp_path / "installed")},
        stdin=subprocess.DEVNULL,
        check=True,
        timeout=60,
    )
    assert (tmp_path / "installed/kbpg/inventory.yaml").read_bytes() == (ROOT / "inventory.yaml").read_bytes()
    assert len(load(tmp_path / "inventory.yaml").hosts) == 4
