"""Connection strings, read back by libpq itself."""

import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from psycopg.conninfo import conninfo_to_dict
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.common.secret import Secret
from kbpg.credentials.model import Credentials, ExtraSecrets, generate
from kbpg.inventory.load import parse
from kbpg.inventory.model import Inventory
from kbpg.services.connection_strings import Endpoint, UriKind, format_libpq_uri

TRICKY = "a'b\"c$d\\e%f@g:h/i ü"
HOSTS = """
db:
  - {name: a, address: 192.0.2.1}
  - {name: b, address: 192.0.2.2}
  - {name: c, address: 192.0.2.3}
proxies:
  - {name: p, address: 192.0.2.11}
  - {name: q, address: 192.0.2.12}
"""


VERIFIED = "sslmode=verify-full&sslrootcert=%2Fhere%2Fcredentials%2Fpki%2Fca.crt"
"""The options of every connection string, unless the inventory has `tls: off`."""
PATIENT = "connect_timeout=15&keepalives_idle=10&keepalives_interval=5&keepalives_count=4"
"""The timeouts of a connection string with several addresses."""
SINGLE_ADDRESS = PATIENT.replace("connect_timeout=15", "connect_timeout=60")


def uri(*arguments: Any, **more: Any) -> str:
    return format_libpq_uri(Endpoint.from_inventory(*arguments, **more))


def inventory(cluster: str = "", ports: str = "", more: str = "") -> Inventory:
    text = f"cluster: {{name: test{cluster}}}\nports: {{{ports}}}\n{more}\n{HOSTS}"
    return parse(text, "/here/inventory.yaml")


@pytest.fixture
def credentials() -> Credentials:
    return replace(
        generate("kb_admin", "kb_app"), app_password=Secret("app"), superuser_password=Secret("su")
    )


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        (
            UriKind.DIRECT,
            "postgresql://kb_app:app@192.0.2.11:5432,192.0.2.12:5432/keybuzz"
            f"?{VERIFIED}&{PATIENT}&target_session_attrs=read-write",
        ),
        (
            UriKind.POOLED,
            f"postgresql://kb_app:app@192.0.2.11:6432,192.0.2.12:6432/keybuzz?{VERIFIED}&{PATIENT}",
        ),
        (
            UriKind.READ_ONLY,
            "postgresql://kb_app:app@192.0.2.11:5433,192.0.2.12:5433/keybuzz"
            f"?{VERIFIED}&{PATIENT}&options=-c%20default_transaction_read_only%3Don",
        ),
        (
            UriKind.READ_ONLY_POOLED,
            f"postgresql://kb_app:app@192.0.2.11:6432,192.0.2.12:6432/keybuzz_ro?{VERIFIED}&{PATIENT}",
        ),
    ],
)
def test_both_proxies(kind: UriKind, expected: str, credentials: Credentials) -> None:
    assert uri(inventory(), credentials, kind, show_password=True) == expected


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        (
            UriKind.DIRECT,
            f"postgresql://kb_app:***@192.0.2.10:15432/keybuzz?{VERIFIED}&{SINGLE_ADDRESS}"
            "&target_session_attrs=read-write",
        ),
        (UriKind.POOLED, f"postgresql://kb_app:***@192.0.2.10:16432/keybuzz?{VERIFIED}&{SINGLE_ADDRESS}"),
        (
            UriKind.READ_ONLY,
            f"postgresql://kb_app:***@192.0.2.10:15433/keybuzz?{VERIFIED}&{SINGLE_ADDRESS}"
            "&options=-c%20default_transaction_read_only%3Don",
        ),
        (
            UriKind.READ_ONLY_POOLED,
            f"postgresql://kb_app:***@192.0.2.10:16432/keybuzz_ro?{VERIFIED}&{SINGLE_ADDRESS}",
        ),
    ],
)
def test_load_balancer_and_other_ports(kind: UriKind, expected: str, credentials: Credentials) -> None:
    behind = inventory(", load_balancer: 192.0.2.10", "primary: 15432, replicas: 15433, pgbouncer: 16432")
    assert uri(behind, credentials, kind) == expected


def test_without_tls_nothing_is_verified(credentials: Credentials) -> None:
    clear = inventory(", load_balancer: 192.0.2.10", more="tls: off")
    assert (
        uri(clear, credentials, UriKind.POOLED)
        == f"postgresql://kb_app:***@192.0.2.10:6432/keybuzz?{SINGLE_ADDRESS}"
    )
    assert uri(clear, credentials, UriKind.DIRECT).endswith(
        f"/keybuzz?{SINGLE_ADDRESS}&target_session_attrs=read-write"
    )


@pytest.mark.parametrize("address", ["2001:db8::1", "2001:db8:1:2:3:4:5:6"])
def test_an_ipv6_address_is_bracketed(address: str, credentials: Credentials) -> None:
    text = uri(inventory(f', load_balancer: "{address}"'), credentials, UriKind.POOLED)
    assert text == f"postgresql://kb_app:***@[{address}]:6432/keybuzz?{VERIFIED}&{SINGLE_ADDRESS}"
    assert conninfo_to_dict(text)["host"] == address


def test_a_password_is_shown_only_when_asked_for(credentials: Credentials) -> None:
    secret = replace(credentials, app_password=Secret("hunter2"), superuser_password=Secret("hunter2"))
    for kind in UriKind:
        assert "hunter2" not in uri(inventory(), secret, kind)
        assert "hunter2" not in uri(inventory(), secret, kind, user="superuser")
        assert "hunter2" in uri(inventory(), secret, kind, show_password=True)


def test_superuser(credentials: Credentials) -> None:
    text = uri(inventory(), credentials, UriKind.POOLED, user="superuser", show_password=True)
    assert text.startswith("postgresql://kb_admin:su@")


@settings(max_examples=100, deadline=None)
@given(
    st.text(st.characters(codec="utf-8", exclude_characters="\0"), min_size=1, max_size=30),
    st.sampled_from(UriKind),
)
def test_libpq_reads_back_the_values(password: str, kind: UriKind) -> None:
    secrets = replace(generate("kb_admin", "kb_app"), app_password=Secret(password))
    text = uri(inventory(), secrets, kind, show_password=True)
    assert text.isascii()
    assert text.isprintable()
    read = conninfo_to_dict(text)
    database = "keybuzz_ro" if kind is UriKind.READ_ONLY_POOLED else "keybuzz"
    assert (read["user"], read["password"], read["dbname"]) == ("kb_app", password, database)
    assert read.get("options") in (None, "-c default_transaction_read_only=on")
    assert read["host"] == "192.0.2.11,192.0.2.12"


def test_a_single_proxy_gets_longer_for_a_login(credentials: Credentials) -> None:
    both = inventory()
    one = both.model_copy(update={"proxies": both.proxies[:1]})
    read = conninfo_to_dict(uri(one, credentials, UriKind.POOLED))
    assert (read["host"], read["connect_timeout"], read["keepalives_idle"]) == ("192.0.2.11", "60", "10")


@pytest.mark.parametrize("user", [TRICKY, "%41", "a b+c", "?x=y#z", "[::1]", "ü😀"])
def test_names_are_encoded_too(user: str) -> None:
    text = uri(inventory(), generate("kb_admin", user), UriKind.DIRECT, show_password=True)
    assert conninfo_to_dict(text)["user"] == user


@pytest.fixture
def closed_port() -> Iterator[int]:
    """A loopback port that refuses connections: it is bound, so no other process has it, but not listening."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


@pytest.mark.external
@pytest.mark.skipif(not shutil.which("psql"), reason="needs PostgreSQL (postgresql)")
@pytest.mark.parametrize("kind", UriKind)
def test_the_machines_own_psql_accepts_the_options(kind: UriKind, closed_port: int) -> None:
    """A refused connection shows that libpq has parsed the URI."""
    secrets = replace(generate("kb_admin", "kb_app"), app_password=Secret(TRICKY))
    text = uri(
        inventory(ports="primary: 1025, replicas: 1026, pgbouncer: 1027"), secrets, kind, show_password=True
    )
    local = re.sub(r"192\.0\.2\.1[12]:102[567]", f"127.0.0.1:{closed_port}", text)
    assert "192.0.2." not in local
    done = subprocess.run(
        ["psql", local, "-c", "select 1"], capture_output=True, text=True, timeout=HANG_TIMEOUT
    )
    assert done.returncode == 2
    assert done.stderr.count("Connection refused") == 2


def test_a_role_and_a_database_of_the_inventory() -> None:
    secrets = generate("kb_admin", "kb_app", ExtraSecrets(("reporting",)))
    kind = UriKind.READ_ONLY_POOLED
    text = uri(inventory(), secrets, kind, role="reporting", database="shop", show_password=True)
    read = conninfo_to_dict(text)
    assert (read["user"], read["dbname"]) == ("reporting", "shop_ro")
    assert read["password"] == secrets.roles["reporting"].reveal()
    assert "***" in uri(inventory(), secrets, UriKind.DIRECT, role="reporting", database="shop")
