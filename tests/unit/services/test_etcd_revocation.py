"""Which certificates etcd rejects."""

import json
from dataclasses import replace

import pytest
from cryptography import x509
from tests.fakes.small_cluster import PROXIES, context, knowing

from kbpg.credentials.certificates.loading import pki_for_inventory
from kbpg.services.consensus import member_status_fact
from kbpg.services.etcd_revocation import Revocations
from kbpg.services.files import FileState
from kbpg.services.quorum import ConsensusMember

CONTEXT = context("consensus: etcd\n")
CONTEXT = replace(CONTEXT, pki=pki_for_inventory(CONTEXT.inventory))
SERIALS = {
    n: x509.load_pem_x509_certificate(c.certificate).serial_number for n, c in CONTEXT.pki.hosts.items()
}
FORMER = "198.51.100.9"


@pytest.mark.parametrize(
    ("record", "quorum", "partners", "rejected"),
    [
        ({}, False, (), ()),
        ({5: FORMER}, True, (), (5,)),
        ({5: FORMER}, True, (f"{FORMER}:2380",), ()),
        ({5: FORMER}, False, (), ()),
        ({5: CONTEXT.inventory.db[0].address, 6: ""}, True, (), (6,)),
        ({SERIALS["db-2"]: ""}, True, (), ()),
    ],
    ids=["new", "removed", "still a member", "members unknown", "renewed", "added again"],
)
def test_proxies_and_removed_hosts_are_rejected(record, quorum, partners, rejected):
    revocations = Revocations(CONTEXT)
    member = ConsensusMember("x", quorum, 1, 1, 1, dict.fromkeys(partners, True))

    def facts(text):
        file = FileState("0:0", 0o600, "", text)
        return knowing(
            {"db-1": {revocations.record.key: file, member_status_fact(CONTEXT).key: member}}, "db-3"
        )

    before = facts(json.dumps(record))
    crl = revocations.crl_content(before)
    assert {each.serial_number for each in x509.load_pem_x509_crl(crl)} == {
        *rejected,
        *map(SERIALS.get, PROXIES),
    }
    assert revocations.crl_content(facts(revocations.record_content(before).decode())) == crl
