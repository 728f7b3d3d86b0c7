"""A cluster with access rules, an LDAP server on the lab's network, and psql at two addresses."""

import shlex
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import psycopg
from tests.golden.containers import container, docker, wait_for
from tests.lab.commands import passwords
from tests.lab.harness import Lab

from kbpg.credentials.certificate_store import SubjectAltNames
from kbpg.credentials.certificates.issuing import (
    certificate_pem,
    create_ca_certificate,
    issue_leaf_certificate,
    key_pem,
    new_key,
)
from kbpg.credentials.certificates.parsing import SERVER, CertificateRequirements
from kbpg.drills.lab.images import ensure_base_images
from kbpg.drills.lab.lab import NETWORK
from kbpg.drills.lab.standin import DEBIAN, local_name

MAJOR = 18
"""The stand-in for PostgreSQL 16 has no LDAP."""
IMAGE = "kbpg-test-slapd"
DOCKERFILE = """\
FROM {base}
RUN apt-get update && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends slapd
"""
LDAP_PASSWORD = "only-in-the-directory"
PEOPLE = ("ann", "bob")
SLAPD_CONF = (
    "include /etc/ldap/schema/core.schema\nTLSCertificateFile /ldap/pem\nTLSCertificateKeyFile /ldap/pem\n"
    + "".join(
        f"database ldif\ndirectory /tmp\nsuffix uid={name},dc=lab\nrootdn uid={name},dc=lab\nrootpw {LDAP_PASSWORD}\n"
        for name in PEOPLE
    )
)
START = (
    "until [ -e /ldap/conf ]; do sleep 0.1; done; exec slapd -d none -f /ldap/conf -h 'ldaps:/// ldap:///'"
)
REFUSALS = (
    "pg_hba.conf",
    "login rejected",
    "authentication failed",
    "valid client certificate",
    "unknown ca",
    "no such user",
)
"""Any other error, such as a timeout, says nothing about the rules."""
CLOSED = ("SSL SYSCALL error", "server closed the connection", "unexpected eof while reading")
"""With TLS 1.3, the client is already sending when its certificate is rejected, and may miss the alert."""


@dataclass
class Clients:
    """`inside` is the address of the LDAP server's container, and `outside` this machine's."""

    lab: Lab
    directory: Path
    slapd: str
    inside: str
    outside: str

    @property
    def ldap(self):
        return {
            "servers": [self.inside],
            "user_dn": "uid={role},dc=lab",
            "ca_file": str(self.directory / "ca.crt"),
        }

    def password(self, role):
        name = "POSTGRES_APP_PASS" if role == "kb_app" else f"POSTGRES_ROLE_{role.upper()}_PASS"
        return f"user={role} password={passwords(self.lab)[name]}"

    def issue(self, role, name, *more):
        """Return a new certificate's id and libpq's options for it."""
        made = self.lab.json("access", "issue", role, str(self.directory / name), *more)
        return made["id"], f"user={role} sslcert={made['sslcert']} sslkey={made['sslkey']}"

    def admitted(self, address, attempts):
        """Return the keys of those `attempts`, each a host, port, database and login, that can run a query."""
        script = ""
        for host, port, database, login in attempts.values():
            words = (
                f"host={self.lab.addresses[host]} port={port} dbname={database} {login} connect_timeout=15"
            )
            words += f" sslmode=verify-full sslrootcert={self.lab.ca} gssencmode=disable"
            script += f"echo $(psql -XAtw {shlex.quote(words)} -c 'select 1' 2>&1 </dev/null)\n"
        network = f"container:{self.slapd}" if address == self.inside else "host"
        options = [
            "--network",
            network,
            "--user",
            "0",
            *(f"-v{p}:{p}:ro" for p in (self.directory, self.lab.ca)),
        ]
        ran = docker(
            "run",
            "--rm",
            "-i",
            *options,
            f"patroni-pg{MAJOR}-raft",
            "sh",
            stdin=script.encode(),
            deadline=120,
        )
        assert ran.returncode == 0, ran.stderr
        said = dict(zip(attempts, ran.stdout.decode().splitlines(), strict=True))
        odd = {
            key: text for key, text in said.items() if text != "1" and not any(r in text for r in REFUSALS)
        }
        odd = {
            k: text
            for k, text in odd.items()
            if not ("sslcert" in attempts[k][3] and any(c in text for c in CLOSED))
        }
        assert not odd, odd
        return {key for key, text in said.items() if text == "1"}

    def proxies_admitting(self, login, port=6432, address=None):
        attempts = {proxy: (proxy, port, "keybuzz", login) for proxy in self.lab.proxies}
        return len(self.admitted(address or self.outside, attempts))


@contextmanager
def clients_and_directory(lab, directory):
    lab.set("versions", postgresql=MAJOR, pgvector=ensure_base_images(print, MAJOR))
    if docker("image", "inspect", IMAGE).returncode:
        dockerfile = DOCKERFILE.format(base=local_name(DEBIAN))
        built = docker(
            "build", "--network", "host", "-t", IMAGE, "-", stdin=dockerfile.encode(), deadline=300
        )
        assert built.returncode == 0, built.stdout + built.stderr
    with container(IMAGE, ("sh", "-c", START), {}, f"-v{directory}:/ldap:ro", network=NETWORK) as slapd:
        docker("start", slapd)
        form = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
        inside = docker("inspect", "--format", form, slapd).stdout.decode().strip()
        _write_certificates(directory, inside)
        (directory / "new").write_text(SLAPD_CONF)
        (directory / "new").rename(directory / "conf")
        wait_for("slapd starting", slapd)
        yield Clients(lab, directory, slapd, inside, f"{inside.rpartition('.')[0]}.1")


def _write_certificates(directory, address):
    now, ca_key, key = datetime.now(UTC), new_key(), new_key()
    ca = create_ca_certificate(ca_key, "directory", now)
    purpose = CertificateRequirements(SubjectAltNames.from_strings([address]), (SERVER,))
    leaf = issue_leaf_certificate(key, "ldap", purpose, ca, ca_key, now)
    (directory / "ca.crt").write_bytes(certificate_pem(ca))
    (directory / "pem").write_bytes(certificate_pem(leaf) + key_pem(key).reveal().encode())


def role(name, **more):
    """PostgreSQL's privileges let it connect to both databases, so only an access rule can reject it."""
    return {
        "name": name,
        "grants": [{"on": each, "access": "connect"} for each in ("keybuzz", "shop")],
        **more,
    }


def admitting_ports(lab, proxy, user, password=None):
    """Return the proxy's ports on which this machine can run a query as the role."""
    found = set()
    login = {"user": user, "password": password or passwords(lab)[f"POSTGRES_ROLE_{user.upper()}_PASS"]}
    for port in (5432, 5433, 6432):
        try:
            with psycopg.connect(
                host=lab.addresses[proxy], port=port, dbname="keybuzz", connect_timeout=15, **login
            ) as connection:
                connection.execute("select 1")
            found.add(port)
        except psycopg.OperationalError as error:
            if not any(text in str(error) for text in (*REFUSALS, "not permitted to log in")):
                raise
    return found
