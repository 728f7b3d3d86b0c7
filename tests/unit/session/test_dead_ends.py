"""In every situation, with any one host lost or broken, the printed hints lead to a healthy cluster."""

import json
import shutil
from dataclasses import asdict, replace
from functools import partial
from itertools import product

import pytest
from tests.fakes.command_line import declared_needs
from tests.fakes.hint_follower import DeadEnd, HintFollower
from tests.fakes.troubled_cluster import (
    INVENTORY_FILE,
    NEW_PASSWORDS,
    PASSWORDS,
    PEER_FILE,
    PEER_HOSTS,
    PKI,
    TroubledCluster,
    write_passwords,
)
from tests.unit.cli.conftest import CREDENTIALS, DATABASES, PASSWORD, PROXIES

from kbpg.capabilities.backup.services.restore_state import Cutover
from kbpg.capabilities.migration.services import state as upgrade_state
from kbpg.capabilities.sites.state import SiteReport
from kbpg.common.errors import HostError
from kbpg.credentials import ca_replacement
from kbpg.credentials.certificates.loading import pki_for_inventory
from kbpg.engine import needs
from kbpg.engine.needs import Access, Situation
from kbpg.inventory.load import load
from kbpg.services.consensus_record import ConsensusRecord

pytestmark = pytest.mark.slow

ORDINARY_CHANGE = "kbpg images update"
"""It is refused in every situation, except at a standby site."""
OTHER_PASSWORDS = CREDENTIALS.replace(f"{PASSWORD}-a", "another-password-of-some-length")


# --- Situations: each function brings about the one of its name ---


def unreachable_host(cluster):
    cluster.down.add("proxy-2")


def standby_site(cluster):
    assert cluster.sites["east"].standby


def fenced_site(cluster):
    cluster.sites["east"] = SiteReport(fenced=True)


def empty_site(cluster):
    cluster.down |= {*DATABASES, *PROXIES}
    cluster.replace_lost_hosts()
    cluster.sites = {name: replace(report, paired=False) for name, report in cluster.sites.items()}


def upgrade(cluster, phase=upgrade_state.RUNNING, serving=16):
    old = upgrade_state.Side(16, None, None, ("db-1", "db-2"))
    new = upgrade_state.Side(17, "pg17", None, ("db-3",))
    role = upgrade_state.STANDBY if PEER_FILE.exists() else None
    state = upgrade_state.Upgrade("stamp", False, old, new, serving, phase, role=role)
    cluster.write_state("upgrade.json", json.dumps(asdict(state)))


def interrupted_upgrade(cluster):
    upgrade(cluster, upgrade_state.FINISHING, serving=17)


def upgrade_after_cutover(cluster):
    upgrade(cluster, serving=17)


def password_rotation(cluster):
    write_passwords(NEW_PASSWORDS, OTHER_PASSWORDS)


def unapplied_consensus(cluster):
    cluster.edit(consensus="etcd")


def consensus_migration(cluster):
    unapplied_consensus(cluster)
    cluster.write_state("consensus.json", ConsensusRecord("raft", "etcd").to_text())


def missed_ca_replacement(cluster):
    ca_replacement.add_new_ca(PKI, pki_for_inventory(load(INVENTORY_FILE)), "test")
    ca_replacement.switch_to_new_key(PKI)
    ca_replacement.remove_old_ca(PKI)


def missing_credentials(cluster):
    PASSWORDS.unlink()


def superseded_secrets(cluster):
    write_passwords(PASSWORDS, OTHER_PASSWORDS)
    cluster.succeed("kbpg apply-all")
    cluster.commit()
    write_passwords(PASSWORDS, CREDENTIALS)


def outdated_inventory(cluster):
    outdated = INVENTORY_FILE.read_text()
    cluster.edit(haproxy={"drain_timeout": "7m"})
    cluster.succeed("kbpg apply-all")
    INVENTORY_FILE.write_text(outdated)
    shutil.rmtree(".kbpg")


def unconfirmed_change(cluster):
    cluster.edit(cluster={"name": "test", "protect": False})


def unusable_peer_file(cluster):
    PEER_FILE.unlink()


# These refuse commands too, although no declaration mentions them


def recovered_directory(cluster):
    """`kbpg recover` finds neither the CA's key, nor the files of a host that is lost."""
    for name in ("ca.key", "kbpg.*", "db-1.*", "db-2.*", "proxy-1.*"):
        for path in PKI.glob(name):
            path.unlink()


def interrupted_restore(cluster):
    cluster.write_state("restore.json", json.dumps(asdict(Cutover("db-2", "db-1", "copy", "stamp"))))


SITUATIONS = [
    *(globals()[each.name.lower()] for each in Situation),
    recovered_directory,
    interrupted_restore,
    upgrade_after_cutover,
]
AT_SECOND_SITE = (standby_site, fenced_site, empty_site, interrupted_upgrade, unusable_peer_file)


# --- Faults. The primary is db-1 ---


def lost_primary(cluster):
    cluster.down.add("db-1")
    cluster.remedy = "kbpg failover --to db-2"


def hung_primary(cluster):
    cluster.remedy = "kbpg failover fence"


def second_primary(cluster):
    cluster.remedy = "kbpg failover demote-others --to db-1"


def lost_quorum(cluster):
    cluster.down |= {"db-1", "db-3"}
    cluster.remedy = "kbpg consensus rebuild --without db-1 --without db-3"


def lost_replica(cluster):
    cluster.down.add("db-2")


def replaced_replica(cluster):
    lost_replica(cluster)
    cluster.replace_lost_hosts()


def corrupt_replica(cluster):
    cluster.remedy = "kbpg reinit --host db-2"


def stopped_service(cluster):
    cluster.remedy = "kbpg diagnose repair --host db-2"


def lost_proxy(cluster):
    cluster.down.add("proxy-1")


def replaced_proxy(cluster):
    lost_proxy(cluster)
    cluster.replace_lost_hosts()


def lost_source(cluster):
    cluster.down.update(PEER_HOSTS)
    cluster.remedy = "kbpg site promote"


OUTAGES = (lost_primary, hung_primary, second_primary)
BREAKAGES = (corrupt_replica, stopped_service)
LOSSES = (lost_replica, replaced_replica, lost_proxy, replaced_proxy)


def is_possible(situation, fault):
    """The second site has no primary to lose, and an empty one has nothing to break."""
    if situation is empty_site:
        return fault in LOSSES
    return not (situation in AT_SECOND_SITE and fault in OUTAGES)


CASES = [case for case in product(SITUATIONS, (*OUTAGES, *BREAKAGES, *LOSSES)) if is_possible(*case)]


@pytest.fixture
def cluster(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    fake = TroubledCluster(monkeypatch, capsys)

    def finish_restore(runtime, change):
        if fake.remedy or change.to not in runtime.hosts:
            raise HostError(change.to, "does not accept writes")
        fake.remove_state("restore.json")

    monkeypatch.setattr(
        "kbpg.capabilities.backup.operations.restore_resume._finish_or_roll_back", finish_restore
    )
    return fake


def end_outage(cluster):
    """No new server arrives in time for this, and no operation is abandoned."""
    HintFollower(cluster, {"git pull": cluster.pull}).achieve(cluster.remedy)


def recover(cluster, situation, fault):
    cluster.install(two_sites=situation in AT_SECOND_SITE)
    situation(cluster)
    fault(cluster)
    if fault in OUTAGES:
        end_outage(cluster)
    by_hand = {
        "git pull": cluster.pull,
        "restore.json on the db hosts": partial(cluster.remove_state, "restore.json"),
        "no route to host": cluster.replace_lost_hosts,
    }
    operator = HintFollower(cluster, by_hand)
    operator.achieve("kbpg diagnose")
    operator.achieve("kbpg apply-all")
    operator.achieve(ORDINARY_CHANGE)
    cluster.succeed(ORDINARY_CHANGE)
    assert all(map(cluster.is_installed, (*DATABASES, *PROXIES)))


@pytest.mark.parametrize(("situation", "fault"), CASES)
def test_the_hints_lead_to_a_healthy_cluster(cluster, situation, fault):
    recover(cluster, situation, fault)


@pytest.mark.parametrize("situation", [each for each in SITUATIONS if each is not empty_site])
def test_the_standby_can_be_promoted(cluster, situation):
    cluster.install(two_sites=True)
    situation(cluster)
    lost_source(cluster)
    end_outage(cluster)


@pytest.mark.parametrize("situation", [each for each in SITUATIONS if each is not empty_site])
def test_a_lost_quorum_can_be_rebuilt(cluster, situation):
    cluster.install(two_sites=situation in AT_SECOND_SITE)
    situation(cluster)
    lost_quorum(cluster)
    end_outage(cluster)


def test_promoting_the_former_major_version_takes_more_than_yes(cluster):
    cluster.install(two_sites=True)
    interrupted_upgrade(cluster)
    lost_source(cluster)
    code, output = cluster.run(f"{cluster.remedy} --yes --force --accept-loss")
    assert code == 1
    assert "possible data loss: PostgreSQL 16 lacks" in output


def test_ignoring_an_unfinished_operation_takes_more_than_yes(cluster):
    cluster.install(two_sites=False)
    interrupted_restore(cluster)
    lost_primary(cluster)
    code, output = cluster.run(f"{cluster.remedy} --yes --accept-loss")
    assert code == 1
    assert "possible data loss" in output


# --- The test can fail ---


@pytest.mark.parametrize("situation", [each for each in Situation if each is not Situation.STANDBY_SITE])
def test_each_situation_is_brought_about(cluster, situation):
    bring_about = globals()[situation.name.lower()]
    cluster.install(two_sites=bring_about in AT_SECOND_SITE)
    cluster.succeed(ORDINARY_CHANGE)
    bring_about(cluster)
    assert cluster.run(ORDINARY_CHANGE)[0] != 0


@pytest.mark.parametrize(
    ("command", "declaration", "situation", "fault"),
    [
        ("credentials replace-ca", "LEAVES_OUT_LOST_HOSTS", recovered_directory, replaced_replica),
        ("credentials resume-rotation", "LEAVES_OUT_LOST_HOSTS", password_rotation, lost_replica),
        ("reinit", "CONSENSUS_MIGRATION", consensus_migration, corrupt_replica),
        ("diagnose repair", "PASSWORD_ROTATION", password_rotation, stopped_service),
        ("failover", "RESTORES_PRIMARY", interrupted_restore, lost_primary),
    ],
)
def test_a_missing_declaration_is_found(cluster, monkeypatch, command, declaration, situation, fault):
    fields = vars(declared_needs(command))
    for name in ("effects", "runs_despite"):
        monkeypatch.setitem(fields, name, {each for each in fields[name] if each.name != declaration})
    with pytest.raises(DeadEnd):
        recover(cluster, situation, fault)


@pytest.mark.parametrize("situation", [upgrade, consensus_migration])
def test_a_refused_rebuild_is_found(cluster, monkeypatch, situation):
    fields = vars(declared_needs("consensus rebuild"))
    monkeypatch.setitem(
        fields, "runs_despite", fields["runs_despite"] - {Situation[situation.__name__.upper()]}
    )
    with pytest.raises(DeadEnd):
        test_a_lost_quorum_can_be_rebuilt(cluster, situation)


def test_an_edit_that_refuses_fencing_is_found(cluster, monkeypatch):
    relevant = needs._RELEVANT_SITUATIONS
    monkeypatch.setitem(relevant, Access.OPERATE, {*relevant[Access.OPERATE], Situation.UNAPPLIED_CONSENSUS})
    with pytest.raises(DeadEnd, match="the inventory has consensus: etcd"):
        recover(cluster, unapplied_consensus, hung_primary)
