"""The cluster's certificates that etcd must reject: those of the proxies, and of removed db hosts.

etcd reads a list of allowed names only at startup, and a restart can cost the quorum while a host is being replaced.
It reads a certificate revocation list (CRL) for each connection. The db hosts record every certificate that kbpg has
seen, because the controller keeps only the current ones.
"""

import json
from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts
from kbpg.services.consensus import consensus_state, member_status_fact
from kbpg.services.data_directory import parse_json_object
from kbpg.services.files import FileFact
from kbpg.services.layout import host_paths

CRL_FILE = "rejected.crl"
REJECTED = ""


def _serial(certificate: bytes) -> str:
    return str(x509.load_pem_x509_certificate(certificate).serial_number)


class Revocations:
    def __init__(self, context: Context) -> None:
        self._context = context
        self.record = FileFact(f"{host_paths(context).etcd_data_dir}/certificates.json")
        self.sources: list[tuple[str, Fact[object]]] = [
            (name, fact)
            for name in context.topology.voters
            for fact in (self.record, member_status_fact(context))
        ]

    def _holders(self, facts: Facts) -> dict[str, str]:
        """Return the db host's address, or `REJECTED`, by serial number. A host counts until etcd has removed it."""
        context = self._context
        found = dict[str, str]()
        for file in (facts.get_or_none(self.record, name) for name in context.topology.voters):
            for serial, address in parse_json_object(file.text if file else None).items():
                if serial.isdecimal() and found.get(serial) != REJECTED:
                    found[serial] = str(address)
        store = consensus_state(facts, context)
        if store.hosts_with_quorum:
            members = {
                m.rpartition(":")[0] for m in (*store.members.values(), *store.members_not_in_inventory)
            }
            members |= {host.address for host in context.inventory.db}
            found = {serial: address if address in members else REJECTED for serial, address in found.items()}
        serials = {name: _serial(leaf.certificate) for name, leaf in context.pki.hosts.items()}
        found = dict.fromkeys(serials.values(), REJECTED) | found
        found |= {serials[host.name]: host.address for host in context.inventory.db}
        found.pop(_serial(context.pki.client.certificate), None)
        return dict(sorted(found.items()))

    def record_content(self, facts: Facts) -> bytes:
        return json.dumps(self._holders(facts), indent=0).encode()

    def crl_content(self, facts: Facts) -> bytes:
        """etcd reads only the serial numbers. The dates and the key are constants, so the result is repeatable."""
        date = datetime(2020, 1, 1, tzinfo=UTC)
        issuer = x509.Name.from_rfc4514_string("CN=kbpg")
        crl = x509.CertificateRevocationListBuilder().issuer_name(issuer).last_update(date)
        for serial, holder in self._holders(facts).items():
            if holder == REJECTED:
                entry = x509.RevokedCertificateBuilder().serial_number(int(serial)).revocation_date(date)
                crl = crl.add_revoked_certificate(entry.build())
        key = Ed25519PrivateKey.from_private_bytes(bytes(32))
        return crl.next_update(date.replace(year=9999)).sign(key, None).public_bytes(Encoding.PEM)
