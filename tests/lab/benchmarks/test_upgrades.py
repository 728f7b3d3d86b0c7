"""The time and memory of the verification, and how long clients wait at a cutover."""

import time
from contextlib import suppress
from pathlib import Path

import pytest
from tests.lab.backups import sampling
from tests.lab.migration import writing

from upgrade import fill

pytestmark = [pytest.mark.benchmark, pytest.mark.postgresql_16]

UPGRADE = ("upgrade", "--to", "18")


@pytest.fixture
def logical(bare):
    bare.edit(failover="tolerant")
    bare.set("postgresql", parameters={"wal_level": "logical"})
    bare.apply()
    return bare


def private_megabytes():
    """Return the memory of the agent, and of the largest backend of the superuser, without shared buffers."""
    found = {b"python3\0/tmp/kbpg-migration.zip": 0, b"postgres: keybuzz: kb_admin": 0}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, IndexError):
            for name in filter((process / "cmdline").read_bytes().startswith, found):
                size = int((process / "status").read_text().partition("RssAnon:")[2].split()[0]) >> 10
                found[name] = max(found[name], size)
    return tuple(found.values())


def measure_verification(lab):
    lab.json("upgrade", "prepare", "--to", "18", "--skip-checksums")
    size = lab.one(lab.proxies[0], 5432, "select pg_size_pretty(pg_database_size('keybuzz'))")
    with writing(lab) as clients, sampling(private_megabytes, 0.5) as samples:
        started = time.monotonic()
        ran = lab.kbpg("upgrade", "prepare", "--to", "18", timeout=900)
        seconds = time.monotonic() - started
    agent, backend = map(max, zip(*samples, strict=True))
    print(
        f"{ran.output}{size}: {seconds:.1f} s, agent {agent} MB, backend {backend} MB, wait {clients.longest:.2f} s"
    )
    assert (ran.code, clients.errors) == (0, [])


@pytest.mark.parametrize(("gigabytes", "tables"), [(0.5, 10), (0, 5000)])
def test_cutover(logical, gigabytes, tables):
    fill(logical, gigabytes, tables)
    measure_verification(logical)
    pauses = []
    with writing(logical) as clients:
        for words in (UPGRADE, ("upgrade", "undo")):
            clients.reset()
            pauses.append(max(logical.json(*words)["waited"].values()))
            clients.check()
            print(f"{' '.join(words)}: pause {pauses[-1]:.2f} s, longest wait {clients.longest:.2f} s")
            assert clients.errors == []
    assert max(pauses) < 1


def test_verification_of_5_gigabytes(logical):
    fill(logical, 5, 10)
    measure_verification(logical)
