"""Commands for an outage need only the secrets that they use, through the real command line and session."""

import contextlib
import re
import shutil

import pytest
from tests.fakes.fake_host import FakeFile
from tests.unit.cli.conftest import CREDENTIALS, DATABASES, PASSWORD
from tests.unit.cli.test_outdated_files import alice, hosts  # noqa: F401 (fixtures)

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli import session
from kbpg.common.errors import CredentialsError, KbpgError
from kbpg.credentials.certificate_store import StoredCertificates, write
from kbpg.credentials.certificates.loading import pki_for_inventory
from kbpg.engine.needs import Access, Needs
from kbpg.engine.options import Options
from kbpg.engine.transport.host import Output
from kbpg.engine.transport.trust import Trust
from kbpg.inventory.load import load

pytestmark = [pytest.mark.external, pytest.mark.usefixtures("hosts")]
OPENED = "the session was opened"
COMMANDS = (
    "status",
    "diagnose",
    "failover --to db-2",
    "failover demote-others --to db-2",
    "switchover",
    "pause",
    "resume",
    "restart",
    "reinit --host db-2",
    "reconnect",
    "reboot",
    "top",
    "psql",
    "logs --host db-1 patroni",
    "backup list",
    "backup",
    "consensus status",
)


@pytest.fixture
def member(request, monkeypatch):
    """Return a checkout whose commands stop as soon as they have their session."""

    @contextlib.contextmanager
    def open_and_stop(*arguments, **options):
        with session.open_session(*arguments, **options):
            raise KbpgError(OPENED)
        yield

    found = request.getfixturevalue("alice")
    found.pki = load(found.inventory).pki_path
    found.stop_at_session = lambda: monkeypatch.setattr("kbpg.cli.session_setup.open_session", open_and_stop)
    return found


def supersede(member, suffix):
    member.credentials.write_text(CREDENTIALS.replace(f"{PASSWORD}-{suffix}", "a-newer-password"))
    member.kbpg("apply-all")
    member.credentials.write_text(CREDENTIALS)


def lose_unused_secrets(member):
    store = {"type": "s3", "address": "s3.invalid", "bucket": "backups", "region": "eu-west-1"}
    member.edit(backup={"repositories": [store]})
    member.credentials.write_text(re.sub(r"POSTGRES_(APP|REWIND)_PASS.*\n", "", CREDENTIALS))
    for file in member.pki.iterdir():
        if file.name not in ("ca.crt", "db-3.crt", "db-3.key"):
            file.unlink()


@pytest.mark.parametrize("damage", [lose_unused_secrets, lambda member: supersede(member, "b")])
def test_emergency_commands_get_their_session(member, damage):
    damage(member)
    member.stop_at_session()
    for command in COMMANDS:
        assert OPENED in member.kbpg(f"--yes {command}", 1), command
    assert "kb_app:***@" in member.kbpg("uri")
    assert f"{PASSWORD}-a" in member.kbpg("uri --role kb_admin --show-password")


def test_the_store_can_be_rebuilt_without_the_ca_key_and_the_application_password(member):
    supersede(member, "b")
    (member.pki / "ca.key").unlink()
    member.stop_at_session()
    assert OPENED in member.kbpg("consensus rebuild --yes", 1)


def test_a_site_can_be_promoted_without_the_ca_key(member):
    peer = member.clone("peer")
    peer.edit(
        db=[{"name": "far", "address": "192.0.2.21"}], proxies=[{"name": "near", "address": "192.0.2.22"}]
    )
    peer.edit(site={"name": "b", "peer": str(member.inventory)}, credentials=str(member.credentials))
    member.edit(site={"name": "a", "peer": str(peer.inventory)})
    (member.pki / "ca.key").unlink()
    member.stop_at_session()
    assert OPENED in member.kbpg("site promote", 1)


def test_fencing_works_with_an_outdated_application_password(member, monkeypatch):
    supersede(member, "b")
    plan = type("Plan", (), {"primary": "db-1", "at_risk": (), "leaves_one_node": False})
    monkeypatch.setattr("kbpg.cli.recovering.fence._plan", lambda *_, **__: plan)
    member.stop_at_session()
    output = member.kbpg("failover fence --yes", 1)
    assert OPENED in output
    assert "POSTGRES_APP_PASS was replaced" in output  # as a warning


def test_a_secret_that_is_used_must_be_current_and_present(member):
    supersede(member, "e")
    member.stop_at_session()
    assert OPENED in member.kbpg("pause", 1)
    assert OPENED not in member.kbpg("switchover", 1)
    lose_unused_secrets(member)
    for command in ("psql --pooled", "uri --show-password", "apply-all", "diagnose repair"):
        assert "POSTGRES_APP_PASS: missing" in member.kbpg(command, 2), command


def test_an_outdated_ca_is_refused_only_if_it_cannot_verify_the_nodes(member, request):
    def install(certificate):
        for name in DATABASES:
            files = request.getfixturevalue("hosts")[name].files
            files["/opt/keybuzz/patroni/tls/server.crt"] = FakeFile(certificate)

    old = member.clone("old")
    shutil.rmtree(member.pki)
    pki = pki_for_inventory(load(member.inventory))
    write(pki, StoredCertificates(member.pki))
    member.kbpg("apply-all")
    member.stop_at_session()
    install((old.directory / "credentials/pki/db-1.crt").read_bytes())
    assert OPENED in old.kbpg("pause", 1)
    install(pki.hosts["db-1"].certificate)
    assert OPENED not in old.kbpg("pause", 1)


def test_a_db_hosts_certificate_stands_in_for_kbpgs_own(member):
    lose_unused_secrets(member)
    assert Trust.from_inventory(load(member.inventory)).client_name == "db-3"
    (member.pki / "db-3.crt").unlink()
    assert "kbpg recover" in member.kbpg("pause", 2)


def test_placeholders_never_reach_a_host(member, request):
    expected = (member.pki / "db-1.crt").read_bytes()
    files = {f"server.{kind}": (member.pki / f"db-1.{kind}").read_bytes() for kind in ("crt", "key")}
    for name in ("ca.key", "db-1.crt", "db-1.key"):
        (member.pki / name).unlink()
    options, installed = Options(chosen=member.inventory, capabilities=CAPABILITIES), {}
    request.getfixturevalue("hosts")["db-1"].run = lambda argv, check: Output(
        int(argv[-1] not in installed), installed.get(argv[-1], "")
    )
    with (
        pytest.raises(CredentialsError, match="cannot issue a certificate for db-1"),
        session.open_session(options, "step", Needs(Access.CONFIGURE)),
    ):
        pass
    installed.update(
        {f"/opt/keybuzz/patroni/tls/{name}": content.decode() for name, content in files.items()}
    )
    with session.open_session(options, "step", Needs(Access.CONFIGURE)) as opened:
        assert opened.context.pki.hosts["db-1"].certificate == expected
