"""`kbpg uri --secret`."""

from pathlib import Path

import kubernetes_validate
import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st
from psycopg.conninfo import conninfo_to_dict
from tests.fakes.kubernetes import DEPLOYMENT, environment_and_files, secret_values

from kbpg.__main__ import run_command_line
from kbpg.common.secret import Secret
from kbpg.services.connection_strings import Endpoint
from kbpg.services.kubernetes_secret import format_secret

CLOUDNATIVEPG_KEYS = (
    "username user password dbname host port pgpass uri jdbc-uri fqdn-uri fqdn-jdbc-uri ca.crt"
)
CA = Path("credentials/pki/ca.crt")


@pytest.fixture
def uri(scenario, capsys):
    def run(options="--show-password --secret shop-db", code=0):
        assert run_command_line(["uri", *options.split()]) == code
        return capsys.readouterr()

    return run


@pytest.mark.slow
def test_the_manifests_match_the_schema(uri):
    for manifest in (yaml.safe_load(uri("--show-password --secret 123").out), DEPLOYMENT):
        kubernetes_validate.validate(manifest, "1.37", strict=True)
        with pytest.raises(kubernetes_validate.ValidationError):
            kubernetes_validate.validate({**manifest, "unknown": 1}, "1.37", strict=True)


def test_the_uri_names_the_mounted_ca_and_agrees_with_its_parts(uri):
    manifest = uri().out
    values = secret_values(manifest)
    environment, files = environment_and_files(manifest)
    options = conninfo_to_dict(environment["DATABASE_URL"])
    assert files == {options["sslrootcert"]: CA.read_text()}
    assert list(values) == CLOUDNATIVEPG_KEYS.split()
    assert all(values[key] == options[key] for key in ("user", "password", "dbname", "host"))
    assert not any("credentials" in value for value in values.values())


def test_the_uri_has_the_drivers_format(uri):
    printed = uri("--show-password --secret a --format node --direct")
    assert "@192.0.2.11:5432/" in secret_values(printed.out)["uri"]
    assert "contains only 192.0.2.11" in printed.err


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("--secret a", "add --show-password"),
        ("--show-password --secret shop_db", "invalid name"),
        ("--show-password --secret=", "invalid name"),
        ("--show-password --secret a --format django", "needs a URL"),
    ],
)
def test_an_unusable_secret_is_not_printed(uri, options, error):
    printed = uri(options, code=2)
    assert error in printed.err
    assert not printed.out


def test_a_missing_ca_is_not_invented(uri):
    CA.parent.rename("lost")
    assert "ca.crt: No such file" in uri(code=2).err


def manifest_without_tls(password):
    return format_secret(Endpoint(("a", "b"), 1, "db", "me", Secret(password)), "shop-db", "libpq")


def test_pgpass_has_an_escaped_line_for_each_host():
    lines = secret_values(manifest_without_tls(r"x:\y"))["pgpass"].splitlines()
    assert lines == [r"a:1:db:me:x\:\\y", r"b:1:db:me:x\:\\y"]


@given(st.text(min_size=1).filter(str.isprintable))
def test_any_password_reaches_the_pod(password):
    environment, _ = environment_and_files(manifest_without_tls(password))
    assert conninfo_to_dict(environment["DATABASE_URL"])["password"] == password
