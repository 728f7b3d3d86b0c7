"""Renewal reaches every service, and recovers a cluster whose certificates have all expired."""

from datetime import UTC, datetime, timedelta

from tests.lab.backups import MARKS, SCHEDULER_TIMEOUT, new_cluster, until
from tests.lab.conftest import DB, HOSTS, PROXIES

from kbpg.credentials import certificates
from kbpg.secret import Secret

pytestmark = MARKS


def everything(settings):
    settings["backup"]["stream_wal"] = True
    settings["monitoring"] = {}


def expire(lab, name):
    """Replace a certificate, on the controller and on its host, with one that expired yesterday."""
    pki = lab.ca.parent
    key, ca_key = (
        certificates.parse_private_key(Secret((pki / f"{n}.key").read_text())) for n in (name, "ca")
    )
    old, ca = (certificates.parse_certificates((pki / f"{n}.crt").read_bytes())[0] for n in (name, "ca"))
    purpose = certificates.CertificateRequirements(
        certificates.subject_alt_names(old), tuple(certificates.extended_key_usages(old))
    )
    issued = datetime.now(UTC) - certificates.LEAF_LIFETIME - timedelta(days=1)
    pem = certificates.certificate_pem(
        certificates.issue_leaf_certificate(key, name, purpose, ca, ca_key, issued)
    ).decode()
    (pki / f"{name}.crt").write_text(pem)
    if name in HOSTS:
        lab.sh(
            name,
            f"""set -e; cd /opt/keybuzz
            for file in $(find . -path '*/tls/server.crt'); do printf %s '{pem}' > "$file"; done
            [ ! -e haproxy ] || cat pgbouncer/tls/server.crt pgbouncer/tls/server.key > haproxy/tls/server.pem""",
        )


def test_renewal_covers_every_service(lab):
    cluster = new_cluster(lab, everything)
    cluster.ok("credentials", "renew-tls")
    cluster.ok("plan")


def test_renewal_recovers_from_expiry(lab, speed_limit):
    cluster = new_cluster(lab, everything)
    table = cluster.create_table(1)
    for name in ("kbpg", *HOSTS):
        expire(lab, name)
    lab.everywhere("docker restart $(docker ps -q)")
    until(lambda: not cluster.accepts(*application(lab), port=6432), 30, "the outage")
    findings = cluster.findings()
    assert next(iter(findings)) == "certificate-expires"
    assert not {"patroni-silent", "pgbouncer-silent", "no-leader"} & findings.keys()

    ran = cluster.ok("credentials", "renew-tls")
    print(f"recovered in {ran.seconds:.1f} s")
    speed_limit(ran.seconds, 60)

    for proxy in PROXIES:
        lab.connect(proxy, 6432, sslmode="verify-full", sslrootcert=str(lab.ca)).close()
    cluster.insert(table, 2)
    for host in DB:
        cluster.await_rows_on(host, table, [1, 2])
    cluster.ok("plan")
    assert cluster.restored_rows(table, "latest") == [1, 2]
    until(lambda: cluster.run("diagnose").code == 0, SCHEDULER_TIMEOUT, "a healthy cluster")


def application(lab):
    return lab.credentials["POSTGRES_APP_USER"], lab.credentials["POSTGRES_APP_PASS"]
