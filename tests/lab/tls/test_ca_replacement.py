"""`kbpg credentials replace-ca` at one site."""

import shutil
from datetime import UTC, datetime, timedelta

import psycopg
import pytest
from tests.lab.ca_replacement import (
    FINISH,
    REPLACE,
    accepts_client,
    assert_does_not_verify,
    assert_only_new_files,
    assert_verifies,
    copy_pki,
)
from tests.lab.commands import assert_no_secrets, assert_row_on, run, write_row
from tests.lab.harness import DB, HOSTS, PROXIES
from tests.lab.load import no_client_errors
from tests.lab.shared_changes import CERTIFICATE_ROLE
from tests.lab.snapshots import BACKUP
from tests.lab.tls.test_certificates import expire

from kbpg.common.secret import Secret
from kbpg.credentials.certificates.issuing import CA_LIFETIME, certificate_pem, create_ca_certificate
from kbpg.credentials.certificates.parsing import common_name, parse_certificates, parse_private_key


@pytest.mark.layout("etcd")
def test_a_lost_ca_is_replaced_under_load_with_etcd_and_backups(bare, tmp_path):
    bare.edit(
        failover="fast",
        backup=BACKUP | {"stream_wal": True},
        monitoring={"server": PROXIES[0]},
        query_history={},
    )
    bare.edit(roles=[*bare.settings["roles"], CERTIFICATE_ROLE])
    run(bare, "apply-all")
    client = bare.json("access", "issue", "service", str(tmp_path / "service"))
    old = copy_pki(bare, tmp_path / "old")
    for name in ("ca.key", "kbpg.crt", "kbpg.key", f"{DB[1]}.crt", f"{DB[1]}.key"):
        (bare.ca.parent / name).unlink()
    assert "ca-key-missing" in bare.findings()
    with no_client_errors(bare):
        output = run(bare, *REPLACE).output
        bundle = shutil.copy(bare.ca, tmp_path / "bundle.crt")
        assert_verifies(bare, old / "ca.crt")
        run(bare, "switchover")
        output += run(bare, *FINISH).output
    assert_verifies(bare, bundle)
    assert_does_not_verify(bare, old / "ca.crt")
    assert_only_new_files(bare, old)
    for host, port in [*((name, port) for name in DB for port in (8008, 2379)), (PROXIES[-1], 8432)]:
        assert accepts_client(bare, host, port, bare.ca.parent), (host, port)
        assert not accepts_client(bare, host, port, old), (host, port)
    login = f"host={bare.addresses[PROXIES[0]]} port=6432 dbname=keybuzz user=service sslmode=verify-full"
    login += f" sslrootcert={bare.ca} sslcert={client['sslcert']} sslkey={client['sslkey']}"
    psycopg.connect(login).close()
    run(bare, "backup", "check")
    run(bare, "plan")
    assert_no_secrets(bare, {"output": output})


def test_it_resumes_and_other_commands_work_at_each_stage(cluster, tmp_path):
    old = copy_pki(cluster, tmp_path / "old")
    with no_client_errors(cluster):
        cluster.interrupt("replace-ca.trust", *REPLACE)
        assert "ca-replacement-unfinished" in cluster.findings()
        cluster.interrupt("replace-ca.issue", *FINISH)
        run(cluster, "switchover")
        run(cluster, "apply-all")
        cluster.interrupt("replace-ca.retire", *FINISH)
        run(cluster, "plan", code=3)
        run(cluster, *FINISH)
    assert_only_new_files(cluster, old)
    assert not any(accepts_client(cluster, name, 8008, old) for name in DB)
    cluster.assert_healthy()
    new = cluster.ca.parent.rename(tmp_path / "new")
    shutil.copytree(old, cluster.ca.parent)
    assert "the CA was replaced by" in run(cluster, "apply-all", code=1).err
    shutil.copytree(new, cluster.ca.parent, dirs_exist_ok=True)


@pytest.mark.layout("etcd")
def test_an_expired_ca_is_replaced_at_once(cluster, tmp_path):
    write_row(cluster)
    for name in ("kbpg", *HOSTS):
        expire(cluster, name)
    key = parse_private_key(Secret((cluster.ca.parent / "ca.key").read_text()))
    name = common_name(parse_certificates(cluster.ca.read_bytes())[0])
    created = datetime.now(UTC) - CA_LIFETIME - timedelta(days=1)
    expired = create_ca_certificate(key, name.removeprefix("kbpg "), created)
    cluster.ca.write_bytes(certificate_pem(expired))
    overwrite = f"printf %s '{cluster.ca.read_text()}' | tee $(find /opt/keybuzz -path '*/tls/ca.crt')"
    cluster.everywhere(f"{overwrite}; docker restart $(docker ps -q)")
    old = copy_pki(cluster, tmp_path / "old")

    assert "replace-ca" in run(cluster, "plan", code=2).err
    run(cluster, *REPLACE, "--yes")
    assert_verifies(cluster, cluster.ca)
    assert_only_new_files(cluster, old)
    assert_row_on(cluster, *DB)
    run(cluster, "plan")
