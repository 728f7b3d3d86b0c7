"""Recovery from expired certificates."""

from datetime import UTC, datetime, timedelta

import psycopg
import pytest
from tests.lab.commands import assert_row_on, run, write_row
from tests.lab.harness import DB, HOSTS, PROXIES

from kbpg.common.secret import Secret
from kbpg.credentials.certificates.issuing import LEAF_LIFETIME, certificate_pem, issue_leaf_certificate
from kbpg.credentials.certificates.parsing import (
    CertificateRequirements,
    extended_key_usages,
    parse_certificates,
    parse_private_key,
    subject_alt_names,
)


@pytest.mark.keeps_cluster
def test_renewal_recovers_the_cluster_after_all_certificates_have_expired(cluster):
    write_row(cluster)
    for name in ("kbpg", *HOSTS):
        expire(cluster, name)
    cluster.sh(DB[0], "docker kill patroni")  # leaves postmaster.pid behind
    cluster.everywhere("docker restart $(docker ps -aq)")
    findings = cluster.findings()
    assert next(iter(findings)) == "certificate-expires"
    assert not {"patroni-silent", "pgbouncer-silent", "no-leader"} & findings.keys()

    run(cluster, "credentials", "renew-tls")
    assert_verified_tls(cluster)
    assert_row_on(cluster, *DB)


def assert_verified_tls(lab):
    for proxy in PROXIES:
        for port in (5432, 6432):
            assert lab.one(
                proxy, port, "select pg_current_xact_id()", sslmode="verify-full", sslrootcert=str(lab.ca)
            )
            with pytest.raises(psycopg.OperationalError, match=r"no encryption|SSL required"):
                lab.connect(proxy, port, sslmode="disable")
    run(lab, "plan")


def expire(lab, name):
    """Replace a certificate, on the controller and on its host, with one that expired yesterday."""
    pki = lab.ca.parent
    key, ca_key = (parse_private_key(Secret((pki / f"{n}.key").read_text())) for n in (name, "ca"))
    old, ca = (parse_certificates((pki / f"{n}.crt").read_bytes())[0] for n in (name, "ca"))
    purpose = CertificateRequirements(subject_alt_names(old), tuple(extended_key_usages(old)))
    issued = datetime.now(UTC) - LEAF_LIFETIME - timedelta(days=1)
    pem = certificate_pem(issue_leaf_certificate(key, name, purpose, ca, ca_key, issued)).decode()
    (pki / f"{name}.crt").write_text(pem)
    if name in HOSTS:
        lab.sh(
            name,
            f"""set -e; cd /opt/keybuzz
            for file in $(find . -path '*/tls/server.crt'); do printf %s '{pem}' > "$file"; done
            [ ! -e haproxy ] || cat pgbouncer/tls/server.crt pgbouncer/tls/server.key > haproxy/tls/server.pem""",
        )
