"""A db host's key ruins the bucket. Its settings, its policy and the recovery are those of docs/object-lock.md."""

import re
import secrets
import shlex
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest
from tests.lab import s3
from tests.lab.backups import PROXY, REPOSITORY, REPOSITORY_HOST, until
from tests.lab.harness import DB

pytestmark = pytest.mark.layout("backup")

MANUAL = (Path(__file__).parents[3] / "docs/object-lock.md").read_text()
POLICY = re.search(r"```json\n(.*?)```", MANUAL, re.DOTALL)[1]
BUCKET = "kb-backups"
RESTORE_TEST = """
echo '{"repository": 2}' | docker exec -i pgbackrest python3 /etc/pgbackrest/backup.py start-job test
"""
READ_BACKUP_KEY = "grep cipher-pass /opt/keybuzz/backup/repo1.conf"
FORBIDDEN = (
    f"mc rm --recursive --force --versions store/{BUCKET}",
    f"mc rm --recursive --force --versions --bypass store/{BUCKET}",
    f"mc retention clear --default store/{BUCKET}",
    f"mc version suspend store/{BUCKET}",
    f"mc ilm rule add --noncurrent-expire-days 1 store/{BUCKET}",
    f"mc rb --force store/{BUCKET}",
)
# More than 1000 new files push the info files off the first page of a listing
OVERWRITE = f"""
mc mirror --quiet store/{BUCKET} junk
for stanza in junk/keybuzz/backup/*; do seq -f "$stanza/0-%g" 1001 | xargs touch; done
mkdir junk/keybuzz/backup/keybuzz-1
touch junk/keybuzz/backup/keybuzz-1/backup.info
find junk -type f | while read -r file; do echo ransom > "$file"; done
mc cp --quiet --md5 --recursive junk/ store/{BUCKET}
"""


def commands(heading, program, replacements):
    section = MANUAL.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    for example, value in replacements.items():
        section = section.replace(example, value)
    return re.findall(rf"^ *({program} .*)", section, re.MULTILINE)


def follow(cluster, heading, replacements):
    return [cluster.json(*shlex.split(line)[1:]) for line in commands(heading, "kbpg", replacements)]


def create_key(server, policy):
    name, secret = f"key{secrets.token_hex(4)}", secrets.token_hex(16)
    server.run_client(
        f"echo {shlex.quote(policy)} > policy.json; mc admin policy create store {name} policy.json;"
        f"mc admin user add store {name} {secret}; mc admin policy attach store {name} --user {name}"
    )
    return name, secret


def add_bucket(server, cluster, bucket):
    server.run_client("\n".join(commands("Set up the bucket", "mc", {BUCKET: bucket})))
    server.add_to_inventory(cluster, bucket, create_key(server, POLICY.replace(BUCKET, bucket)))


def await_protection(cluster, label=""):
    def is_protected():
        seen = cluster.findings().get("backup-lock", {}).get("seen", "")
        print(seen)
        return re.match(f"protected for 30.0 more days: backup {label}.* in compliance mode", seen)

    until(is_protected, 120, "diagnose to report the lock")


def backups_on_s3(cluster):
    return [each for each in cluster.json("backup", "list")["backups"] if each["repository"] == "s3"]


def repository_time():
    """Return a time between what was and what will be uploaded. pgBackRest compares whole seconds."""
    now = datetime.now(UTC)
    time.sleep(1)
    return now.isoformat()


def expire_a_backup_and_restore_from_it(cluster, table):
    (first,) = backups_on_s3(cluster)
    target = cluster.now()
    cluster.insert(table, 2)
    cluster.json("switchover")
    cluster.await_streaming(90)
    cluster.back_up("--full")
    times = {"2026-12-24 08:30": repository_time(), "2026-12-24 08:00": target}
    cluster.json("backup", "expire", "--keep-full", "1")
    (kept,) = backups_on_s3(cluster)

    listed, restored = follow(cluster, "Read the repository as it was", times | {"orders": table})

    assert {first["backup"], kept["backup"]} <= {each["backup"] for each in listed["backups"]}
    assert cluster.rows(f"{restored['schema']}.{table}") == [1]
    await_protection(cluster, kept["backup"])


def ruin_the_bucket(server, key):
    for command in FORBIDDEN:
        server.run_client(f"! {command}", key)
    server.run_client(OVERWRITE, key)
    server.run_client(f"mc rm --recursive --force store/{BUCKET}", key)


def test_every_archived_row_survives_a_stolen_key(cluster, clone):
    server = s3.S3Server(cluster)
    add_bucket(server, cluster, BUCKET)
    table = cluster.create_table(1)
    cluster.apply()
    until(lambda: backups_on_s3(cluster), 120, "the first backup")
    expire_a_backup_and_restore_from_it(cluster, table)
    cluster.sh(cluster.replicas()[0], RESTORE_TEST)
    until(lambda: backups_on_s3(cluster)[-1]["proven"], 120, "the restore test")
    cluster.sql(f"insert into {table} select generate_series(3, 1000)")
    cluster.archive()
    # After a month, only the copy of this file is locked
    server.run_client(f"mc rm store/{BUCKET}/keybuzz/archive/keybuzz-{cluster.identifier()}/archive.info")
    examples = {"2026-12-24 08:30": repository_time(), "../old/inventory.yaml": str(cluster.inventory)}

    stolen = cluster.sh(DB[0], "sed -n 's/^repo2-s3-key.*=//p' /opt/keybuzz/backup/repo2.conf").split()
    backup_key = cluster.sh(DB[0], READ_BACKUP_KEY)
    ruin_the_bucket(server, stolen)
    cluster.erase(*DB, PROXY)
    cluster.sh(REPOSITORY_HOST, f"docker rm -f haproxy pgbouncer pgbackrest; rm -r {REPOSITORY}")

    runbook = "Recover from a compromised db host"
    server.run_client(f"mc admin user remove store {stolen[0]}")
    reader = create_key(server, POLICY.replace(', "s3:PutObject", "s3:DeleteObject"', ""))
    file = cluster.directory / "credentials/postgres.env"
    file.write_text(file.read_text().replace(stolen[0], reader[0]).replace(stolen[1], reader[1]))
    versions = server.run_client(*commands(runbook, "mc", {}))
    assert re.search(r" DEL \S+\.history\.copy", versions)
    clone.set("backup", repositories=[])
    add_bucket(server, clone, "kb-new")
    follow(clone, runbook, examples)
    server.run_client(f"mc admin user remove store {reader[0]}")

    clone.assert_rows_on_every_node(table, list(range(1, 1001)))
    assert not clone.accepted(cluster.logins())
    assert clone.sh(DB[0], READ_BACKUP_KEY) != backup_key
    clone.insert(table, 1001)
    assert clone.restored_rows(table, "latest") == list(range(1, 1002))
    await_protection(clone)
    clone.assert_healthy()
