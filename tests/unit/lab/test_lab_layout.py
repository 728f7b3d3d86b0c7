"""The lab's hosts, their addresses, and the choice of subnet."""

from ipaddress import IPv4Network
from pathlib import Path

import pytest

from kbpg.common.errors import UsageError
from kbpg.drills.lab.docker import (
    DEFAULT_SUBNETS,
    FORBIDDEN_SUBNET,
    assign_host_addresses,
    choose_subnet,
    lab_id,
    parse_subnet,
)

SUBNET = IPv4Network("172.29.77.0/24")


def test_hosts_have_the_last_octets_of_the_shipped_inventory() -> None:
    assert [(h.container, h.role, h.address) for h in assign_host_addresses(SUBNET)] == [
        ("kbpg-db-master-01", "db", "172.29.77.120"),
        ("kbpg-db-slave-01", "db", "172.29.77.121"),
        ("kbpg-db-slave-02", "db", "172.29.77.122"),
        ("kbpg-haproxy-01", "proxy", "172.29.77.11"),
        ("kbpg-haproxy-02", "proxy", "172.29.77.12"),
    ]


def test_extra_hosts_get_unused_addresses() -> None:
    extra = assign_host_addresses(SUBNET, ["spare-01", "spare-02"], taken={"172.29.77.200"})[5:]
    assert [(h.name, h.role, h.address) for h in extra] == [
        ("spare-01", "extra", "172.29.77.201"),
        ("spare-02", "extra", "172.29.77.202"),
    ]


def test_too_many_extra_hosts_are_refused() -> None:
    with pytest.raises(UsageError, match="no free address for the extra host h55"):
        assign_host_addresses(SUBNET, [f"h{n}" for n in range(56)])


def test_new_lab_uses_the_first_free_default_subnet() -> None:
    assert choose_subnet(None, []) == SUBNET
    assert choose_subnet(None, [IPv4Network("172.29.0.0/16")]) == DEFAULT_SUBNETS[1]
    assert choose_subnet(None, [IPv4Network("172.16.0.0/12")]) == DEFAULT_SUBNETS[3]


def test_no_free_default_subnet_suggests_the_subnet_option() -> None:
    with pytest.raises(UsageError, match="all default lab subnets are in use") as caught:
        choose_subnet(None, DEFAULT_SUBNETS)
    assert caught.value.hint == "specify another with --subnet"


def test_default_subnets_avoid_the_default_inventory_network() -> None:
    assert not any(subnet.overlaps(FORBIDDEN_SUBNET) for subnet in DEFAULT_SUBNETS)


@pytest.mark.parametrize(
    ("wanted", "message"),
    [
        ("10.0.0.0/24", "cannot use 10.0.0.0/24, which is the default inventory's network"),
        ("8.8.8.0/24", "must be a private /24"),
        ("172.29.77.0/25", "must be a private /24"),
        ("172.29.0.0/16", "must be a private /24"),
        ("172.20.5.0/24", "172.20.5.0/24 overlaps 172.20.0.0/16"),
    ],
)
def test_subnets_that_are_refused(wanted: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        choose_subnet(IPv4Network(wanted), [IPv4Network("172.20.0.0/16")])


def test_free_private_subnet_is_accepted() -> None:
    assert choose_subnet(IPv4Network("172.21.9.0/24"), [SUBNET]) == IPv4Network("172.21.9.0/24")


@pytest.mark.parametrize("text", ["", "172.29.77.0/33", "172.29.77.5/24", "lab", "fd00::/64"])
def test_invalid_subnet_is_rejected(text: str) -> None:
    with pytest.raises(UsageError, match="invalid subnet"):
        parse_subnet(text)


def test_lab_id_is_derived_from_the_absolute_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert lab_id(Path(".lab")) == lab_id(tmp_path / ".lab")
    assert lab_id(tmp_path / ".lab") != lab_id(tmp_path / "other")
