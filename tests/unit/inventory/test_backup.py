"""The `backup:` section: its valid keys and values, and what is derived from them."""

import pytest

from kbpg.common.errors import InventoryError
from kbpg.inventory.load import parse
from kbpg.inventory.model import Inventory

HOSTS = """
cluster: {name: shop}
db: [{name: a, address: 10.0.0.1}, {name: b, address: 10.0.0.2}, {name: c, address: 10.0.0.3}]
proxies: [{name: d, address: 10.0.0.4}, {name: e, address: 10.0.0.5}]
"""
FINGERPRINT = "SHA256:" + "A" * 43


def made(*repositories: str, more: str = "") -> Inventory:
    entries = "".join(f"\n    - {{{each}}}" for each in repositories)
    return parse(f"{HOSTS}\nbackup:\n  repositories:{entries}\n  {more}\n", "inventory.yaml")


def at(value: str) -> tuple[str, ...]:
    backup = made("type: host", more=f"at: {value}").backup
    assert backup
    return backup.at


def test_an_inventory_without_the_section_has_no_backups() -> None:
    for text in (HOSTS, f"{HOSTS}\nbackup:\n", f"{HOSTS}\nbackup: null\n"):
        inventory = parse(text, "inventory.yaml")
        assert inventory.backup is None
        assert inventory.repository_host is None


def test_the_repository_host_defaults_to_the_last_proxy() -> None:
    for repository, name in (("type: host", "e"), ("type: host, host: d", "d")):
        host = made(repository).repository_host
        assert host
        assert host.name == name
    assert made("type: directory, path: /srv/backup").repository_host is None


def test_each_repository_type_is_accepted_with_its_required_keys() -> None:
    needed = {
        "directory": "path: /srv/backup",
        "sftp": f"address: nas, path: /home/keeper/pg, user: keeper, key: id, fingerprint: '{FINGERPRINT}'",
        "s3": "address: s3.eu-west-1.amazonaws.com, bucket: shop-backups, region: eu-west-1",
        "azure": "account: shop, bucket: backups",
        "gcs": "bucket: shop_backups, key: ~/gcs.json",
    }
    for kind, keys in needed.items():
        backup = made(f"type: {kind}, {keys}").backup
        assert backup
        assert backup.repositories[0].type == kind


def test_an_sftp_repository_takes_only_one_fingerprint() -> None:
    keys = f"address: nas, path: /pg, user: keeper, key: id, fingerprint: ['{FINGERPRINT}', '{FINGERPRINT}']"
    with pytest.raises(
        InventoryError, match="fingerprint: expected only one: that of the server's ECDSA key"
    ):
        made(f"type: sftp, {keys}")


@pytest.mark.parametrize(
    ("written", "read"),
    [
        ("12:30", ("12:30",)),
        ("02:00", ("02:00",)),
        ("2:00", ("02:00",)),
        ("'23:59'", ("23:59",)),
        ("[14:00, 02:00, 2:00]", ("02:00", "14:00")),
    ],
)
def test_times_of_day_are_read_with_and_without_quotes(written: str, read: tuple[str, ...]) -> None:
    assert at(written) == read


@pytest.mark.parametrize(
    "written", ["24:00", "2", "750", "02:60", "2am", "02:00+01", "[]", "{a: 1}", "[[02:00]]"]
)
def test_an_invalid_time_of_day_is_refused(written: str) -> None:
    with pytest.raises(InventoryError, match=r"backup\.at: expected a time of day in UTC"):
        at(written)


def test_intervals_are_days_or_seconds() -> None:
    backup = made("type: host", more="full_every: 1d\n  keep: 2592000\n  restore_test_every: 0").backup
    assert backup
    assert (backup.full_every, backup.keep, backup.restore_test_every) == (86400, 30 * 86400, 0)
