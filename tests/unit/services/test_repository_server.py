"""The configuration of pgBackRest's server on the repository host."""

import configparser

from tests.fakes.small_cluster import context

from kbpg.capabilities.backup.services.pgbackrest import render_backup_files


def test_a_client_that_loses_power_holds_the_archive_lock_for_at_most_two_minutes():
    given = context("backup: {repositories: [{type: host}], encrypt: false}\n")
    config = configparser.ConfigParser(strict=False)
    config.read_string(
        render_backup_files(given, given.inventory.repository_host)["pgbackrest.conf"].decode()
    )
    idle, interval, count = (
        config.getint("global", f"tcp-keep-alive-{name}") for name in ("idle", "interval", "count")
    )
    assert idle + interval * count <= 120
