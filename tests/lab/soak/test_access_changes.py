"""Add and remove access rules under load, and operate a cluster whose application role has one."""

from tests.lab.access import LDAP_PASSWORD, clients_and_directory, role
from tests.lab.commands import run
from tests.lab.load import no_client_errors


def test_admitted_clients_see_no_error_and_kbpg_keeps_working(bare, tmp_path):
    with clients_and_directory(bare, tmp_path) as clients:
        bare.edit(databases=[{"name": "shop"}], roles=[role("service"), role("ann"), role("near")])
        run(bare, "apply-all")
        unrestricted, ann = bare.inventory.read_text(), f"user=ann password={LDAP_PASSWORD}"
        ldap = {**clients.ldap, "starttls": True}
        bare.edit(
            access={"ldap": {**ldap, "ca_file": str(bare.ca)}},
            roles=[
                {"name": "kb_app", "access": {"networks": [clients.outside], "databases": ["keybuzz"]}},
                role("service", access="cert"),
                role("ann", access="ldap"),
                role("near", access={"networks": [clients.inside], "databases": ["shop"]}),
            ],
        )
        assert bare.json("plan", code=3)["impact"] == "switchover"
        with no_client_errors(bare):
            run(bare, "apply-all", "--yes")
            assert clients.proxies_admitting(ann, 5432) == 0, "the directory's certificate is from another CA"
            bare.edit(access={"ldap": ldap})
            name, service = clients.issue("service", "short", "--days", "7")
            run(bare, "apply-all")
            run(bare, "credentials", "renew-tls", "--yes")
        assert clients.proxies_admitting(ann, 5432) == clients.proxies_admitting(service) == 2
        application = clients.password("kb_app")
        assert clients.proxies_admitting(application, 5432) == 0
        assert clients.proxies_admitting(application, address=clients.inside) == 0
        assert f"access revoke {name}" in str(bare.findings()["certificate-expires"])
        run(bare, "access", "revoke", name, "--yes")
        assert clients.proxies_admitting(service) == 0

        bare.sh(bare.db[1], "sed -i /reject/d /opt/keybuzz/postgres/data/pgdata/pg_hba.conf")
        assert "pg_hba.conf" in run(bare, "plan", code=3).out
        run(bare, "step", "02")
        run(bare, "credentials", "rotate", "app", "role", "service", "role", "ann", "role", "near", "--yes")
        run(bare, "psql", "--pooled", "-c", "select 1")
        run(bare, "validate")
        bare.assert_healthy()

        bare.inventory.write_text(unrestricted)
        bare.edit(access={"ldap": ldap})
        with no_client_errors(bare):
            run(bare, "apply-all")
        assert clients.proxies_admitting(clients.password("kb_app"), 5432) == 2
        assert clients.proxies_admitting(clients.password("service")) == 2
