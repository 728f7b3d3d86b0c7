"""Convert this host's stopped data directory with `pg_upgrade`. Runs in a container with both versions."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from kbpg.common.durable import fsync
from kbpg.on_host.migration import fence
from kbpg.on_host.migration.messages import ConversionSettings
from kbpg.on_host.migration.server import ALLOW_DDL, Server
from kbpg.on_host.protocol import AgentError

DATA = Path(os.environ.get("PGDATA", "pgdata"))
NEW, REPLACED = DATA.with_name("pgdata.upgrading"), DATA.with_name("pgdata.upgraded")
"""The new version's directory until it is complete, and the old one's afterwards."""
SOCKETS, PORT = Path("/tmp"), "50432"  # noqa: S108 (private to the container)
LOG = SOCKETS / "postgresql.log"
NO_TIMEOUT = "--timeout=86400"
ISOLATED = (
    "listen_addresses=",
    "ssl=off",
    "archive_mode=off",
    "primary_conninfo=",
    "synchronous_standby_names=",
    "max_logical_replication_workers=0",
    "cron.launch_active_jobs=off",
    "session_replication_role=replica",
    f"{ALLOW_DDL}=on",
    "pg_stat_statements.track=none",
)
"""Settings with which a server contacts nothing, starts no job, and records no password verifier."""


def _run(argv: Sequence[str | Path], logs: Sequence[Path] = ()) -> str:
    done = subprocess.run(
        argv,
        cwd=SOCKETS,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        errors="replace",
        check=False,
    )
    if done.returncode:
        reports = [*logs, *NEW.glob("pg_upgrade_output.d/*/*.txt")]
        text = (
            done.stdout
            + done.stderr
            + "".join(each.read_text(errors="replace") for each in reports if each.exists())
        )
        lines = [line for line in text.splitlines() if line.strip() and not line.endswith(" ok")]
        for log in NEW.glob("pg_upgrade_output.d/*/log/pg_upgrade_dump_*.log"):  # the rollback removes them
            lines += [line for line in log.read_text(errors="replace").splitlines() if ": error: " in line]
        raise AgentError(f"{Path(argv[0]).name} failed", lines[-20:])
    return done.stdout


def _options(settings: Sequence[str]) -> str:
    return " ".join(f"-c {each}" for each in settings)


def _copy_temp_file_limit(old: Path, new: Path) -> None:
    """Keep the limit that initdb has given the old cluster, if any."""
    lines = old.read_bytes().splitlines() if old.exists() else []
    with new.open("ab") as file:
        file.writelines(line + b"\n" for line in lines if line.startswith(b"temp_file_limit"))


@dataclass(frozen=True)
class Conversion:
    settings: ConversionSettings

    def program(self, major: int, name: str = "") -> Path:
        return Path(f"/usr/lib/postgresql/{major}/bin", name)

    def initialize(self) -> None:
        """Create the new data directory. The old server may still be running."""
        lines = _run([self.program(self.settings.old, "pg_controldata"), DATA]).splitlines()
        control = {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}
        if control["Data page checksum version"] != "0":
            checksums = ["--data-checksums"]
        else:
            checksums = ["--no-data-checksums"] if self.settings.new >= 18 else []
        segment = int(control["Bytes per WAL segment"]) >> 20
        shutil.rmtree(NEW, ignore_errors=True)
        options = [
            "--encoding=UTF8",
            "--locale=C.UTF-8",
            "--auth-local=trust",
            "--auth-host=scram-sha-256",
            "--no-sync",
        ]
        _run(
            [
                self.program(self.settings.new, "initdb"),
                NEW,
                f"--username={self.settings.superuser}",
                f"--wal-segsize={segment}",
                *options,
                *checksums,
            ]
        )
        # A Patroni that finds no configuration in the consensus store stores this one
        (NEW / "patroni.dynamic.json").write_text(json.dumps(self.settings.config), encoding="utf-8")

    def promote_replica(self) -> str:
        """End the stopped replica's recovery and fence it. Return the LSN up to which it has the primary's WAL."""
        control: list[str | Path] = [
            self.program(self.settings.old, "pg_ctl"),
            f"--pgdata={DATA}",
            NO_TIMEOUT,
        ]
        options = _options((*ISOLATED, f"unix_socket_directories={SOCKETS}", f"port={PORT}"))
        _run([*control, f"--log={LOG}", f"--options={options}", "start"], [LOG])
        try:
            _run([*control, "promote"], [LOG])
            server = Server(
                {"host": str(SOCKETS), "port": PORT, "user": self.settings.superuser, "dbname": "postgres"}
            )
            server.main.run("select pg_drop_replication_slot(slot_name) from pg_replication_slots")
            fence.fence(server)
            timeline = server.main.value("select left(pg_walfile_name(pg_current_wal_lsn()), 8)")
        finally:
            _run([*control, "--mode=fast", "stop"], [LOG])
        history = (DATA / "pg_wal" / f"{timeline}.history").read_text(encoding="utf-8")
        return history.strip().splitlines()[-1].split()[1]

    def _copy_configuration(self) -> None:
        """Give the new directory the files that Patroni has written, so that it can start before Patroni."""
        described = _run([self.program(self.settings.new, "postgres"), "--describe-config"]).splitlines()
        known = {line.partition("\t")[0].lower() for line in described} - {"synchronous_standby_names"}
        lines = (DATA / "postgresql.conf").read_text(encoding="utf-8").splitlines(keepends=True)
        kept = [
            line
            for line in lines
            if (name := line.partition(" ")[0].lower()) in {*known, "include"} or "." in name
        ]
        if "max_active_replication_origins" in known:  # before 18, max_replication_slots was also this limit
            origins = self.settings.config["postgresql"]["parameters"].get("max_replication_slots", 10)
            with (NEW / "postgresql.conf").open("a", encoding="utf-8") as base:
                base.write(f"max_active_replication_origins = {int(origins)}\n")
        _copy_temp_file_limit(DATA / "postgresql.base.conf", NEW / "postgresql.conf")
        (NEW / "postgresql.conf").rename(NEW / "postgresql.base.conf")
        (NEW / "postgresql.conf").write_text("".join(kept), encoding="utf-8")
        for name in ("pg_hba.conf", "pg_ident.conf"):
            shutil.copyfile(DATA / name, NEW / name)
        for name in ("postgresql.conf", "postgresql.base.conf", "pg_hba.conf", "pg_ident.conf", "."):
            fsync(NEW / name)

    def upgrade(self) -> None:
        """Fill the new directory. After a failure the old one is usable, because the new one has never run."""
        parameters = self.settings.config["postgresql"]["parameters"]
        libraries = parameters.get("shared_preload_libraries", "").replace(" ", "")
        kept = [
            f"{name}={value}"
            for name, value in parameters.items()
            if name in ("max_locks_per_transaction", "max_connections", "cron.database_name")
        ]
        # pg_upgrade flushes the new directory at the end
        new = (*ISOLATED, *kept, f"shared_preload_libraries={libraries}", "fsync=off")
        argv: list[str | Path] = [
            self.program(self.settings.new, "pg_upgrade"),
            "--link" if self.settings.link else "--copy",
            f"--jobs={min(os.cpu_count() or 1, 8)}",
            f"--username={self.settings.superuser}",
            f"--socketdir={SOCKETS}",
            f"--old-bindir={self.program(self.settings.old)}",
            f"--old-datadir={DATA}",
            f"--old-options={_options((*ISOLATED, 'shared_buffers=32MB'))}",
            f"--new-datadir={NEW}",
            f"--new-options={_options(new)}",
        ]
        _run(argv)

    def replace_data_directory(self) -> None:
        self._copy_configuration()
        DATA.rename(REPLACED)
        NEW.rename(DATA)
        fsync(DATA.parent)
