"""Changes that reach both sites with one command. Each function runs it with `given`'s inventory, and checks both."""

import shlex
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import product

import psycopg
import pytest
from tests.lab.commands import passwords, run
from tests.lab.faults import pooler, psql

CERTIFICATE_ROLE = {"name": "service", "access": "cert", "grants": [{"on": "keybuzz", "access": "connect"}]}
"""Both inventories need this role for `issue_certificate`."""
WRITE = "select pg_current_xact_id()"
REJECTED = "certificate|unknown ca|SSL SYSCALL|server closed"
"""With TLS 1.3, the client is already sending when its certificate is rejected, and may miss the alert."""


def log_in(site, proxy, **login):
    """Connect to PgBouncer."""
    options = {"dbname": "keybuzz", "connect_timeout": 10, "sslmode": "verify-full", "sslrootcert": site.ca}
    return psycopg.connect(host=site.addresses[proxy], port=6432, autocommit=True, **(options | login))


def assert_writes_everywhere(sites, **login):
    for site in sites:
        for proxy in site.proxies:
            with log_in(site, proxy, **login) as session:
                assert session.execute(WRITE).fetchone()


def assert_rejected_everywhere(sites, error, **login):
    for site in sites:
        for proxy in site.proxies:
            with pytest.raises(psycopg.OperationalError, match=error):
                log_in(site, proxy, **login)


def role_login(site, name):
    return {"user": name, "dbname": name, "password": passwords(site)[f"POSTGRES_ROLE_{name.upper()}_PASS"]}


def add_application(given, sites, name):
    settings = run(given, "app", name, "--yes").out
    login = role_login(given, name)
    assert login["password"] in settings
    assert given.addresses[given.proxies[0]] in settings
    assert_writes_everywhere(sites, **login)
    for site in sites:  # it exists only if that site's PgBouncer has the database's own pools
        log_in(site, site.proxies[0], **login | {"dbname": f"{name}_ro"}).close()


def assert_setting(sites, name, value):
    for site in sites:
        current = [each["name"] for each in site.settings["db"] if not each.get("delay")]
        assert {psql(site, host, f"show {name}") for host in current} == {value}


def set_parameter(given, sites, name, value):
    assert given.json("config", "set", f"{name}={value}")["pending"] == []
    assert_setting(sites, name, value)


@contextmanager
def growing_pools(lab, proxies, sessions=8):
    """The moment that kb_app's password changes, its open sessions need more server connections. None may fail.

    Half of them use the read pool, which is emptied: PgBouncer disconnects the waiting clients of an empty pool when
    its login fails, and lets those of others wait.
    """
    query, finished = "select rolpassword from pg_authid where rolname = 'kb_app'", threading.Event()
    with ExitStack() as stack, ThreadPoolExecutor(1 + sessions * len(proxies)) as threads:
        admin = stack.enter_context(lab.connect(proxies[0], 5432, admin=True))
        clients = [
            stack.enter_context(lab.connect(proxy, 6432, dbname=database))
            for proxy, database in product(proxies, ("keybuzz", "keybuzz_ro") * (sessions // 2))
        ]
        for proxy in proxies:
            pooler(lab, proxy, "RECONNECT keybuzz_ro")
        before = admin.execute(query).fetchone()

        def grow():
            while admin.execute(query).fetchone() == before:
                assert not finished.wait(0.01), "the password has not changed"
            return [threads.submit(each.execute, "select pg_sleep(0.5)") for each in clients]

        growing = threads.submit(grow)
        try:
            yield
        finally:
            finished.set()
        assert [str(error) for each in growing.result() if (error := each.exception())] == []


def rotate_passwords(given, sites, *names):
    """Every role's password works at every proxy afterwards, and each old one at none."""
    old = passwords(given)
    assert given.json("credentials", "rotate", *names)["pending"] == []
    assert_passwords_in_effect(sites, old)


def assert_passwords_in_effect(sites, old):
    new = passwords(sites[0])
    assert new != old
    logins = {"POSTGRES_APP_PASS": {"user": "kb_app"}, "POSTGRES_SUPERPASS": {"user": "kb_admin"}}
    for database in sites[0].settings.get("databases", ()):
        if database.get("owner") == database["name"]:
            name = database["name"]
            logins[f"POSTGRES_ROLE_{name.upper()}_PASS"] = {"user": name, "dbname": name}
    for key, login in logins.items():
        assert_writes_everywhere(sites, password=new[key], **login)
        if old[key] != new[key]:
            assert_rejected_everywhere(sites, "authentication failed", password=old[key], **login)


def issue_certificate(given, sites, directory):
    """Return its id, and the arguments with which to log in."""
    issued = given.json("access", "issue", CERTIFICATE_ROLE["name"], str(directory))
    login = {"user": issued["role"], "sslcert": issued["sslcert"], "sslkey": issued["sslkey"]}
    assert_writes_everywhere(sites, **login)
    return issued["id"], login


def revoke_certificate(given, sites, directory):
    """It has a session through each PgBouncer."""
    identifier, login = issue_certificate(given, sites, directory)
    with ExitStack() as stack:
        sessions = [
            stack.enter_context(log_in(site, proxy, **login)) for site in sites for proxy in site.proxies
        ]
        assert given.json("access", "revoke", identifier, "--disconnect")["state"] == "revoked"
        for session in sessions:
            with pytest.raises(psycopg.OperationalError):
                session.execute(WRITE)
    assert_rejected_everywhere(sites, REJECTED, **login)


@contextmanager
def powered_off(site):
    with ExitStack() as stack:
        for host in dict.fromkeys(site.hosts):
            stack.enter_context(site.powered_off(host))
        yield


def pending_findings(site, code):
    return [
        each for each in site.json("diagnose", code=code)["findings"] if each["id"] == "site-change-pending"
    ]


def change_without_the_standby(source, standby, directory):
    """Each command does its part and fails. The remedies of `diagnose` finish them, even with outdated files."""
    sites = (source, standby)
    identifier, login = issue_certificate(source, sites, directory)
    old = passwords(source)
    with powered_off(standby):
        for words in (
            ("app", "late"),
            ("config", "set", "log_min_duration_statement=7s"),
            ("credentials", "rotate", "app"),
            ("access", "revoke", identifier, "--disconnect"),
        ):
            assert f"pending at site {standby.name}" in run(source, *words, "--yes", code=1).err
        for words in (("credentials", "rotate", "replication"), ("config", "set", "max_connections=900")):
            assert "nothing was changed" in run(source, *words, code=1).err
        assert_writes_everywhere([source], **role_login(source, "late"))
        assert_rejected_everywhere([source], REJECTED, **login)
        (source.ca.parent / f"revoked_{identifier}.crt").unlink()
        findings = pending_findings(source, code=1)
    assert sorted(each["severity"] for each in findings) == ["critical", "warning", "warning", "warning"]

    standby.await_streaming(120)
    for remedy in dict.fromkeys(each["remedy"] for each in findings):
        _, option, inventory, *words = shlex.split(remedy)
        assert (option, inventory) == ("-i", str(source.inventory))
        run(source, *words, "--yes")
    assert_rejected_everywhere(sites, REJECTED, **login)
    assert_writes_everywhere(sites, **role_login(source, "late"))
    assert_setting(sites, "log_min_duration_statement", "7s")
    assert_passwords_in_effect(
        sites, old | {"POSTGRES_ROLE_LATE_PASS": role_login(source, "late")["password"]}
    )
    run(standby, "plan", "--all-sites")
