"""The check for weak subkeys in CHANGELOG.md, as printed, on repositories of the real pgBackRest."""

import base64
import subprocess
from pathlib import Path

import pytest
from tests.golden.pgbackrest_node import HOST, SFTP, running_node
from tests.golden.test_pgbackrest import NEWEST, OLDEST

pytestmark = [pytest.mark.docker, pytest.mark.timeout(900)]

AFFECTED, FIXED = OLDEST, NEWEST
CHANGELOG = Path(__file__).parents[2] / "CHANGELOG.md"
PATHS = {HOST: "/repository", SFTP: "/srv/sftp"}
OK = "WAL ok, backups ok"


@pytest.fixture(params=[AFFECTED, FIXED])
def node(request, tmp_path):
    with running_node(tmp_path, request.param) as node:
        yield node


def check(node):
    """Return the lines that the changelog's command prints, without the name of the cluster's own stanza."""
    section = CHANGELOG.read_text().partition("## Check for weak encryption subkeys")[2]
    command = section.split("```")[1].replace("--interactive pgbackrest", f"--interactive {node.name}")
    done = subprocess.run(["sh", "-c", command], capture_output=True, text=True, timeout=200, check=True)
    assert done.stderr == ""
    return done.stdout.replace(f", {stanza(node)}:", ":").splitlines()


def stanza(node):
    return node.agent("print(repo.stanza)")


def set_subkey(node, repository, kind, zero_bytes):
    """Rewrite an info file. Its checksum is then wrong, which `repo-get` does not verify."""
    subkey = base64.b64encode(bytes(zero_bytes).ljust(48, b"\xff")).decode()
    file = f"{PATHS[repository]}/{kind}/{stanza(node)}/{kind}.info"
    cipher = "openssl enc -aes-256-cbc -md sha1 -pass pass:the-backup-key"
    edit = f"""sed 's|^cipher-pass=.*|cipher-pass="{subkey}"|'"""
    node.sh(f"{cipher} -d -in {file} | {edit} > /tmp/info; {cipher} -in /tmp/info -out {file}")


def create_stanza_without_random_data(node, repository):
    """Reproduce the bug. TLS and SSH need random data too, so pgBackRest writes to the directory itself."""
    node.sh(f"""
        rm -r {PATHS[repository]}/*
        printf '%s\\n' openssl_conf=init [init] random=random [random] random=missing > /tmp/openssl.cnf
        OPENSSL_CONF=/tmp/openssl.cnf PGBACKREST_REPO1_CIPHER_PASS=the-backup-key \\
            pgbackrest --no-config --log-level-file=off --stanza={stanza(node)} --pg1-path="$PGDATA" \\
            --repo1-path={PATHS[repository]} --repo1-cipher-type=aes-256-cbc --no-online stanza-create""")


def test_each_subkey_is_weak_from_six_zero_bytes(node):
    assert check(node) == [f"repository 1: {OK}", f"repository 2: {OK}"]

    set_subkey(node, HOST, "archive", 6)
    set_subkey(node, HOST, "backup", 5)
    set_subkey(node, SFTP, "archive", 5)
    set_subkey(node, SFTP, "backup", 6)
    assert check(node) == ["repository 1: WAL WEAK, backups ok", "repository 2: WAL ok, backups WEAK"]


def test_earlier_clusters_of_this_name_are_checked_too(node):
    set_subkey(node, HOST, "archive", 48)
    name = stanza(node)
    for kind in ("archive", "backup"):
        node.sh(f"cd /repository/{kind}; cp -r {name} other-1; mv {name} kb-1")
    node.agent("repo.create_stanza()")
    assert check(node) == [
        "repository 1, kb-1: WAL WEAK, backups ok",
        f"repository 1: {OK}",
        f"repository 2: {OK}",
    ]


def test_a_subkey_that_cannot_be_read_is_unknown(node):
    node.sh("sed -i s/the-backup-key/another/ /etc/pgbackrest/repo1.conf")
    node.sh("rm /srv/sftp/archive/*/archive.info")
    assert check(node) == [
        "repository 1: WAL unknown, backups unknown",
        "repository 2: WAL unknown, backups ok",
    ]

    node.sh("rm -r /repository/*")
    node.sh("kill $(cat /tmp/sshd.pid)")
    assert check(node) == ["repository 1: unknown", "repository 2: unknown"]


def test_a_new_path_replaces_weak_subkeys_and_the_old_one_stays_restorable(tmp_path):
    def set_path(path):
        node.sh(f"sed -i 's|^repo2-path=.*|repo2-path={path}|' /etc/pgbackrest/repo2.conf")

    with running_node(tmp_path, AFFECTED) as node:
        create_stanza_without_random_data(node, SFTP)
        old_backup = node.back_up(repository=SFTP)
        node.use_client(FIXED)
        node.use_server(FIXED)
        assert check(node) == [f"repository 1: {OK}", "repository 2: WAL WEAK, backups WEAK"]

        set_path("/tmp/new")
        new_backup = node.back_up(repository=SFTP)
        assert check(node) == [f"repository 1: {OK}", f"repository 2: {OK}"]
        node.restore(new_backup, SFTP)

        set_path(PATHS[SFTP])
        node.restore(old_backup, SFTP)
