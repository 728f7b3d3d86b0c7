"""A user's own archive_command and backups, with a package added to the image, as in docs/backup.md."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from tests.lab.conftest import DB, HOSTS, Lab, backing_up

pytestmark = [pytest.mark.lab, pytest.mark.faults, pytest.mark.timeout(1200)]

DIRECTORY = "/srv/backup"
CONFIG = f"""\
[global]
repo1-path={DIRECTORY}/repo
repo1-retention-full=2
log-level-file=off
lock-path=/tmp

[keybuzz]
pg1-path=/var/lib/postgresql/data/pgdata
pg1-socket-path=/run/postgresql
pg1-user=kb_admin
"""
PGBACKREST = f"pgbackrest --config={DIRECTORY}/pgbackrest.conf --stanza=keybuzz"
IN_PATRONI = "docker exec --user 999:999 patroni"
IMAGE = "patroni-pg16-raft:latest"


def archiving(settings: dict[str, Any]) -> None:
    mounting(settings)
    settings["postgresql"].setdefault("parameters", {}).update(
        archive_mode="on", archive_command=f"{PGBACKREST} archive-push %p"
    )


def mounting(settings: dict[str, Any]) -> None:
    settings.setdefault("build", {})["packages"] = ["pgbackrest"]
    settings.setdefault("postgresql", {})["mounts"] = [DIRECTORY]


def psql(lab: Lab, host: str, query: str) -> str:
    return lab.sh(host, f'{IN_PATRONI} psql --username=kb_admin --dbname=keybuzz -Atc "{query}"').strip()


@pytest.fixture(scope="module")
def archived(converged: Lab) -> Iterator[Path]:
    """An applied inventory with its own archive_command, and a first backup on the primary."""
    lab = converged
    path = lab.edited(lab.directory / "archive.yaml", archiving)
    try:
        missing = lab.kbpg("apply-all", inventory=path)
        assert missing.code != 0
        assert f"mounts: missing directory for postgresql.mounts or backup: {DIRECTORY}" in missing.output
        assert lab.kbpg("plan").code == 0, "nothing was changed"

        lab.everywhere(f"install -d -o 999 -g 999 -m 0700 {DIRECTORY}", DB)
        lab.everywhere(f"cat > {DIRECTORY}/pgbackrest.conf <<'E'\n{CONFIG}E\nchown 999:999 {DIRECTORY}/*", DB)
        lab.apply(path, timeout=900)
        assert lab.kbpg("plan", inventory=path).code == 0
        leader = lab.leader()
        for command in ("stanza-create", "check", "backup --type=full"):
            lab.sh(leader, f"{IN_PATRONI} {PGBACKREST} {command}")
        yield path
    finally:
        lab.apply()
        lab.everywhere(f"rm -rf {DIRECTORY} /srv/restored /opt/keybuzz/backup", HOSTS)
        path.unlink()
    assert lab.kbpg("diagnose").code == 0


def last_time_with_table(lab: Lab, leader: str, table: str) -> str:
    """Return the last point in time at which `table` existed. All WAL up to its removal is archived."""
    (stanza,) = json.loads(lab.sh(leader, f"{IN_PATRONI} {PGBACKREST} info --output=json"))
    assert stanza["status"]["message"] == "ok"
    # pgBackRest records whole seconds, and restores only a backup that ended in an earlier second than the target
    past = f"select now() >= to_timestamp({stanza['backup'][0]['timestamp']['stop']} + 1)"
    lab.until(lambda: psql(lab, leader, past) == "t", 10, "a second after the backup")
    psql(lab, leader, f"create table public.{table} as select 7 as seven")
    moment = psql(lab, leader, "select now()")
    psql(lab, leader, f"drop table public.{table}")
    segment = psql(lab, leader, "select pg_walfile_name(pg_switch_wal())")
    done = f"select last_archived_wal >= '{segment}' from pg_stat_archiver"  # noqa: S608
    lab.until(lambda: psql(lab, leader, done) == "t", 30, "an archived segment")
    return moment


@contextmanager
def restored(lab: Lab, host: str, moment: str) -> Iterator[Callable[[str], str]]:
    """Restore a copy to that point in time, following docs/backup.md, and return a function that queries it."""
    data = f"--volume /srv/restored:/var/lib/postgresql/data --volume {DIRECTORY}:{DIRECTORY}:ro --tmpfs /tmp"
    alone = f"--network none --user 999:999 --tmpfs /run/postgresql:uid=999,gid=999 {data} {IMAGE}"
    lab.sh(host, "rm -rf /srv/restored; install -d -o 999 -g 999 -m 0700 /srv/restored /srv/restored/pgdata")
    target = f"--type=time --target='{moment}' --target-action=promote"
    lab.sh(host, f"docker run --rm {alone} {PGBACKREST} restore {target} --archive-mode=off")
    options = "-c listen_addresses= -c shared_buffers=128MB -c ssl=off -c synchronous_standby_names="
    lab.sh(
        host,
        f"docker run --detach --name restored {alone} postgres -D /var/lib/postgresql/data/pgdata {options}",
    )

    def ask(query: str) -> str:
        inside = "docker exec --user 999:999 restored psql --username=kb_admin --dbname=keybuzz -Atc"
        return lab.sh(host, f'{inside} "{query}" || true').strip()

    try:
        lab.until(lambda: ask("select pg_is_in_recovery()") == "f", 60, "the end of the recovery")
        yield ask
    finally:
        lab.sh(host, "docker rm -f restored")


def test_point_in_time_recovery(converged: Lab, archived: Path) -> None:
    leader = converged.leader()
    moment = last_time_with_table(converged, leader, "pitr")
    with restored(converged, leader, moment) as ask:
        assert ask("select seven from public.pitr") == "7"
    assert psql(converged, leader, "select to_regclass('public.pitr') is null") == "t"


def test_diagnose_reports_a_failing_archive_command(converged: Lab, archived: Path) -> None:
    """The pending WAL is archived once the command works again."""
    lab, leader = converged, converged.leader()
    lab.sh(leader, f"chmod 0000 {DIRECTORY}/repo")
    psql(lab, leader, "select pg_switch_wal() from pg_logical_emit_message(true, 'x', 'x')")

    def named() -> bool:
        found = json.loads(lab.kbpg("diagnose", "--json", inventory=archived).out)["findings"]
        return [each["host"] for each in found if each["id"] == "archive-failing"] == [leader]

    lab.until(named, 60, "archive-failing")
    lab.sh(leader, f"chmod 0750 {DIRECTORY}/repo")
    lab.until(lambda: lab.kbpg("diagnose", inventory=archived).code == 0, 120, "an archive that works again")


def test_old_repository_is_restorable_after_migrating_to_kbpg_backups(converged: Lab, archived: Path) -> None:
    lab, led = converged, converged.leader()
    moment = last_time_with_table(lab, led, "former")

    def both(settings: dict[str, Any]) -> None:
        archiving(settings)
        backing_up(settings)

    path = lab.edited(lab.directory / "takes-over.yaml", both)
    refused = lab.kbpg("plan", inventory=path)
    assert refused.code == 2
    assert "postgresql.parameters.archive_command: remove it" in refused.err

    def instead(settings: dict[str, Any]) -> None:
        mounting(settings)
        backing_up(settings)

    lab.edited(path, instead)
    planned = lab.kbpg("plan", inventory=path)
    assert "archive_command" in planned.out
    lab.apply(path, timeout=600)
    try:
        made = lab.kbpg("backup", "--json", inventory=path)
        assert made.code == 0, made.output
        assert "archived" in lab.kbpg("backup", "check", inventory=path).out
        assert lab.kbpg("plan", inventory=path).code == 0
        assert lab.kbpg("diagnose", inventory=path).code == 0
        with restored(lab, led, moment) as ask:
            assert ask("select seven from public.former") == "7"
    finally:
        path.unlink()
